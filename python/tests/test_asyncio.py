"""`async with`, on each kind of loop."""

import asyncio
import contextvars
import gc
import os
import pickle
import sys
from contextlib import suppress
from typing import Any

import anyio
import pyleasehold
import pytest
import uvloop
from pyleasehold import Busy, Held, LockLost
from pyleasehold.testing import World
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


def test_unhashable_cancellation_leaves_the_block_unchanged(locks, name, run):
    class Stop(asyncio.CancelledError):
        __hash__ = None

    @run
    async def _():
        with pytest.raises(Stop):
            async with locks.mutex(name):
                raise Stop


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


def test_loop_reads_replies_itself_and_each_task_keeps_its_context(locks, server, name, run):
    """Direct sockets open after a few requests, and speak RESP2, unlike the connection of the library's thread."""
    own = contextvars.ContextVar("own")

    async def cycle(number):
        own.set(number)
        for _ in range(100):
            async with locks.mutex(f"{name}-{number}"):
                assert own.get() == number
            assert own.get() == number

    @run
    async def _():
        before = {it["id"] for it in server.client_list()}
        await cycle(0)
        while sys.platform == "linux" and not isinstance(asyncio.get_running_loop(), LoopWithoutReaders):
            new = [it for it in server.client_list() if it["id"] not in before]
            if any(it.get("resp", "2") == "2" and it["cmd"] == "evalsha" for it in new):
                break
            await cycle(0)
        await asyncio.gather(*map(cycle, range(4)))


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


async def in_group(*steps: Any) -> None:
    async with asyncio.TaskGroup() as group:
        for step in steps:
            group.create_task(step)


async def see_loss(world: World, held: Held, how: str = "check") -> None:
    """Learns of the loss before the loop does."""
    world.lose(held.name)
    match how:
        case "with":
            with held:
                pass
        case "extend":
            held.extend(60)
        case "extend_async":
            await held.extend_async(60)
        case "release_async" | "hand_over_async":
            await getattr(held, how)()
        case _:
            getattr(held, how)()


# Under `async with`, a task that waits could be cancelled before it sees the loss.
@pytest.mark.parametrize(
    ("is_async", "how"),
    [(True, "check"), (False, "check"), (False, "with")]
    + [(False, it + suffix) for it in ("extend", "release", "hand_over") for suffix in ("", "_async")],
)
def test_loss_that_a_task_of_a_group_sees_is_raised_plainly(
    lock_world: World, locks: pyleasehold.Locks, is_async: bool, how: str
) -> None:
    async def work(held: Held) -> None:
        await in_group(in_group(see_loss(lock_world, held, how)), forever())

    async def main() -> None:
        with pytest.raises(LockLost, match="report") as raised:
            if is_async:
                async with locks.mutex("report") as held:
                    await work(held)
            else:
                with locks.mutex("report") as held:
                    await work(held)
        assert isinstance(raised.value.__cause__, ExceptionGroup)
        assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)
        # No cancellation is left over.
        await asyncio.sleep(0)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


@pytest.mark.parametrize("is_async", [False, True])
def test_leader_campaigns_again_and_a_job_is_repeated_after_a_loss_in_a_group(
    lock_world: World, locks: pyleasehold.Locks, is_async: bool
) -> None:
    seen = set()

    async def work(held: Held) -> str:
        if held.name not in seen:
            seen.add(held.name)
            await in_group(see_loss(lock_world, held))
        return "done"

    def run(step: Any) -> Any:
        return asyncio.run(asyncio.wait_for(step, TIMEOUT))

    election, once = locks.election("leader"), locks.once("job", per="1day")
    led = run(election.run_async(work)) if is_async else election.run(lambda term: run(work(term)))
    assert led == "done"

    async def job() -> str:
        return await work(pyleasehold.current())

    call = (lambda: run(once(job)())) if is_async else once(lambda: run(job()))
    with pytest.raises(LockLost):
        call()
    assert call() == "done"


def campaign(election: pyleasehold.Election, work: Any, is_async: bool) -> Any:
    def run(step: Any) -> Any:
        return asyncio.run(asyncio.wait_for(step, TIMEOUT))

    return run(election.run_async(work)) if is_async else election.run(lambda term: run(work(term)))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("sees_term", [False, True])
def test_leader_campaigns_again_after_a_group_loses_the_term_and_other_locks(
    lock_world: World, locks: pyleasehold.Locks, is_async: bool, sees_term: bool
) -> None:
    terms: list[Held] = []

    async def step(term: Held, item: Held) -> None:
        lock_world.lose(term.name)
        await see_loss(lock_world, item)

    async def check(term: Held) -> None:
        if sees_term:
            term.check()

    async def work(term: Held) -> int:
        terms.append(term)
        if len(terms) == 1:
            item = locks.mutex("item").acquire()
            await in_group(in_group(step(term, item), check(term)))
        return len(terms)

    assert campaign(locks.election("leader"), work, is_async) == 2


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("other", [None, ValueError(), asyncio.CancelledError()])
def test_group_ends_an_election_if_the_term_is_held_or_it_has_another_exception(
    lock_world: World, locks: pyleasehold.Locks, is_async: bool, other: BaseException | None
) -> None:
    errors = [LockLost("an item was lost"), *filter(None, [other])]
    groups = [BaseExceptionGroup("outer", [BaseExceptionGroup("inner", errors)])]

    async def work(term: Held) -> None:
        if groups:
            if other:
                lock_world.lose(term.name)
            raise groups.pop()

    with pytest.raises(BaseExceptionGroup, match="outer"):
        campaign(locks.election("leader"), work, is_async)


def test_loss_that_both_cancels_the_body_and_fails_a_task_leaves_no_cancellation(
    lock_world: World, locks: pyleasehold.Locks
) -> None:
    async def step(held: Held) -> None:
        try:
            lock_world.lose("report")
            await forever()
        finally:
            held.check()

    async def main() -> None:
        with pytest.raises(LockLost):
            async with locks.mutex("report") as held:
                await in_group(step(held))
        await asyncio.sleep(0)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


@pytest.mark.parametrize("other", ["error", "lock"])
def test_group_with_anything_but_the_loss_of_the_blocks_lock_stays(
    lock_world: World, locks: pyleasehold.Locks, other: str
) -> None:
    async def fail() -> None:
        raise ValueError("the work failed")

    async def main() -> None:
        with pytest.raises(ExceptionGroup) as raised:
            async with locks.mutex("report") as held:
                step = fail() if other == "error" else see_loss(lock_world, locks.mutex("other").acquire())
                await in_group(see_loss(lock_world, held), step)
        assert len(raised.value.exceptions) == 2

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


def test_group_passes_an_inner_block_on_its_way_to_that_of_its_lock(
    lock_world: World, locks: pyleasehold.Locks
) -> None:
    async def main() -> None:
        with pytest.raises(LockLost, match="outer"), locks.mutex("outer") as outer:
            with pytest.raises(ExceptionGroup) as raised, locks.mutex("inner"):
                lock_world.lose("inner")
                await in_group(see_loss(lock_world, outer))
            raise raised.value

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


@pytest.mark.parametrize("kind", ["mutex", "recorded", "connection"])
def test_error_of_the_work_is_logged_if_a_cancellation_replaces_it(
    locks: pyleasehold.Locks, server: Any, name: str, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    # Only a release can free it in time.
    lock = locks.recorded(name, ttl=3600) if kind == "recorded" else locks.mutex(name, ttl=3600)

    async def main() -> None:
        with anyio.CancelScope() as scope:
            async with locks if kind == "connection" else lock:
                held = await lock.acquire_async() if kind == "connection" else None
                # The release must not finish before the task has waited for it.
                server.client_pause(TIMEOUT * 1000, all=False)
                if held:
                    held._hold.release_in_background()
                scope.cancel()
                raise ValueError("the work failed")
        assert scope.cancelled_caught

    try:
        asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    finally:
        server.client_unpause()
    [record] = eventually(
        lambda: [it for it in caplog.records if getattr(it, "event", None) == "exception replaced"]
    )
    assert "ValueError: the work failed" in record.getMessage() and "in main" in record.getMessage()
    eventually(lambda: not server.exists(name))


def test_error_of_the_work_is_logged_if_an_exit_interrupts_the_release(
    locks: pyleasehold.Locks, name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(SystemExit), locks.mutex(name):
        # As a signal handler does during the wait for the store.
        monkeypatch.setattr("pyleasehold._block.block", lambda *_, **__: sys.exit(0))
        raise ValueError("the work failed")
    eventually(lambda: "ValueError: the work failed" in caplog.text)


class SteppedLoop:
    """Runs timers without waiting, and counts the comparisons of its times."""

    def __init__(self) -> None:
        self.now, self.comparisons, self.timers = 0.0, 0, []

        def counted(compare: Any) -> Any:
            def method(one: float, other: float) -> bool:
                self.comparisons += 1
                return compare(one, other)

            return method

        methods = {f"__{it}__": counted(getattr(float, f"__{it}__")) for it in ("lt", "le", "gt", "ge")}
        methods["__add__"] = lambda one, other: self.Time(float(one) + other)
        self.Time = type("Time", (float,), methods)

    def time(self) -> float:
        return self.Time(self.now)

    def add_reader(self, *_: object) -> None:
        pass

    def call_later(self, delay: float, callback: Any, *arguments: object, context: object) -> None:
        self.timers.append((self.now + delay, callback, arguments))

    def advance(self, span: float) -> None:
        self.now += span
        for timer in [it for it in self.timers if it[0] <= self.now]:
            self.timers.remove(timer)
            timer[1](*timer[2])


def test_lease_timer_does_not_look_at_leases_that_are_not_due() -> None:
    from pyleasehold._loop import Bridge

    loop, notified = SteppedLoop(), []
    bridge = Bridge(loop)

    def watch(number: int, remaining: float) -> None:
        def end() -> None:
            bridge.lease_ends.pop(number, None)
            notified.append(number)

        bridge.callbacks[number] = end
        bridge.notify_at_lease_end(loop, number, remaining)

    for number in range(100, 10_100):
        watch(number, 1000 + number)
    loop.comparisons = 0
    for number in range(10):
        watch(number, 1)
        loop.advance(2)
    assert notified == list(range(10))
    # A single pass over the others would take 10,000.
    assert 0 < loop.comparisons < 1000
    # A renewal.
    watch(100, 30_000)
    loop.advance(20_000)
    assert sorted(notified[10:]) == list(range(101, 10_100))
    loop.advance(20_000)
    assert notified[-1] == 100 and len(notified) == 10_010 and not loop.timers


def test_lease_timer_forgets_blocks_that_have_ended() -> None:
    locks = pyleasehold.connect("memory:")

    async def main() -> None:
        async with locks.mutex("open", ttl=600):
            for _ in range(300):
                async with locks.mutex("brief", ttl=3600):
                    pass
            bridge = pyleasehold._loop.running()
            [number] = bridge.lease_ends
            assert number in [it for _, it in bridge._by_end] and len(bridge._by_end) < 100

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))
