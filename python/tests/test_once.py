"""Jobs that run once. The days start twelve hours from now, so that no test meets the end of one."""

import asyncio
import datetime
import functools
import json
import pickle
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pyleasehold
import pytest
from pyleasehold import AlreadyRan, LockLost
from support import TIMEOUT, command, eventually, line, printed, program, run

START = time.strftime("%H:%M", time.gmtime(time.time() + 12 * 3600))
DAILY = {"per": "1day", "time_zone": "UTC", "period_start": START}
FLAGS = ("run", "--once-per", "1day", "--time-zone", "UTC", "--period-start", START)


def test_one_of_many_callers_runs_the_job(locks, name):
    once = locks.once(name, **DAILY)
    job = once(lambda _: pyleasehold.current().name)
    with ThreadPoolExecutor(8) as pool:
        assert [result for result in pool.map(job, range(8)) if result] == [name]
    with pytest.raises(AlreadyRan, match="already ran") as raised, once:
        pytest.fail("the body ran")
    past = pickle.loads(pickle.dumps(raised.value))
    assert (past.host, past.code) == (socket.gethostname(), 0) and abs(past.started - time.time()) < TIMEOUT
    assert once.clear() == 1 and job(0) == name


def test_job_runs_again_in_the_next_period(locks, name):
    job = locks.once(name, per=1)(lambda: True)
    assert job() and eventually(job)


def test_slot_is_a_template_for_coroutines_too(locks, name):
    @locks.once(name, per="30days", slot="v{version}")
    async def migrate(version):
        return version

    async def main():
        results = [await migrate(version) for version in (7, 8, 7)]
        assert await locks.once(name, per="30days", slot="v7").clear_async() == 1
        return [*results, await migrate(7), await migrate(8)]

    assert asyncio.run(main()) == [7, 8, None, 7, None]


def test_failure_counts_unless_it_is_retried(locks, name):
    with pytest.raises(ZeroDivisionError):
        locks.once(name, **DAILY)(lambda: 1 / 0)()
    with pytest.raises(AlreadyRan, match="and failed"):
        locks.once(name, **DAILY)(lambda: "ran")()
    retrying = locks.once(name, **DAILY, retry_failed=True)(lambda: "ran")
    assert (retrying(), retrying()) == ("ran", None)


def test_interrupted_lost_and_killed_runs_are_repeated(locks, server, redis_url, name, start):
    once = locks.once(name, **DAILY, wait=TIMEOUT)
    with pytest.raises(KeyboardInterrupt), once:
        raise KeyboardInterrupt
    with pytest.raises(LockLost), once:
        server.delete(name)
    killed = start(
        *program(redis_url, name, f"with locks.once(name, ttl=3, **{DAILY}): print('began'); input()")
    )
    assert line(killed) == "began"
    assert locks.once(name, **DAILY).skip_if_busy(lambda: "ran")() is None
    killed.kill()
    assert once(lambda: "ran")() == "ran"


@pytest.mark.parametrize(("argument", "code"), [(None, 0), (0, 0), (3, 3), ("failed", 1)])
def test_exit_is_recorded_by_its_code(locks, name, argument, code):
    once = locks.once(name, **DAILY)
    with pytest.raises(SystemExit), once:
        sys.exit(argument)
    with pytest.raises(AlreadyRan) as raised, once:
        pass
    assert raised.value.code == code


def test_job_that_did_not_finish_uses_up_no_period(locks, name):
    once = locks.once(name, **DAILY)
    earlier = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    with pytest.raises(SystemExit), once:
        signal.raise_signal(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, earlier)
    with pytest.raises(TypeError):
        once(lambda: asyncio.sleep(0))()
    with once as held, pytest.raises(RuntimeError, match="when the job ends"):
        held.release()


def test_lock_lost_before_the_job_uses_up_no_period(name):
    # A server would have only a few milliseconds to answer for so short a lease.
    locks = pyleasehold.connect("memory:")
    with pytest.raises(LockLost), locks.once(name, **DAILY, max_hold=1e-6):
        pytest.fail("the body ran")
    assert locks.once(name, **DAILY)(lambda: "ran")() == "ran"


def test_finished_job_is_recorded_although_its_task_is_cancelled(locks, name):
    @locks.once(name, **DAILY)
    async def job():
        asyncio.current_task().cancel()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(job())
    with pytest.raises(AlreadyRan), locks.once(name, **DAILY):
        pass


def test_records_are_shared_with_the_command(locks, redis_url, name):
    with pytest.raises(KeyError), locks.once(name, **DAILY | {"time_zone": ZoneInfo("UTC")}):
        raise KeyError
    skipped = run(*command(redis_url, *FLAGS, name, "--", "echo", "ran"))
    assert (skipped.returncode, skipped.stdout) == (1, "") and "already ran" in skipped.stderr
    assert printed(*command(redis_url, *FLAGS, "--retry-failed", name, "--", "echo", "ran")) == ["ran"]
    assert locks.once(name, **DAILY, retry_failed=True)(lambda: "ran")() is None


def test_skip_after_a_failure_raises_or_warns(locks, name, caplog):
    with pytest.raises(KeyError), locks.once(name, **DAILY):
        raise KeyError
    assert locks.once(name, **DAILY, raise_failed=False)(lambda: "ran")() is None
    assert any(it.levelname == "WARNING" and "and failed" in it.getMessage() for it in caplog.records)
    raising = locks.once(name, **DAILY)(lambda: "ran")
    with pytest.raises(AlreadyRan, match="and failed; retry_failed=True"):
        raising()
    assert locks.once(name, **DAILY, retry_failed=True)(lambda: "ran")() == "ran" and raising() is None


def test_job_that_reaches_max_hold_is_not_repeated_beside_itself(locks, name):
    with pytest.raises(LockLost), locks.once(name, **DAILY, max_hold=1):
        assert locks.once(name, **DAILY, wait=TIMEOUT, raise_failed=False)(lambda: "ran")() is None
    assert [(run.state, run.code) for run in locks.history(name).runs] == [("failed", 122)]


def resetting(number, _):
    signal.signal(number, signal.SIG_IGN)
    sys.exit(0)


@pytest.mark.parametrize("handler", [resetting, functools.partial(lambda *_: sys.exit(0), "app")])
def test_exit_from_any_signal_handler_is_an_interruption(locks, name, handler):
    earlier = signal.signal(signal.SIGUSR1, handler)
    with pytest.raises(SystemExit), locks.once(name, **DAILY):
        signal.raise_signal(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, earlier)
    assert locks.once(name, **DAILY)(lambda: "ran")() == "ran"
    assert [run.state for run in locks.history(name).runs] == ["succeeded", "interrupted"]


def test_only_the_running_slot_is_skipped(locks, redis_url, name):
    handle = locks.once(name, per="1day", slot="{event}").skip_if_busy(lambda event: event)
    with ThreadPoolExecutor(1) as pool:
        with locks.once(name, per="1day", slot="a"):
            assert pool.submit(handle, "a").result(TIMEOUT) is None
            other, show = pool.submit(handle, "b"), command(redis_url, "show", "--json", name)
            eventually(lambda: other.done() or '"waiters":1' in run(*show).stdout)
        assert other.result(TIMEOUT) == "b"


def test_wait_covers_an_outage():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        locks, began = pyleasehold.connect(f"redis://127.0.0.1:{closed.getsockname()[1]}"), time.monotonic()
        with pytest.raises(pyleasehold.LeaseholdError), locks.once("x", **DAILY, wait=1):
            pytest.fail("the body ran")
    assert time.monotonic() - began > 0.9


@pytest.mark.parametrize("kind", ["once", "recorded"])
def test_job_with_a_wait_runs_once_its_store_has_started(start, tmp_path_factory, caplog, kind):
    # The path of a socket must be short.
    path = tmp_path_factory.mktemp("r") / "redis"
    with pyleasehold.connect(f"redis+unix://{path}?grace=off") as locks, ThreadPoolExecutor() as pool:
        job = functools.partial(locks.once, **DAILY) if kind == "once" else locks.recorded
        for wait in None, 0:
            with pytest.raises(pyleasehold.Unavailable), job("hurried", wait=wait):
                pytest.fail("the body ran")
        patient = pool.submit(job("patient", wait=TIMEOUT * 2)(lambda: "ran"))
        eventually(lambda: patient.done() or "trying again" in caplog.text)
        start("redis-server", "--port", "0", "--unixsocket", path, "--save", "", cwd=path.parent)
        assert patient.result(TIMEOUT) == "ran"


def test_zones_periods_and_windows_are_checked(locks, name):
    # pytz has the name in `zone`.
    for zone, shown in [(datetime.UTC, "UTC"), (SimpleNamespace(zone="Etc/GMT"), "Etc/GMT")]:
        once = locks.once(name, **DAILY | {"time_zone": zone})
        once(lambda: None)()
        with pytest.raises(AlreadyRan, match=shown), once:
            pass
    with pytest.raises(pyleasehold.InvalidArgument, match="'15min', '1day' or '1month'"):
        locks.once(name, per="5M")
    with pytest.raises(pyleasehold.InvalidArgument, match="a quarter"):
        locks.once(name, per=60, tick_window=16)


def test_recorded_job_has_a_history(locks, name):
    with pytest.raises(ZeroDivisionError):
        locks.recorded(name)(lambda: 1 / 0)()
    with locks.recorded(name) as held:
        assert [run.state for run in locks.history(name).runs] == ["running", "failed"]
        assert not locks.history(name).succeeded_within(3600)
    history = asyncio.run(locks.history_async(name))
    assert history.succeeded_within(3600) and history.last_success.fencing_token == held.fencing_token


def test_reports_are_read_only_objects_and_no_containers(locks: pyleasehold.Locks, name: str) -> None:
    with locks.recorded(name):
        [holder] = locks.mutex(name).holders()
    history = locks.history(name)
    history.runs.clear()
    assert len({*history.runs, *locks.history(name).runs}) == 2
    for report in (holder, history, history.last_success):
        assert json.loads(json.dumps(report, default=str)) == str(report)
        with pytest.raises(TypeError):
            iter(report)
    with pytest.raises(AttributeError):
        holder.pid = 1


def test_history_and_holders_can_be_pickled_and_turned_into_json(locks, name):
    with locks.recorded(name, label="nightly") as held:
        reports = locks.mutex(name).holders()
    reports.append(locks.history(name))
    holder, history = pickle.loads(pickle.dumps(reports))
    assert holder.label == "nightly" and history.succeeded_within(3600)
    holder, history = json.loads(json.dumps([holder.to_dict(), history.to_dict()]))
    assert holder["fencing_token"] == history["runs"][0]["fencing_token"] == held.fencing_token


def test_cron_job_is_listed_and_honours_a_pause(locks, redis_url, name):
    expression = f"0 {int(START[:2])} * * *"
    once = locks.once(name, cron=expression, time_zone="UTC", retry_failed=True, overdue_after=600)

    def status():
        return next(job for job in locks.jobs().jobs if job.name == name)

    with pytest.raises(KeyError), once:
        raise KeyError
    job = pickle.loads(pickle.dumps(status()))
    assert (job.state, job.failures, job.schedule) == ("failed", 1, f"{expression} (UTC)")
    assert job.overdue_at == job.next_tick + 600
    # This server has no persistence, of which the command warns.
    printed(*command(redis_url, "jobs", "pause", "-q", name, "--for", "1h", "--reason", "repairs"))
    assert (status().state, status().pause_reason, once(lambda: "ran")()) == ("paused", "repairs", None)
    with pytest.raises(AlreadyRan, match="repairs") as raised, once:
        pytest.fail("the body ran")
    assert raised.value.paused
    for other in locks.once(name, per="daily", slot="v8"), locks.recorded(name, overdue_after=60):
        with pytest.raises(pyleasehold.Paused):
            other(lambda: "ran")()
    printed(*command(redis_url, "jobs", "resume", name))
    assert (once(lambda: "ran")(), status().state) == ("ran", "ok")
    assert name in json.dumps(asyncio.run(locks.jobs_async(scan=True)).to_dict())


def test_once_takes_one_valid_schedule(locks, name):
    for schedule in {}, {"per": "1day", "cron": "@daily"}:
        with pytest.raises(TypeError, match="either cron or per"):
            locks.once(name, **schedule)
    with pytest.raises(pyleasehold.InvalidArgument, match="the hour"):
        locks.once(name, cron="0 24 * * *")
