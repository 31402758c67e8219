"""After a loss, the log says where the work is."""

import asyncio
import contextlib
import json
import logging
import re
import subprocess
import sys
import threading

import pyleasehold
import pytest
from pyleasehold import _native
from pyleasehold.testing import World
from support import TIMEOUT, command, eventually, line, program, run

EVENT = "work had not finished when its lock was lost"
needs_gil = pytest.mark.skipif(
    not sys._is_gil_enabled(), reason="without the GIL, only the `with` is reported"
)


@pytest.fixture
def lose(redis_url):
    """Breaks the first holder of a lock."""

    def lose(name):
        token = json.loads(run(*command(redis_url, "show", "--json", name)).stdout)["holder"]["token"]
        flags = "--expect-token", str(token), "--reason", "it hangs", "--delay", "0s"
        assert run(*command(redis_url, "break", name, *flags)).returncode == 0

    return lose


@pytest.fixture
def places(caplog):
    """Waits for this many reports, and returns the functions in each report so far."""

    def reports():
        return [it for it in caplog.records if getattr(it, "event", None) == EVENT]

    def places(count=1):
        eventually(lambda: len(reports()) >= count)
        _native.flush_logs()
        return [re.findall(r"([\w?]+):\d+", it.at) for it in reports()]

    return places


@contextlib.contextmanager
def hanging(work, *arguments):
    """Runs `work` on a thread, until it calls its first argument. That call returns when this block ends."""
    has_begun, may_end = threading.Lock(), threading.Lock()

    def hang():
        has_begun.release()
        may_end.acquire(timeout=TIMEOUT)

    def main():
        with contextlib.suppress(pyleasehold.LockLost):
            work(hang, *arguments)

    has_begun.acquire(), may_end.acquire()
    thread = threading.Thread(target=main)
    thread.start()
    try:
        assert has_begun.acquire(timeout=TIMEOUT)
        yield
    finally:
        may_end.release()
        thread.join(TIMEOUT)


@needs_gil
def test_thread_is_reported_without_paths_or_arguments(locks, name, lose, places, caplog):
    # The log escapes this name, and a loader has named the module after its file.
    name += "\x1b é"
    bank = {"__name__": "/srv/secret/bank.py"}
    exec(compile("def charge(hang, card):\n    hang()", "/srv/secret/bank.py", "exec"), bank)  # noqa: S102

    @locks.mutex(name, ttl=10)
    def pay(hang, card):
        bank["charge"](hang, card)

    with hanging(pay, "4111-secret"):
        lose(name)
        assert places() == [["pay", "charge", "hang"]]
    [message] = [it for it in caplog.messages if EVENT in it]
    first = pay.__wrapped__.__code__.co_firstlineno + 2
    assert re.fullmatch(
        rf"{EVENT} lock=test-\w+\\u{{1b}} é at={__name__}\.pay:{first} > \?\.charge:2 > {__name__}\.hang:\d+",
        message,
    )


@needs_gil
def test_each_block_of_the_lost_hold_gets_one_line_and_other_holds_none(locks, name, lose, places):
    def broken(hang):
        with locks.rw_lock(name, ttl=10).read as held:
            nested(hang, held)

    def nested(hang, held):
        with held:
            hang()

    def healthy(hang):
        with locks.rw_lock(name, ttl=10).read:
            hang()

    def released(hang):
        with locks.mutex(name + "-early") as held:
            held.release()
            hang()

    with hanging(broken), hanging(healthy), hanging(released):
        lose(name)
        assert places(2) == [["broken", "nested", "hang"], ["nested", "hang"]]
        lose(name)
        assert places(3)[2:] == [["healthy", "hang"]]


@needs_gil
def test_set_is_reported_once_and_a_deep_stack_is_shortened(locks, name, lose, places):
    def descend(hang, depth):
        return descend(hang, depth - 1) if depth else hang()

    def work(hang):
        with locks.all([name + "a", name + "b"], ttl=10):
            descend(hang, 50)

    with hanging(work):
        lose(name + "b")
        assert places() == [["work", *["descend"] * 10, "hang"]]


@pytest.mark.parametrize("way", ["with", "exit stack", "one hold"])
def test_many_readers_are_taken_and_lost_in_linear_time(way):
    """Counts the lines that the package runs on the loop's thread."""
    lock = pyleasehold.connect("memory:").rw_lock("a").read

    async def read(lock, entered):
        async with (
            contextlib.AsyncExitStack() as stack,
            contextlib.nullcontext() if way == "exit stack" else lock,
        ):
            if way == "exit stack":
                await stack.enter_async_context(lock)
            entered.release()
            await asyncio.Future()

    async def take_and_lose(world, readers):
        shared, entered, tasks = way == "one hold" and await lock.acquire_async(), asyncio.Semaphore(0), []
        for _ in range(readers):
            tasks.append(asyncio.create_task(read(shared or lock, entered)))
            await entered.acquire()
        world.lose("a")
        assert {type(it) for it in await asyncio.gather(*tasks, return_exceptions=True)} == {
            pyleasehold.LockLost
        }

    def count_steps(readers):
        steps = 0

        def count(frame, *_):
            nonlocal steps
            if frame.f_globals.get("__name__", "").startswith("pyleasehold."):
                steps += 1
                return count
            return None

        with World() as world:
            sys.settrace(count)
            try:
                asyncio.run(asyncio.wait_for(take_and_lose(world, readers), TIMEOUT))
            finally:
                sys.settrace(None)
        return steps

    count_steps(1)
    assert count_steps(300) < 14 * count_steps(30)


def test_suspended_generator_has_the_line_of_its_with(locks, name, lose, places, caplog):
    def export():
        with locks.mutex(name, ttl=10):
            yield

    next(rows := export())
    lose(name)
    assert places() == [["export"]]
    assert f"at={__name__}.export:{export.__code__.co_firstlineno + 1}\n" in caplog.text
    with pytest.raises(pyleasehold.LockLost):
        next(rows)


async def fetch(on_hang):
    on_hang()
    await asyncio.get_running_loop().create_future()


async def plainly(lock, on_hang):
    async with lock:
        await fetch(on_hang)


async def finishing(lock, on_hang):
    async with lock as held:
        await held.finish_async(fetch(on_hang))


async def with_a_dependency(lock, on_hang):
    async def enter(stack):
        await stack.enter_async_context(lock)

    async with contextlib.AsyncExitStack() as stack:
        await enter(stack)
        await fetch(on_hang)


def lose_task(work, lock, on_hang):
    with pytest.raises(pyleasehold.LockLost):
        asyncio.run(asyncio.wait_for(work(lock, on_hang), TIMEOUT))


@needs_gil
@pytest.mark.parametrize("work", [plainly, finishing, with_a_dependency])
def test_task_is_reported_before_its_cancellation_unwinds_it(locks, name, lose, places, work):
    loser = threading.Thread(target=lose, args=[name])
    lose_task(work, locks.mutex(name, ttl=10), loser.start)
    [place] = places()
    assert place[-2:] == [work.__name__, "fetch"]


@needs_gil
@pytest.mark.parametrize("work", [plainly, finishing])
def test_task_that_blocks_its_loop_is_reported(locks, name, lose, places, work):
    with hanging(lambda hang: asyncio.run(work(locks.mutex(name, ttl=10), hang))):
        lose(name)
        assert places() == [[work.__name__, "fetch", "hang"]]
    assert len(places()) == 1


@pytest.fixture
def fail_to_log(monkeypatch):
    """Raises in a log handler. The test ends only when each such thread has reported its exception."""
    failed, reported = set(), set()
    monkeypatch.setattr(sys, "unraisablehook", lambda _: reported.add(threading.get_native_id()))

    def fail_to_log():
        failed.add(threading.get_native_id())
        raise OSError("the disk is full")

    yield fail_to_log
    eventually(lambda: reported == failed)


@pytest.mark.parametrize("fault", ["blocks", "raises"])
def test_faulty_logger_stops_neither_a_cancellation_nor_a_renewal(
    locks, name, lose, places, fail_to_log, fault
):
    may_go_on = threading.Event()

    def emit(record):
        if fault == "raises":
            fail_to_log()
        assert may_go_on.wait(2 * TIMEOUT)

    handler = logging.Handler()
    handler.emit = emit
    logging.getLogger("pyleasehold").addHandler(handler)
    try:
        with locks.mutex(name + "-healthy", ttl=10) as healthy:
            loser = threading.Thread(target=lose, args=[name])
            lose_task(plainly, locks.mutex(name, ttl=10), loser.start)
            seen = [healthy.remaining]
            eventually(lambda: seen.append(healthy.remaining) or seen[-1] > seen[-2])
    finally:
        logging.getLogger("pyleasehold").removeHandler(handler)
        may_go_on.set()
        _native.flush_logs()
    if fault == "blocks":
        # The loop has read the frames, although the logging thread could not.
        assert places()[0][0] == "plainly"


class UnprintableError(Exception):
    def __repr__(self):
        raise ValueError


async def cancelled_in_the_block(lock, server):
    async with lock:
        asyncio.current_task().cancel()
        await asyncio.sleep(0)


async def cancelled_in_the_release(lock, server):
    async with lock:
        server.client_pause(1000 * TIMEOUT, all=False)
        asyncio.current_task().cancel()
        raise UnprintableError


async def cancelled_before_the_work_fails(lock, server):
    async def work(caller):
        caller.cancel()
        await asyncio.sleep(0)
        raise UnprintableError("\udcff")

    async with lock as held:
        await held.finish_async(work(asyncio.current_task()))


@pytest.mark.parametrize("fault", ["blocks", "raises"])
@pytest.mark.parametrize(
    "work", [cancelled_in_the_block, cancelled_in_the_release, cancelled_before_the_work_fails]
)
def test_warning_of_a_cancellation_neither_delays_nor_replaces_it(
    locks, name, server, monkeypatch, fail_to_log, work, fault
):
    monkeypatch.setattr(pyleasehold._block, "_next_warning", 0)
    has_ended, seen = threading.Event(), []

    def emit(record):
        seen.append(fault == "raises" or has_ended.wait(TIMEOUT))
        if fault == "raises":
            fail_to_log()

    monkeypatch.setattr(logging.getLogger("pyleasehold"), "handle", emit)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(work(locks.mutex(name), server))
    server.client_unpause()
    has_ended.set()
    assert eventually(lambda: seen) == [True]
    eventually(lambda: not locks.mutex(name).holders())
    _native.flush_logs()


def test_failure_of_cancelled_work_is_reported_from_the_last_exit_handler(name):
    code = """
        import asyncio
        async def work(caller):
            caller.cancel()
            await asyncio.sleep(0)
            raise ValueError("the commit failed")
        async def request():
            async with locks.mutex(name) as held:
                await held.finish_async(work(asyncio.current_task()))
        async def main():
            await asyncio.gather(request(), return_exceptions=True)
        asyncio.run(locks.mutex(name).holders_async())
    """
    before = "import atexit; atexit.register(lambda: asyncio.run(main()))"
    assert "ValueError: the commit failed" in run(*program("memory:", name, code, before)).stderr


def test_log_handler_that_raises_does_not_fail_a_skipped_call(locks, name, monkeypatch, caplog, capfd):
    caplog.set_level(logging.INFO, "pyleasehold")
    job = locks.once(name, per="1day", slot="first")(lambda: "ran")
    assert job() == "ran"
    monkeypatch.setattr(logging.getLogger("pyleasehold"), "handle", lambda _: 1 / 0)
    assert job() is None and "skipped" in capfd.readouterr().err


def test_failure_to_read_the_frames_does_not_prevent_the_cancellation(locks, name, lose, monkeypatch):
    monkeypatch.setattr("pyleasehold._unfinished._describe", lambda *_: 1 / 0)
    lose_task(plainly, locks.mutex(name, ttl=10), threading.Thread(target=lose, args=[name]).start)


def test_gevent_has_the_line_of_the_with(redis_url, name, lose, start):
    code = """
        import gevent
        def work():
            with locks.mutex(name, ttl=10):
                print(sys._getframe().f_lineno - 1)
                gevent.sleep(600)
        gevent.spawn(work).join()
    """
    before = "from gevent import monkey; monkey.patch_all()"
    process = start(*program(redis_url, name, code, before), stderr=subprocess.STDOUT)
    number = line(process)
    lose(name)
    assert eventually(lambda: EVENT in (text := line(process)) and text).endswith(
        f"at=__main__.work:{number}"
    )


def test_module_is_not_loaded_before_a_loss():
    code = "import sys, pyleasehold; sys.exit('pyleasehold._unfinished' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=TIMEOUT).returncode == 0
