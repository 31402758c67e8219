"""Exceptions from signal handlers, such as a time limit's, at any moment of a `with`."""

import asyncio
import gc
import inspect
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

import pyleasehold
import pytest
from pyleasehold import Lock, Locks
from support import TIMEOUT, eventually

# Python discards an exception that falls into a finalizer, and warns of a coroutine that it keeps from starting.
pytestmark = [
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
]


class TimeLimit(Exception):
    pass


@pytest.fixture(autouse=True)
def time_limit() -> Iterator[None]:
    def interrupt(*_: object) -> None:
        raise TimeLimit

    earlier = signal.signal(signal.SIGALRM, interrupt)
    yield
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, earlier)


def statement(lock: Lock) -> None:
    with lock:
        pass


def nested(lock: Lock) -> None:
    with lock as held, lock, held:
        pass


def asynchronous(lock: Lock) -> None:
    async def work() -> None:
        async with lock:
            pass

    # By hand, because asyncio's own loop does not survive every interruption.
    with suppress(StopIteration):
        coroutine = work()
        try:
            coroutine.send(None)
        finally:
            coroutine.close()


def interrupt_often(lock: Lock, work: Callable[[], object], times: int) -> None:
    def took() -> float:
        began = time.perf_counter()
        work()
        return time.perf_counter() - began

    span, deadline = sorted(took() for _ in range(21))[10], time.monotonic() + 10 * TIMEOUT
    while times:
        assert time.monotonic() < deadline
        try:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, 2 * span))
            work()
            work()
            signal.setitimer(signal.ITIMER_REAL, 0)
        except TimeLimit as error:
            times -= error.__traceback__.tb_next is not None
            # While the traceback lives, as it does in an error tracker. Only a release frees the lock in time.
            lock.acquire().release()
    with pytest.raises(LookupError):
        pyleasehold.current()


@pytest.mark.parametrize("store", ["memory:", pytest.param(None, marks=pytest.mark.long, id="redis")])
@pytest.mark.parametrize("use", [statement, nested, asynchronous, pytest.param(None, id="decorated")])
def test_5000_interrupts_leave_no_lock_held(
    redis_url: str, name: str, store: str | None, use: Callable[[Lock], None] | None
) -> None:
    lock = pyleasehold.connect(store or redis_url).mutex(
        name, ttl=3600, wait=TIMEOUT, reentrant=use is nested
    )

    async def main() -> None:
        interrupt_often(lock, (lambda: use(lock)) if use else lock(lambda: None), 5000)

    asyncio.run(main())
    assert not lock._entries and not pyleasehold._native.entries(name.encode(), None)


def test_interrupts_leave_no_lock_held_behind_a_wrapped_enter(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = Lock.__enter__
    monkeypatch.setattr(Lock, "__enter__", lambda lock: plain(lock))
    lock = pyleasehold.connect("memory:").mutex(name, ttl=3600, wait=TIMEOUT)
    interrupt_often(lock, lambda: statement(lock), 1000)


def test_interrupted_jobs_leave_no_lock_held(name: str) -> None:
    locks = pyleasehold.connect("memory:")
    interrupt_often(locks.mutex(name, wait=TIMEOUT), locks.recorded(name, ttl=3600)(lambda: None), 300)


def test_wrapper_whose_exit_never_ran_is_released_with_it(locks: Locks, name: str) -> None:
    lock = locks.mutex(name, ttl=3600)
    seen = []

    @contextmanager
    def wrapper() -> Iterator[None]:
        with lock as held:
            try:
                yield
            finally:
                seen.append(held.status)

    def task() -> None:
        manager = wrapper()
        manager.__enter__()

    task()
    gc.collect()
    assert seen == ["held"] and not lock.holders()


def test_exit_stack_whose_exit_never_ran_ends_its_renewals(locks: Locks, name: str) -> None:
    ExitStack().enter_context(locks.mutex(name, ttl=2))
    gc.collect()
    eventually(lambda: not locks.mutex(name).holders())


def test_exit_that_was_only_looked_at_releases_nothing(locks: Locks, name: str) -> None:
    lock = locks.semaphore(name, 3)
    method = lock.__exit__
    holds = [lock.__enter__(), hasattr(lock, "__exit__") and lock.__enter__()]
    with ExitStack() as stack:
        holds.append(stack.enter_context(lock))
        stack.pop_all()
    del method
    gc.collect()
    assert [held.status for held in holds] == ["held"] * 3
    for _ in holds:
        lock.__exit__(None, None, None)
    assert not lock.holders()


def test_exit_that_is_looked_up_by_hand_is_a_plain_method(locks: Locks, name: str) -> None:
    lock = locks.mutex(name)
    method, held = lock.__exit__, lock.__enter__()
    del method
    assert held.status == "held" and inspect.iscoroutinefunction(lock.__aexit__)
    lock.__exit__(None, None, None)


def test_body_can_leave_by_hand_and_enter_again(locks: Locks, name: str) -> None:
    lock = locks.mutex(name, wait=0)
    with lock:
        lock.__exit__(None, None, None)
        held = lock.__enter__()
    assert held.status == "released"


def test_body_that_has_left_by_hand_releases_no_lock_of_another_thread(locks: Locks, name: str) -> None:
    lock, holds = locks.mutex(name, wait=0), []
    with pytest.raises(pyleasehold.Busy), lock:
        lock.__exit__(None, None, None)
        other = threading.Thread(target=lambda: holds.append(lock.__enter__()))
        other.start()
        other.join(60)
        lock.__enter__()
    assert holds[0].status == "held"
    holds[0].release()


def test_exit_stack_of_a_collected_generator_releases(locks: Locks, name: str) -> None:
    def rows(cycle: list[object]) -> Iterator[pyleasehold.Held]:
        with ExitStack() as stack:
            yield stack.enter_context(locks.mutex(name))

    cycle = []
    cycle.append(rows(cycle))
    held = next(cycle[0])
    del cycle
    gc.collect()
    assert held.status == "released"
