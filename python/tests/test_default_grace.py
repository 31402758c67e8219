"""The default grace period. Each test has a Redis of its own that has just started."""

import asyncio
import logging
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pyleasehold
import pytest
import redis
from support import TIMEOUT, eventually, line, run
from test_examples import scheduled


class Server:
    def __init__(self, start, folder):
        socket = str(folder / "redis")
        command = ["redis-server", "--port", "0", "--unixsocket", socket, "--save", ""]
        self.launch = lambda: start(*command, cwd=folder, stdout=subprocess.DEVNULL)
        self.url, self.client = f"redis+unix://{socket}", redis.Redis(unix_socket_path=socket)
        self.process = self.launch()
        eventually(self.answers)

    def answers(self):
        with suppress(redis.ConnectionError):
            return self.client.ping()
        return False

    def restart(self):
        self.process.kill()
        self.process.wait()
        self.process = self.launch()
        eventually(self.answers)


@pytest.fixture
def fresh(start, tmp_path_factory):
    # The path of a socket must be short.
    server = Server(start, tmp_path_factory.mktemp("r"))
    with server.client:
        yield server


def output_of(page, url, then=""):
    """The lines that a page's examples print. They may log only the grace period."""
    code = scheduled(page).replace('"sqlite:"', repr(url)) + then
    done = run(sys.executable, "-c", code)
    assert done.returncode == 0, done
    assert len(done.stderr.splitlines()) <= 1 and (not done.stderr or "grace period" in done.stderr), done
    return done.stdout.splitlines()


def test_guide_prints_its_usual_lines(fresh):
    first, *rest = output_of("guides/python.md", fresh.url)
    assert first.startswith("working with token ") and rest == ["paying order 7", "sending invoices"]


def test_readme_gets_its_lock(fresh):
    assert output_of("../README.md", fresh.url, "print('done')") == ["done"]


async def enter(mutex):
    async with mutex:
        return True


FIRST_CALLS = {
    "try": lambda locks: locks.mutex("x").try_acquire().release() or True,
    "short wait": lambda locks: locks.mutex("x", wait=0.9)(lambda: True)(),
    "skip_if_busy": lambda locks: locks.mutex("x").skip_if_busy(lambda: True)(),
    "asyncio": lambda locks: asyncio.run(enter(locks.mutex("x", wait=0))),
    "asyncio, short wait": lambda locks: asyncio.run(enter(locks.semaphore("x", 2, wait=0.9))),
}


@pytest.mark.parametrize("call", FIRST_CALLS)
def test_first_call_waits_for_the_period_and_logs_it_once(fresh, call, caplog):
    began = time.monotonic()
    with pyleasehold.connect(fresh.url) as locks:
        assert FIRST_CALLS[call](locks)
    assert time.monotonic() - began > 0.99
    [warning] = eventually(lambda: [it for it in caplog.records if it.levelno >= logging.WARNING])
    assert "grace period" in warning.getMessage() and "grace=off" in warning.getMessage()


def test_holders_outlast_a_restart(fresh):
    async def hold(locks):
        with locks.mutex("sync") as first:
            async with locks.mutex("async") as second:
                fresh.restart()
                eventually(lambda: fresh.client.exists("sync", "async") == 2)
                with pyleasehold.connect(fresh.url) as rival:
                    for name, held in ("sync", first), ("async", second):
                        assert rival.mutex(name).try_acquire() is None
                        assert [it.fencing_token for it in rival.mutex(name).holders()] == [
                            held.fencing_token
                        ]

    with pyleasehold.connect(fresh.url) as locks:
        asyncio.run(hold(locks))


def await_flush_listeners(server, count):
    eventually(lambda: server.client.pubsub_numsub("leasehold:held:0")[0][1] == count)


def test_holders_outlast_a_flush(fresh):
    with pyleasehold.connect(fresh.url) as locks, pyleasehold.connect(fresh.url) as rival:
        for lock in locks.mutex("x"), locks.semaphore("x", 2):
            with lock as held:
                await_flush_listeners(fresh, 1)
                fresh.client.flushdb()
                # The holder's renewal begins the period and reclaims in one request, which no delay can split.
                eventually(lambda: fresh.client.exists("x"))
                assert rival.mutex("x").try_acquire() is None
                assert [it.fencing_token for it in rival.mutex("x").holders()] == [held.fencing_token]
            await_flush_listeners(fresh, 0)


def test_call_waits_after_a_flush_only_if_a_holder_listens(fresh, caplog):
    def warnings():
        return [it.getMessage() for it in caplog.records if "has been flushed" in it.getMessage()]

    with pyleasehold.connect(fresh.url) as locks:
        locks.mutex("x").acquire().release()
        await_flush_listeners(fresh, 0)
        fresh.client.flushdb()
        assert FIRST_CALLS["try"](locks) and not fresh.client.exists("leasehold:flushed")

    with pyleasehold.connect(fresh.url) as locks, fresh.client.pubsub() as holder:
        holder.subscribe("leasehold:held:0")
        await_flush_listeners(fresh, 1)
        fresh.client.flushdb()
        began = time.monotonic()
        assert FIRST_CALLS["asyncio"](locks) and time.monotonic() - began > 0.49
    assert len(eventually(warnings)) == 1


def begin_period(server, locks, seconds):
    """Lets an active client reconnect in a period of this length."""
    locks.mutex("x").acquire().release()
    incarnation = server.client.get("leasehold:restart").split()[0].decode()
    record = f"{incarnation} restarted {time.time() * 1000:.0f} {seconds * 1000}"
    server.client.set("leasehold:restart", record)
    server.client.client_kill_filter(_type="normal")

    def has_reconnected():
        # A request on the closed connection has an unknown outcome.
        with suppress(pyleasehold.Unavailable, pyleasehold.OutcomeUnknown):
            return locks.mutex("x").holders() == []

    eventually(has_reconnected)


def test_active_client_waits_beyond_its_limits(fresh):
    with pyleasehold.connect(fresh.url) as locks, ThreadPoolExecutor(2) as pool:
        began = time.monotonic()
        begin_period(fresh, locks, 3)
        calls = (
            locks.mutex("a").skip_if_busy(lambda: True),
            lambda: asyncio.run(enter(locks.mutex("b", wait=0))),
        )
        for result, ended in pool.map(lambda call: (call(), time.monotonic()), calls, timeout=TIMEOUT):
            assert result and ended - began > 2.99


def test_second_try_is_turned_away_and_the_first_can_be_cancelled(fresh):
    async def main(mutex):
        for _ in range(2):
            tries = [asyncio.create_task(enter(mutex)) for _ in range(2)]
            [refused], [waiting] = await asyncio.wait(tries, timeout=TIMEOUT, return_when="FIRST_COMPLETED")
            with pytest.raises(pyleasehold.Busy, match="earlier calls of this process"):
                refused.result()
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting

    with pyleasehold.connect(fresh.url) as locks:
        begin_period(fresh, locks, 3600)
        asyncio.run(main(locks.mutex("x", wait=0)))


@pytest.mark.parametrize("call", ["mutex('x').try_acquire()", "all(['x', 'y'], wait=0.9).acquire()"])
def test_ctrl_c_ends_a_call_that_waits_for_the_period(fresh, start, call):
    with pyleasehold.connect(fresh.url) as locks:
        begin_period(fresh, locks, 3600)
    code = f"import pyleasehold; held = pyleasehold.connect({fresh.url!r}).{call}"
    process = start(sys.executable, "-c", code, stderr=subprocess.STDOUT)
    assert "grace period" in line(process)
    process.send_signal(signal.SIGINT)
    assert process.wait(TIMEOUT) == -signal.SIGINT
