"""Declaring and pausing jobs, and what a call learns of its tick."""

import asyncio
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyleasehold
import pytest
from pyleasehold import AlreadyRan, InvalidArgument, Paused

locks = pyleasehold.connect("memory:")
ROOT = Path(__file__).parents[2]
HOUR = timedelta(hours=1)


def status():
    [job] = locks.jobs().jobs
    return job


def test_declared_job_is_watched_without_a_run(lock_world):
    job = locks.once("report", cron="0 3 * * *", time_zone="UTC")
    assert job.declare() and not asyncio.run(job.declare_async())
    assert (status().state, status().history.runs) == ("ok", [])
    lock_world.advance(4 * HOUR)
    assert (status().state, status().is_trouble) == ("overdue", True)
    with pytest.raises(InvalidArgument, match="slot"):
        locks.once("migrate", per="1day", slot="v8").declare()


def test_call_off_schedule_warns_unless_it_may_be_late(lock_world, caplog):
    def call(**options):
        return locks.once("report", cron="@daily", time_zone="UTC", **options)(lambda: "ran")()

    assert call() == "ran"
    lock_world.advance(HOUR)
    assert (call(may_be_late=True), status().off_schedule) == (None, None)
    lock_world.advance(0)
    assert "off schedule" not in caplog.text
    assert (call(), status().off_schedule) == (None, pytest.approx(lock_world.now.timestamp(), abs=60))
    lock_world.advance(0)
    assert "off schedule" in caplog.text and "@daily (UTC)" in caplog.text


def test_work_gets_its_tick_in_the_zone_of_the_job(lock_world):
    with locks.once("report", cron="0 3 * * *", time_zone="Asia/Tokyo") as held:
        assert held.tick.isoformat() == "2026-01-01T03:00:00+09:00"
    lock_world.advance(1.5 * HOUR)
    tick = locks.once("hourly", per="1h")(lambda: pyleasehold.current().tick)()
    assert tick == datetime(2026, 1, 1, 1, tzinfo=UTC)
    for other in locks.once("migrate", per="1day", slot="v8"), locks.mutex("plain"):
        with other as held:
            assert held.tick is None


def test_job_is_paused_and_resumed(lock_world):
    job = locks.recorded("sync")(lambda: "ran")
    assert job() == "ran"
    assert locks.pause_job("sync", HOUR, reason="repairs") == status().paused_until
    with pytest.raises(Paused, match="repairs"):
        job()
    assert locks.resume_job("sync") and not asyncio.run(locks.resume_job_async("sync"))
    asyncio.run(locks.pause_job_async("sync", 60))
    lock_world.advance(61)
    assert job() == "ran"
    with pytest.raises(InvalidArgument, match="a pause lasts"):
        locks.pause_job("sync", 0)


def test_world_pauses_a_job_under_every_prefix(lock_world, caplog):
    with lock_world.paused("sync"):
        for url in "memory:", "redis://nowhere.invalid?prefix=first-used-now:":
            with pytest.raises(Paused), pyleasehold.connect(url).recorded("sync"):
                pytest.fail("the body ran")
    lock_world.advance(1)
    assert locks.recorded("sync")(lambda: "ran")() == "ran"
    assert "spelling" not in caplog.text


def test_migration_of_the_manual_fails_after_a_failed_run(lock_world):
    page = (ROOT / "docs/reference/python.md").read_text()
    [recipe] = [
        block for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "def migrate" in block
    ]
    names = {"locks": locks}
    exec(recipe.replace("...", "raise OSError"), names)  # noqa: S102 - the manual's own code
    with pytest.raises(OSError):
        names["migrate"]()
    with pytest.raises(AlreadyRan, match="failed"):
        names["migrate"]()
