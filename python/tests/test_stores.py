"""Each store, through the blocking and the async path."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

import pyleasehold
import pytest
from support import TIMEOUT

STORES = os.environ["LEASEHOLD_TEST_STORES"].split()


@pytest.mark.parametrize("url", STORES, ids=lambda url: url.partition(":")[0])
def test_every_kind_of_lock(url, name):
    locks = pyleasehold.connect(url)
    mutex, tokens = locks.mutex(name), []

    async def take_turn():
        async with mutex as held:
            assert await mutex.try_acquire_async() is None
            tokens.append(held.fencing_token)

    async def main():
        await asyncio.gather(take_turn(), take_turn())

    asyncio.run(main())
    assert tokens[0] < tokens[1]
    permits, prices = locks.semaphore(f"{name}-permits", 2), locks.rw_lock(f"{name}-prices")
    with permits, permits, prices.read, prices.read, locks.election(f"{name}-leader"):
        assert permits.try_acquire() is None and prices.write.try_acquire() is None
        assert locks.election(f"{name}-leader").leader().pid == os.getpid()
    job = locks.once(f"{name}-job", per="1h", slot="v8")(lambda: "ran")
    assert (job(), job()) == ("ran", None)
    with locks.all([name, f"{name}-other"]) as both:
        assert both.extend(100) > 30 and mutex.try_acquire() is None
    for lock in (mutex, permits, prices.read):
        held = lock.acquire()
        for _ in range(2):
            token, handle = held.fencing_token, held.hand_over(120)
            held = lock.take_over(handle)
            with pytest.raises(pyleasehold.LockLost):
                lock.take_over(handle)
            assert held.extend(100) > 30 and held.fencing_token >= token
            assert [it.fencing_token for it in lock.holders()] == [held.fencing_token]
        held.release()
        with locks.mutex(lock.name, wait=0) as later:
            assert later.fencing_token > held.fencing_token
    locks.close()


@pytest.mark.long
def test_lock_whose_work_was_cut_off_expires_while_its_process_renews_another_lock(name):
    async def cut_off(lock):
        async def work():
            for task in asyncio.all_tasks():
                task.cancel()
            await asyncio.Future()

        async with lock as held:
            await held.finish_async(work())

    def expires(url):
        with pyleasehold.connect(url) as locks, locks.mutex(f"{name}-other", ttl=10):
            both = locks.all([name, f"{name}-second"], ttl=10)
            with pytest.raises(asyncio.CancelledError):
                asyncio.run(cut_off(both))
            assert both.try_acquire() is None, url
            both.acquire(wait=TIMEOUT).release()

    with ThreadPoolExecutor(len(STORES)) as pool:
        list(pool.map(expires, STORES))


@pytest.mark.long
def test_leader_that_stops_extending_is_replaced_while_its_process_renews_another_lock(name):
    def replace_leader(url):
        # The TTL is Consul's shortest. Locks with equal TTLs can share a lease on etcd and Consul.
        with pyleasehold.connect(url) as locks, locks.mutex(f"{name}-other", ttl=10):
            stuck = locks.election(name, ttl=10, renew=False).acquire()
            with locks.election(name).acquire(wait=TIMEOUT) as successor:
                assert stuck.status == "lost" and successor.fencing_token > stuck.fencing_token, url

    with ThreadPoolExecutor(len(STORES)) as pool:
        list(pool.map(replace_leader, STORES))
