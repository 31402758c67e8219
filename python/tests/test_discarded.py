"""Holds that the calling line discards, as a bare `lock.acquire()` does. Mostly in simulated time."""

import asyncio
import os
import sys
import textwrap
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor

import pyleasehold
import pytest
from support import TIMEOUT, eventually, printed, program, run

pytestmark = pytest.mark.filterwarnings("ignore:the lock .* the result of acquiring it was dropped")


@pytest.fixture
def locks(lock_world):
    return pyleasehold.connect("memory:")


@pytest.fixture
def lock(locks):
    return locks.mutex("a")


@pytest.fixture
def renewed(locks, lock_world):
    """Lets several TTLs pass, and counts the holders that are left."""

    def count():
        # A task may not call `advance` itself.
        with ThreadPoolExecutor(1) as pool:
            pool.submit(lock_world.advance, 100).result()
        return len(locks.mutex("a").holders())

    return count


@pytest.fixture
def expires(renewed):
    """A hold's last renewal comes from another thread, so it can be late."""
    return lambda: eventually(lambda: not renewed())


def take(lock):
    return lock.acquire()


async def take_async(lock):
    return await lock.acquire_async()


def call(body, **names):
    """Runs `body` in a function, which is a coroutine function if it has to be."""
    is_async = "await" in body
    namespace = globals() | names
    exec(f"{'async ' * is_async}def function():\n{textwrap.indent(body, '    ')}", namespace)  # noqa: S102
    return asyncio.run(namespace["function"]()) if is_async else namespace["function"]()


@pytest.mark.parametrize(
    "line",
    [
        "lock.acquire()",
        "lock.acquire(wait=5)",
        "(\n    lock\n    .acquire(\n        wait=5,\n    )\n)",
        "lock.try_acquire()",
        "if lock.try_acquire() is None: return",
        "if lock.try_acquire() == None: return",
        "assert lock.try_acquire() is not None",
        "is_mine = lock.try_acquire() is not None",
        "token = lock.acquire().fencing_token",
        "lock.acquire().check()",
        "lock.acquire().extend(ttl=float('40'))",
        "lock.take_over(lock.acquire().hand_over())",
        "for it in [lock]: it.acquire()",
        "[it.acquire() for it in [lock, locks.mutex('b')]]",
        "assert all(it.try_acquire() is not None for it in [lock])",
        "take(lock)",
        "(lambda: take(lock))()",
        "locks.semaphore('a', 2).acquire()",
        "locks.rw_lock('a').read.acquire()",
        "locks.rw_lock('a').write.acquire()",
        "locks.election('a').acquire()",
        "locks.all(['b', 'a']).acquire()",
        "await lock.acquire_async()",
        "if await lock.try_acquire_async() is None: return",
        "token = (await lock.acquire_async()).fencing_token",
        "await (await lock.acquire_async()).extend_async(40)",
        "await lock.take_over_async(lock.acquire().hand_over())",
        "await asyncio.wait_for(lock.acquire_async(), TIMEOUT)",
        "await take_async(lock)",
    ],
)
def test_discarded_hold_lasts_until_its_function_returns(locks, lock, renewed, expires, line):
    with pytest.warns(RuntimeWarning, match="is renewed until function returns"):
        assert call(f"{line}\nreturn renewed()", locks=locks, lock=lock, renewed=renewed) == 1
    expires()


@pytest.mark.parametrize(
    "lines",
    [
        "held = lock.acquire(); del held",
        "for _ in range(2): held = lock.try_acquire()",
        "last = deque(maxlen=1)\nfor _ in range(2): last.append(lock.try_acquire())",
        "holds = []; holds.extend(map(take, [lock])); holds.clear()",
        "holds = [it.acquire() for it in [lock]]; holds = None",
        "checks = [lock.acquire().check]; checks.clear()",
        "(lambda held: None)(lock.acquire())",
        "(lambda: lock.acquire().fencing_token)()",
        "locks.mutex('a', renew=False).acquire()",
        "locks.mutex('a', max_hold=50).acquire()",
        "class Worker: lock.acquire()",
        "exec('lock.acquire()', {'lock': lock})",
        "exec('lock.acquire()', vars(sys.modules['support']), {'lock': lock})",
        "thread = threading.Thread(target=lock.acquire); thread.start(); thread.join()",
        "await asyncio.gather(lock.acquire_async()); await asyncio.sleep(0)",
    ],
)
def test_other_dropped_hold_expires_under_its_function(locks, lock, expires, lines):
    needed = {"deque": deque, "sys": sys, "threading": threading}
    with pytest.warns(RuntimeWarning, match="was dropped"):
        call(f"{lines}\nexpires()", locks=locks, lock=lock, expires=expires, **needed)


def test_traceback_keeps_no_lock(lock, renewed, expires):
    def fails():
        lock.acquire()
        assert renewed()
        lock.release()

    def returns_its_error():
        lock.acquire()
        try:
            raise ValueError
        except ValueError as error:
            return error

    with pytest.raises(AttributeError, match="release") as raised:
        fails()
    expires()
    error = returns_its_error()
    expires()
    assert raised.tb and error.__traceback__


def test_local_variables_are_unchanged(lock, renewed):
    def report(month):
        lock.acquire()
        return renewed(), set(locals())

    assert report(1) == (1, {"month", "lock", "renewed"})


def test_each_call_keeps_its_own_holds(locks, renewed, expires):
    def work(depth):
        locks.semaphore("a", 2).acquire()
        if depth:
            work(depth - 1)
            eventually(lambda: renewed() == 1)
        assert renewed() == 2 - depth

    work(1)
    expires()


def test_loop_keeps_every_hold(locks, lock_world):
    """Enough rounds for the interpreter to specialize the instructions."""
    many = [locks.mutex(str(number)) for number in range(200)]
    for first, second in zip(many[::2], many[1::2], strict=True):
        first.acquire()
        _token = second.acquire().fencing_token
    lock_world.advance(100)
    assert all(it.holders() for it in many)


@pytest.mark.parametrize("end", ["exhausted", "closed", "dropped"])
def test_generator_keeps_its_hold_until_it_ends(lock, renewed, expires, end):
    def rows():
        lock.acquire()
        yield

    generator = rows()
    next(generator)
    assert renewed()
    if end == "exhausted":
        next(generator, None)
    elif end == "closed":
        generator.close()
    else:
        del generator
    expires()


def test_task_keeps_its_hold_from_other_tasks_until_it_is_cancelled(lock, renewed, expires):
    async def work(has_lock):
        await lock.acquire_async()
        has_lock.set()
        await asyncio.Event().wait()

    async def main():
        first, second = asyncio.Event(), asyncio.Event()
        holder = asyncio.create_task(work(first))
        await first.wait()
        waiter = asyncio.create_task(work(second))
        await asyncio.sleep(0)
        token = lock.holders()[0].fencing_token
        assert renewed() and lock.holders()[0].fencing_token == token
        for task in (waiter, holder):
            task.cancel()
            await asyncio.wait([task])
        expires()

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


def test_hold_is_kept_from_tries_limited_waits_and_other_stores(lock, renewed, redis_url):
    lock.acquire()
    assert lock.try_acquire() is None
    with pytest.raises(pyleasehold.Busy):
        lock.acquire(wait=0.1)
    with pyleasehold.connect(f"{redis_url}?prefix=other").mutex("a"):
        assert renewed()


def test_hold_is_kept_from_another_thread(redis_url, name):
    code = f"""
        import threading
        sys.path.append({os.path.dirname(__file__)!r})
        from support import eventually, waiters
        lock = locks.mutex(name)
        def f():
            lock.acquire()
            threading.Thread(target=lock.acquire, daemon=True).start()
            eventually(lambda: waiters({redis_url!r}, name))
            print(sum(bool(it()) for it in pyleasehold._process.holds))
        f()
    """
    assert run(*program(redis_url, name, code)).stdout == "1\n"


@pytest.mark.parametrize(
    "code",
    [
        "lock.acquire(); lock.acquire()",
        "def f():\n    for _ in range(2): lock.acquire()\nf()",
        "def f():\n    lock.acquire()\n    lock(lambda: None)()\nf()",
        "def f():\n    locks.all([name + 'b', name], ttl=1).acquire()\n    lock.acquire()\nf()",
        "def f():\n    for _ in range(3): locks.semaphore(name, 2, ttl=1).acquire()\nf()",
        "async def f():\n    for _ in range(2): await lock.acquire_async()\nasyncio.run(f())",
        (
            "async def f():\n    lock.acquire()\n    await asyncio.sleep(0)\n"
            "async def both():\n    await asyncio.gather(f(), f())\nasyncio.run(both())"
        ),
    ],
)
def test_wait_for_its_own_discarded_hold_ends(redis_url, name, code):
    done = run(*program(redis_url, name, f"import asyncio\nlock = locks.mutex(name, ttl=1)\n{code}"))
    assert done.returncode == 0, done


MODULE_LEVEL = {
    "script": "lock.acquire()",
    "comprehension": "tokens = [it.acquire().fencing_token for it in [lock]]",
    "import": "open('single.py', 'w').write('from __main__ import lock; lock.acquire()'); import single",
    "prompt": "import code; code.InteractiveConsole(globals()).push('token = lock.acquire().fencing_token')",
    "fork": "lock.acquire()\nif not os.fork(): sys.exit()\nos.wait()",
}


@pytest.mark.parametrize("kind", MODULE_LEVEL)
def test_module_level_hold_lasts_until_the_exit(redis_url, server, name, tmp_path, monkeypatch, kind):
    monkeypatch.chdir(tmp_path)
    code = f"lock = locks.mutex(name)\n{MODULE_LEVEL[kind]}\nprint(len(lock.holders()))"
    done = run(*program(redis_url, name, code))
    assert done.stdout == "1\n" and "is renewed until this process exits" in done.stderr, done
    # A hold that is no longer renewed would be left to expire.
    assert not server.exists(name)


def test_exit_releases_the_hold_of_an_unfinished_generator(redis_url, server, name):
    code = """
        import warnings
        warnings.simplefilter("ignore")
        def rows():
            locks.mutex(name).acquire()
            yield
        sys.generator = rows()
        next(sys.generator)
    """
    assert printed(*program(redis_url, name, code)) == []
    assert not server.exists(name)


@pytest.mark.parametrize(("taken", "fate"), [([4], "is renewed until f"), ([3, 4], "is no longer renewed")])
def test_other_monitoring_tools_keep_their_ids(redis_url, name, taken, fate):
    code = f"""
        for tool in {taken}:
            sys.monitoring.use_tool_id(tool, "other")
        def f():
            locks.mutex(name).acquire()
        f()
        print(sys.monitoring.get_local_events(4, f.__code__))
    """
    done = run(*program(redis_url, name, code))
    assert done.stdout == "0\n" and fate in done.stderr, done
