"""The option `grace`. These tests empty their server."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pyleasehold
import pytest


@pytest.fixture
def locks(redis_url):
    return pyleasehold.connect(f"{redis_url}?grace=60m")


def end_grace(server):
    server.set("leasehold:grace", f"3600000 {server.info('replication')['master_replid']}")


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
        locks.once(name, per="1d").skip_if_busy(lambda: "ran"),
        locks.once(name, per="1d", slot="{day}").skip_if_busy(lambda day="monday": "ran"),
    ):
        with pytest.raises(pyleasehold.Unavailable, match="grace period"):
            call()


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
