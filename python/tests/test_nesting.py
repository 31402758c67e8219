"""A lock inside itself. Outer locks have `max_hold`, so that a wait which should have been refused ends."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager

import pyleasehold
import pytest
from pyleasehold import Busy, Deadlock, LockLost, current
from support import TIMEOUT, eventually, printed, program, waiters


def holding(lock):
    with lock as held:
        yield held


def test_function_that_calls_another_with_its_lock_gets_deadlock(locks, redis_url, name):
    outer = locks.mutex(name, max_hold=TIMEOUT)
    for inner in (outer, pyleasehold.connect(redis_url).mutex(name.encode()), locks.once(name, per=60)):
        with pytest.raises(Deadlock, match="reentrant=True"):
            outer(inner(print))()


def test_own_hold_is_found_through_wrappers(locks, name):
    lock = locks.mutex(name, max_hold=TIMEOUT)
    with contextmanager(holding)(lock), pytest.raises(Deadlock):
        lock.acquire()
    with ExitStack() as stack, pytest.raises(Deadlock):
        stack.enter_context(lock)
        stack.enter_context(lock)
    with lock.acquire(), pytest.raises(Deadlock):
        locks.all([name + "-other", name]).acquire()
    with lock, pytest.raises(Deadlock):
        asyncio.run(lock.acquire_async())


def test_incompatible_modes_get_deadlock(locks, name):
    prices, permits = locks.rw_lock(name, max_hold=TIMEOUT), locks.semaphore(name, 2, max_hold=TIMEOUT)
    with prices.read, pytest.raises(Deadlock):
        prices.write.acquire()
    with prices.write, pytest.raises(Deadlock):
        prices.read.acquire()
    with permits, permits, pytest.raises(Deadlock):
        permits.acquire()


def test_task_gets_deadlock_for_its_own_lock_and_for_blocking_its_holder(locks, name):
    lock = locks.mutex(name, max_hold=TIMEOUT)

    async def rows():
        async with lock:
            yield

    async def blocking():
        lock.acquire()

    async def main():
        for outer in (lock, asynccontextmanager(rows)()):
            async with outer:
                with pytest.raises(Deadlock, match="enclosing"):
                    await lock.acquire_async()
                with pytest.raises(Deadlock, match="async with"):
                    await asyncio.create_task(blocking())

    asyncio.run(main())


def test_other_stores_and_ended_holds_are_no_deadlock(locks, redis_url, name):
    one, two, three = (
        pyleasehold.connect(url).mutex(name) for url in ("memory:", "memory:", f"{redis_url}?prefix=a:")
    )
    with one, two, three, locks.mutex(name) as first:
        first.release()
        with locks.mutex(name) as second:
            assert second.fencing_token > first.fencing_token


@pytest.mark.parametrize("reentrant", [False, True])
def test_thread_of_a_pool_waits_for_a_generator_that_it_once_advanced(locks, redis_url, name, reentrant):
    lock = locks.mutex(name, max_hold=TIMEOUT, reentrant=reentrant)
    first, second = holding(lock), holding(lock)
    with ThreadPoolExecutor(1) as pool:
        token = pool.submit(next, first).result(TIMEOUT).fencing_token
        later = pool.submit(next, second)
        eventually(lambda: later.done() or waiters(redis_url, name))
        first.close()
        assert later.result(TIMEOUT).fencing_token > token
    second.close()


def test_reentrant_lock_admits_no_other_thread_task_or_request(locks, name):
    lock = locks.mutex(name, wait=0, reentrant=True)

    async def main():
        async with lock, lock:
            for other in (asyncio.to_thread(lock(print)), lock(asyncio.sleep)(0)):
                with pytest.raises(Busy):
                    await asyncio.create_task(other)

    asyncio.run(main())
    # As FastAPI runs a `def` dependency.
    request = holding(lock)
    contextvars.copy_context().run(next, request)
    with pytest.raises(Busy):
        contextvars.copy_context().run(next, holding(lock))
    request.close()


def test_reentrant_lock_is_released_by_the_last_exit(locks, name):
    lock = locks.mutex(name, reentrant=True, max_hold=TIMEOUT)
    with lock as outer:
        assert lock.skip_if_busy(lambda: current().fencing_token)() == outer.fencing_token
        with lock as inner, pytest.raises(RuntimeError, match="enclosing"):
            inner.release()
        outliving = holding(lock)
        next(outliving)
    assert len(lock.holders()) == 1
    outliving.close()
    assert lock.holders() == []


def test_reentry_never_gains_access(locks, name):
    prices = locks.rw_lock(name, reentrant=True, max_hold=TIMEOUT)
    both = locks.all([name + "-other", name], reentrant=True, max_hold=TIMEOUT)
    with both as outer, prices.write, prices.read as inner:
        assert inner.fencing_token == outer.fencing_tokens[name]
    with prices.read, pytest.raises(Deadlock):
        prices.write(print)()
    with prices.write, pytest.raises(Deadlock):
        locks.all([name, name + "-other"], reentrant=True)(print)()


def test_loss_reaches_every_level(locks, name, lock_world):
    lock = locks.mutex(name, reentrant=True)
    with pytest.raises(LockLost), lock:
        with pytest.raises(LockLost), lock:
            lock_world.lose(name)
        with pytest.raises(LockLost), lock:
            pytest.fail("the body ran")

    async def main():
        with pytest.raises(LockLost):
            async with lock, lock:
                lock_world.lose(name)
                await asyncio.sleep(TIMEOUT)
        assert asyncio.current_task().cancelling() == 0

    asyncio.run(main())


@pytest.mark.parametrize(("kind", "level"), [("mutex", "WARNING"), ("election", "INFO")])
def test_long_wait_is_a_warning_except_for_a_standby(locks, name, lock_world, caplog, kind, level):
    caplog.set_level("INFO")
    with lock_world.busy(name), pytest.raises(Busy):
        getattr(locks, kind)(name, wait=15).acquire()
    [record] = eventually(lambda: [it for it in caplog.records if it.event == "still waiting"])
    assert (record.levelname, record.lock, record.waited_ms) == (level, name, 10_000)


@pytest.mark.parametrize(
    "before", ["eventlet as green; green.monkey_patch()", "eventlet as green", "gevent as green"]
)
def test_green_threads_take_turns(redis_url, name, before):
    code = """
        lock = locks.mutex(name, reentrant=True)
        def work():
            with lock as held, lock:
                green.sleep(0)
            locks.once(name + "-job", per=60)(os.getpid)()
            return held.fencing_token
        workers = [green.spawn(work) for _ in range(3)]
        print(len({it.get() if hasattr(it, "get") else it.wait() for it in workers}))
    """
    before = f"import warnings; warnings.simplefilter('ignore'); import {before}"
    assert printed(*program(redis_url, name, code, before)) == ["3"]


def test_abandoned_generator_releases_its_lock(locks, name):
    def peek():
        rows = holding(locks.mutex(name))
        for held in rows:
            return held

    assert peek().status == "released"


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize("reentrant", [False, True])
def test_worker_that_entered_for_one_request_waits_for_the_next(locks, redis_url, name, reentrant, wrapped):
    lock = locks.mutex(name, max_hold=TIMEOUT, reentrant=reentrant)
    manager = contextmanager(holding)(lock) if wrapped else lock

    # As in FastAPI's `contextmanager_in_threadpool(lock)`: one frame makes the calls of all requests.
    def worker(*calls):
        return [call() for call in calls]

    with ThreadPoolExecutor(1) as pool:
        served = pool.submit(worker, manager.__enter__, lock(current))
        eventually(lambda: served.done() or waiters(redis_url, name))
        manager.__exit__(None, None, None)
        first, second = served.result(TIMEOUT)
    assert second.fencing_token > first.fencing_token


def test_acquire_inside_a_reentrant_lock_is_told_to_use_with(locks, name):
    lock = locks.mutex(name, max_hold=TIMEOUT, reentrant=True)
    with lock, pytest.raises(Deadlock, match=r"not acquire\(\)"):
        lock.acquire()


def test_lock_of_an_abandoned_async_generator_is_waited_for(locks, name):
    lock = locks.mutex(name, max_hold=TIMEOUT)

    async def tokens():
        async with lock as held:
            yield held.fencing_token

    async def main():
        async for token in tokens():
            break
        async with lock as held:
            assert held.fencing_token > token

    asyncio.run(main())


def test_loop_over_a_generator_waits_for_its_lock_with_a_warning(locks, name, lock_world, caplog):
    def lose_after_the_warning():
        eventually(lambda: lock_world.advance(1) or "still waiting" in caplog.text)
        lock_world.lose(name)

    lock = locks.mutex(name, reentrant=True)
    with ThreadPoolExecutor(1) as pool, pytest.raises(LockLost):
        for outer in holding(lock):
            pool.submit(lose_after_the_warning)
            with lock as inner:
                assert inner.fencing_token > outer.fencing_token


def test_wrapper_is_reentered_by_its_statement_but_not_by_a_worker(locks, name):
    lock = locks.mutex(name, wait=0, reentrant=True)
    with contextmanager(holding)(lock) as outer:
        assert lock(current)().fencing_token == outer.fencing_token

    def worker(first, second):
        first()
        second()

    manager = contextmanager(holding)(lock)
    with pytest.raises(Busy):
        worker(manager.__enter__, lock(current))
    manager.__exit__(None, None, None)
