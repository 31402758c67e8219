"""Programs that wrap, call or mock the methods of `with`."""

import asyncio
import gc
import sys
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from contextvars import copy_context
from types import FrameType
from typing import Any
from unittest.mock import AsyncMock, MagicMock, create_autospec

import pytest
from pyleasehold import Busy, Held, Lock, Locks
from pytest import MonkeyPatch
from support import TIMEOUT, eventually, printed, program

ENTER, AENTER = Lock.__enter__, Lock.__aenter__


def holding(lock: Lock) -> Iterator[Held]:
    with lock as held:
        yield held


def on_a_thread(function: Callable[..., Any], *arguments: object) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result(TIMEOUT)


def test_wrapped_statements_that_end_on_another_thread_release_their_own_holds(
    locks: Locks, name: str, monkeypatch: MonkeyPatch
) -> None:
    monkeypatch.setattr(Lock, "__enter__", lambda lock: ENTER(lock))
    lock = locks.semaphore(name, 2)
    first, second = holding(lock), holding(lock)
    holds = [next(first), next(second)]
    on_a_thread(next, first, None)
    assert [held.status for held in holds] == ["released", "held"]
    on_a_thread(next, second, None)
    assert not lock.holders()


def test_wrapper_can_try_again(locks: Locks, name: str, monkeypatch: MonkeyPatch) -> None:
    def retrying(lock: Lock) -> Held:
        with pytest.raises(Busy):
            ENTER(lock)
        other.release()
        return ENTER(lock)

    lock = locks.mutex(name, wait=0)
    other = lock.acquire()
    monkeypatch.setattr(Lock, "__enter__", retrying)
    steps = holding(lock)
    next(steps)
    on_a_thread(next, steps, None)
    assert not lock.holders()


@pytest.mark.parametrize(
    "wrapper",
    [lambda lock: asyncio.create_task(AENTER(lock)), lambda lock: asyncio.to_thread(ENTER, lock)],
    ids=["task", "thread"],
)
def test_async_wrapper_can_enter_elsewhere(
    locks: Locks, name: str, monkeypatch: MonkeyPatch, wrapper: Callable[[Lock], object]
) -> None:
    async def main() -> Held:
        async with locks.mutex(name) as held:
            assert held.status == "held"
        return held

    monkeypatch.setattr(Lock, "__aenter__", wrapper)
    assert asyncio.run(main()).status == "released"


def test_statement_whose_wrapper_did_not_enter_releases_no_other_hold(
    locks: Locks, name: str, monkeypatch: MonkeyPatch
) -> None:
    async def main() -> Held:
        with lock:
            return await asyncio.to_thread(ENTER, lock)

    lock = locks.mutex(name)
    monkeypatch.setattr(Lock, "__enter__", lambda lock: None)
    held = asyncio.run(main())
    assert held.status == "held"
    held.release()


def test_wrapped_statement_that_failed_owns_no_later_hold(
    locks: Locks, name: str, monkeypatch: MonkeyPatch
) -> None:
    monkeypatch.setattr(Lock, "__enter__", lambda lock: ENTER(lock))
    lock = locks.mutex(name, wait=0)
    other = lock.acquire()
    with pytest.raises(Busy) as failure:
        next(holding(lock))
    other.release()
    with ExitStack() as stack:
        held = stack.enter_context(lock)
        del failure
        gc.collect()
        assert held.status == "held"
    assert held.status == "released"


@pytest.mark.parametrize("is_busy", [False, True], ids=["entered", "busy"])
def test_wrapped_statement_that_exits_owns_no_hold_of_its_body_s_thread(
    locks: Locks, name: str, monkeypatch: MonkeyPatch, is_busy: bool
) -> None:
    def forgiving(lock: Lock) -> Held | None:
        with suppress(Busy):
            return ENTER(lock)
        other.release()
        return None

    def enter_during_exit(frame: FrameType, event: str, _: object) -> None:
        if event == "return" and frame.f_code.co_name == "_exit":
            holds.append(on_a_thread(context.run, stack.enter_context, lock))

    lock, stack = locks.mutex(name, wait=0), ExitStack()
    holds: list[Held] = []
    if is_busy:
        other = lock.acquire()
    monkeypatch.setattr(Lock, "__enter__", forgiving)
    try:
        with lock:
            context = copy_context()
            sys.setprofile(enter_during_exit)
    finally:
        sys.setprofile(None)
    with stack:
        assert [held.status for held in holds] == ["held"]
    assert not lock.holders()


def test_wrapper_can_have_a_statement_of_its_own(locks: Locks, name: str, monkeypatch: MonkeyPatch) -> None:
    def gated(lock: Lock) -> Held:
        if lock is not gate:
            with gate:
                pass
        return ENTER(lock)

    gate = locks.mutex(f"{name}-gate")
    monkeypatch.setattr(Lock, "__enter__", gated)
    steps = holding(locks.mutex(name))
    held = next(steps)
    on_a_thread(next, steps, None)
    assert held.status == "released"


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_dropped_exit_stack_ends_its_renewals_behind_a_wrapper(
    locks: Locks, name: str, monkeypatch: MonkeyPatch
) -> None:
    monkeypatch.setattr(Lock, "__enter__", lambda lock: ENTER(lock))
    ExitStack().enter_context(locks.mutex(name, ttl=2))
    gc.collect()
    eventually(lambda: not locks.mutex(name).holders())


@pytest.mark.parametrize(
    "entry",
    [
        "locks.mutex(name, ttl=3600).__enter__()",
        "locks.mutex(name, ttl=3600).acquire().__enter__()",
        "asyncio.run(locks.mutex(name, ttl=3600).__aenter__())",
    ],
)
def test_lock_that_is_entered_by_hand_is_kept_until_the_process_exits(
    locks: Locks, redis_url: str, name: str, entry: str
) -> None:
    code = f"""
        import asyncio, gc, weakref
        hold = weakref.ref({entry}._hold)
        for number in range(10):
            locks.mutex(f"{{name}}-{{number}}").__enter__().release()
        gc.collect()
        print(hold().status)
    """
    assert printed(*program(redis_url, name, code)) == ["held"]
    assert not locks.mutex(name).holders()


def test_released_holds_are_not_kept(locks: Locks, name: str) -> None:
    def released() -> weakref.ref[Any]:
        held = locks.mutex(name).__enter__()
        held.release()
        return weakref.ref(held._hold)

    holds = [released() for _ in range(100)]
    gc.collect()
    assert sum(hold() is not None for hold in holds) < 20


@pytest.mark.parametrize("kind", [Lock, Held])
@pytest.mark.parametrize(
    "mock",
    [AsyncMock, MagicMock, lambda kind: create_autospec(kind, instance=True)],
    ids=["async", "magic", "autospec"],
)
def test_mocks_work_in_both_statements(mock: Callable[[type], Any], kind: type) -> None:
    async def main() -> None:
        async with lock:
            pass

    lock = mock(kind)
    with lock:
        asyncio.run(main())
    lock.__exit__.assert_called_once()
    lock.__aexit__.assert_awaited_once()
