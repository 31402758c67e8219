"""The manual's leaders that stay only while they make progress, and other locks without renewal. In simulated time."""

import asyncio
import pickle
import re
import time
from pathlib import Path

import pyleasehold
import pytest
from support import TIMEOUT, eventually

REFERENCE = Path(__file__).parents[2] / "docs/reference"

locks = pyleasehold.connect("redis+unix:///no/such/socket")
standby = locks.election("scheduler")

# With its pause, a step takes 6 s, so these last five TTLs.
STEPS = 25
# The store is down for the extension after this step.
OUTAGE = 3
# From the start of a step, which is 1 s after an extension, until the TTL has passed.
LEASE_LEFT = 29


class Finished(Exception):
    """Ends the leader's endless loop."""


def run_example(page, step):
    """Runs the Python block of a page that has an election, and returns what it defines."""
    blocks = re.findall(r"```python\n(.*?)```", (REFERENCE / page).read_text(), re.DOTALL)
    [code] = [block for block in blocks if "locks.election" in block]
    names = {"pyleasehold": pyleasehold, "locks": locks, "step": step}
    exec(code, names)  # noqa: S102 - the manual's own code
    return names


def test_blocking_leader_stays_while_it_works_and_is_replaced_when_it_hangs(lock_world, monkeypatch):
    tokens, outage = [], lock_world.unavailable()

    def step(token):
        tokens.append(token)
        if len(tokens) == OUTAGE + 1:
            outage.__exit__(None, None, None)
        if len(tokens) <= STEPS:
            lock_world.advance(5)
            assert standby.try_acquire() is None
        elif len(tokens) == STEPS + 1:
            lock_world.advance(LEASE_LEFT)
            standby.try_acquire().release()
        else:
            raise Finished
        if len(tokens) == OUTAGE:
            outage.__enter__()

    monkeypatch.setattr(time, "sleep", lock_world.advance)
    with pytest.raises(Finished):
        run_example("migration.md", step)
    assert tokens[:-1] == [tokens[0]] * (STEPS + 1) and tokens[-1] > tokens[0]


def test_async_leader_stays_while_it_works_and_is_replaced_when_it_hangs(lock_world, monkeypatch):
    tokens, outage, hangs = [], lock_world.unavailable(), asyncio.Event()

    async def step(token):
        tokens.append(token)
        if len(tokens) == OUTAGE + 1:
            outage.__exit__(None, None, None)
        if len(tokens) <= STEPS:
            await lock_world.advance_async(5)
        elif len(tokens) == STEPS + 1:
            hangs.set()
            await asyncio.Future()
        else:
            raise Finished
        if len(tokens) == OUTAGE:
            outage.__enter__()

    async def main():
        leader = asyncio.create_task(page["main"]())
        while not tokens and not leader.done():
            await sleep(0)
        waiting = asyncio.create_task(standby.acquire_async())
        await asyncio.wait([leader, asyncio.create_task(hangs.wait())], return_when=asyncio.FIRST_COMPLETED)
        assert not leader.done() and not waiting.done(), leader
        await lock_world.advance_async(LEASE_LEFT)
        await (await waiting).release_async()
        with pytest.raises(Finished):
            await leader

    page, sleep = run_example("elections.md", step), asyncio.sleep
    monkeypatch.setattr(
        asyncio, "sleep", lambda span: lock_world.advance_async(span) if span == 1 else sleep(span)
    )
    asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    assert tokens[:-1] == [tokens[0]] * (STEPS + 1) and tokens[-1] > tokens[0]


def test_leader_is_renewed_unless_renewal_is_off(lock_world):
    fixed = pickle.loads(pickle.dumps(locks.election("{key}", renew=False))).format(key="fixed")
    terms = standby.acquire(), fixed.acquire()
    lock_world.advance(30)
    assert [term.status for term in terms] == ["held", "lost"]
    terms[0].release()


@pytest.mark.filterwarnings("ignore:the lock .* is no longer renewed")
def test_dropped_hold_is_renewed_once_and_a_handed_over_one_is_not(lock_world):
    dropped, handed_over = (locks.mutex(name, ttl=60, renew=False) for name in ("dropped", "handed over"))
    holds = [dropped.try_acquire(), handed_over.try_acquire()]
    holds[1].hand_over()
    lock_world.advance(50)
    holds.clear()
    eventually(lambda: dropped.holders()[0].remaining > 50)
    lock_world.advance(10)
    assert dropped.holders() and not handed_over.holders()
    lock_world.advance(50)
    assert not dropped.holders()
