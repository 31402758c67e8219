"""The option `grace`. These tests empty their server."""

import asyncio
import pickle
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyleasehold
import pytest
from support import run


@pytest.fixture
def locks(redis_url):
    return pyleasehold.connect(f"{redis_url}?grace=60m")


def end_grace(server, seconds=3600):
    server.set("leasehold:grace", f"{seconds * 1000} {server.info('replication')['master_replid']}")


def test_grace_is_never_busy_and_skips_nothing(locks, server, name):
    server.flushall()
    mutex = locks.mutex(name)
    for call in (
        mutex.try_acquire,
        lambda: asyncio.run(mutex.try_acquire_async()),
        locks.mutex(name, wait=0).acquire,
        locks.mutex(name, wait=2).acquire,
        locks.all([name, "other"]).try_acquire,
        locks.semaphore(name, 2).try_acquire,
        mutex.skip_if_busy(lambda: "ran"),
    ):
        with pytest.raises(pyleasehold.Unavailable, match="grace period"):
            call()


def test_exception_tells_a_grace_from_an_outage(locks, server, name, tmp_path):
    server.flushall()
    with pytest.raises(pyleasehold.Unavailable) as refused:
        locks.mutex(name).try_acquire()
    assert 3000 < refused.value.grace_left < 3700
    assert pickle.loads(pickle.dumps(refused.value)).grace_left == refused.value.grace_left
    with pytest.raises(pyleasehold.Unavailable) as down:
        pyleasehold.connect(f"redis+unix://{tmp_path}/none").mutex(name).try_acquire()
    assert down.value.grace_left is None


def test_holder_reclaims_its_lock_and_a_waiter_follows(locks, server, name):
    end_grace(server)
    mutex = locks.mutex(name, wait=60)
    with ThreadPoolExecutor() as pool:
        with mutex as held:
            server.flushall()
            waiter = pool.submit(mutex(lambda: pyleasehold.current().fencing_token))
            held.extend(60)
            assert [holder.fencing_token for holder in mutex.holders()] == [held.fencing_token]
            with pytest.raises(pyleasehold.InvalidArgument, match="grace="):
                held.extend(3601)
        end_grace(server)
        assert waiter.result() > held.fencing_token


def test_scheduled_jobs_wait_out_a_grace(redis_url, server, name):
    server.flushall()
    locks = pyleasehold.connect(f"{redis_url}?grace=5s")
    jobs = [
        locks.once(f"{name}-a", per="1d").skip_if_busy(lambda: "ran"),
        locks.once(f"{name}-b", per="1d", slot="{day}").skip_if_busy(lambda day="monday": "ran"),
        locks.once(f"{name}-c", per="1d", wait=2)(lambda: "ran"),
        locks.recorded(f"{name}-d").skip_if_busy(lambda: "ran"),
    ]
    with ThreadPoolExecutor(len(jobs)) as pool:
        assert list(pool.map(lambda job: job(), jobs)) == ["ran"] * len(jobs)


def test_default_ttl_fits_the_grace_but_a_hand_over_is_never_shortened(redis_url, server, name):
    end_grace(server, 20)
    locks = pyleasehold.connect(f"{redis_url}?grace=20s")
    with locks.mutex(name) as held:
        for ttl in None, 5, 600:
            with pytest.raises(pyleasehold.InvalidArgument, match="beyond_grace"):
                held.hand_over(ttl)
        assert 0 < server.pttl(name) <= 20_000
    handle = locks.mutex(name, beyond_grace=True).acquire().hand_over(600)
    assert server.ttl(name) > 500
    locks.mutex(name).take_over(handle).release()


def test_examples_of_the_manual_run(redis_url, server):
    end_grace(server, 30)
    page = (Path(__file__).parents[2] / "docs/reference/python.md").read_text()
    code = "\n".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL))
    done = run(sys.executable, "-c", code.replace('"sqlite:"', repr(f"{redis_url}?grace=30s")))
    assert (done.returncode, done.stderr) == (0, "")
