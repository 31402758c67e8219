"""`async with`, on each kind of loop."""

import asyncio
import gc
import os
import sys
from contextlib import suppress

import pyleasehold
import pytest
import uvloop
from pyleasehold import Busy, LockLost
from support import TIMEOUT, eventually


class LoopWithoutReaders(asyncio.SelectorEventLoop):
    """Like the default loop on Windows."""

    def add_reader(self, *arguments):
        raise NotImplementedError


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop, LoopWithoutReaders])
def run(request):
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield lambda test: runner.run(asyncio.wait_for(test(), TIMEOUT))


async def forever():
    await asyncio.Event().wait()


def test_tasks_that_share_a_mutex_take_turns(locks, name, run):
    mutex, inside, tokens = locks.mutex(name), [], []

    @mutex
    async def work():
        inside.append(None)
        await asyncio.sleep(0)
        assert len(inside) == 1
        tokens.append(pyleasehold.current().fencing_token)
        inside.pop()

    @run
    async def _():
        await asyncio.gather(*(work() for _ in range(20)))
        assert tokens == sorted(set(tokens)) and len(tokens) == 20
        held = await mutex.acquire_async()
        assert await mutex.try_acquire_async() is None and len(await mutex.holders_async()) == 1
        assert await mutex.skip_if_busy(forever)() is None
        with pytest.raises(Busy):
            async with locks.mutex(name, wait=0):
                pytest.fail("the body ran")
        await held.release_async()
        assert not await held.wait_lost_async()


def test_loss_cancels_the_body(locks, server, name, run):
    @run
    async def _():
        with pytest.raises(LockLost, match=name):
            async with locks.mutex(name, ttl=2):
                server.delete(name)
                await forever()
        assert asyncio.current_task().cancelling() == 0


@pytest.mark.parametrize("is_set", [False, True])
def test_end_of_the_lease_cancels_the_body_without_word_from_another_thread(
    locks, name, run, monkeypatch, is_set
):
    """As after a freeze of the process, when the loop runs before the library's threads do."""
    options = {"ttl": 2, "renew": False}
    lock = locks.all([name, f"{name}-b"], **options) if is_set else locks.mutex(name, **options)

    @run
    async def _():
        # This leaves a timer that comes too late.
        async with locks.mutex(name, ttl=600):
            bridge = pyleasehold._loop.running()
        notify = bridge._notify

        def notify_only_from_the_timer(numbers):
            if sys._getframe(1).f_code.co_name == "_check_leases":
                notify(numbers)

        with pytest.raises(LockLost, match=name):
            async with lock as held:
                monkeypatch.setattr(bridge, "_notify", notify_only_from_the_timer)
                # Its own timer then comes too early, and must be set again.
                await asyncio.to_thread(held.extend, 2.2)
                await forever()
        assert not bridge.lease_ends


def test_task_that_lost_a_shared_mutex_does_not_release_the_next_hold(locks, server, name, run):
    mutex, entered, finished = locks.mutex(name), asyncio.Event(), asyncio.Event()

    async def successor():
        async with mutex as held:
            entered.set()
            await finished.wait()
            assert [holder.fencing_token for holder in await mutex.holders_async()] == [held.fencing_token]

    @run
    async def _():
        with pytest.raises(LockLost):
            async with mutex:
                server.delete(name)
                later = asyncio.create_task(successor())
                await entered.wait()
        finished.set()
        await later


@pytest.mark.parametrize("loss_first", [False, True])
def test_outer_cancellation_wins_over_a_loss(locks, server, name, run, loss_first):
    async def work():
        async with locks.mutex(name, ttl=2) as held:
            server.delete(name)
            if loss_first:
                with suppress(asyncio.CancelledError):
                    await forever()
            else:
                # Without the loop, so that both are due in its next turn.
                assert held.wait_lost(TIMEOUT)
            asyncio.current_task().cancel()
            await forever()

    @run
    async def _():
        task = asyncio.create_task(work())
        await asyncio.wait([task])
        assert task.cancelled() and task.cancelling() == 1


def test_cancelling_at_the_moment_of_the_grant_leaves_the_lock_free(locks, name, run):
    # Only a release can free it in time.
    mutex = locks.mutex(name, ttl=3600)
    # Connects, after which the first poll sends the claim.
    mutex.acquire().release()

    async def work():
        async with mutex:
            await forever()

    @run
    async def _():
        for turns in range(6):
            task = asyncio.create_task(work())
            await asyncio.sleep(0)
            # The store has granted it, and the loop has not heard of that yet.
            eventually(mutex.holders)
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled()
            eventually(lambda: not mutex.holders())


def test_cancelled_leader_hands_over_and_a_lost_one_campaigns_again(locks, server, name, run):
    terms = asyncio.Queue()

    async def lead(term):
        terms.put_nowait(term.fencing_token)
        await forever()

    @run
    async def _():
        one, other = locks.election(name), locks.election(name)
        first = asyncio.create_task(one.run_async(lead))
        token = await terms.get()
        server.delete(name)
        assert await terms.get() > token and one.is_leader
        second = asyncio.create_task(other.run_async(lead))
        first.cancel()
        assert await terms.get() == (await one.leader_async()).fencing_token
        assert other.is_leader and not one.is_leader
        second.cancel()
        await asyncio.wait([first, second])


def test_closed_loops_leave_no_descriptors():
    mutex = pyleasehold.connect("memory:").mutex("x")

    async def work():
        async with mutex:
            pass

    def descriptors_after(loops):
        for _ in range(loops):
            asyncio.run(work())
        gc.collect()
        return len(os.listdir("/proc/self/fd"))

    assert descriptors_after(1) >= descriptors_after(20)


def test_consumer_of_a_generator_is_told_why_it_is_cancelled(locks, server, name):
    async def rows():
        async with locks.mutex(name, ttl=2):
            yield

    async def main():
        with pytest.raises(asyncio.CancelledError, match=f"{name} was lost"):
            async for _ in rows():
                server.delete(name)
                await asyncio.sleep(TIMEOUT)

    asyncio.run(main())
