"""The Python client of bench/compare. bench/README.md describes its arguments and requests."""

import asyncio
import importlib
import json
import random
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import redis
import redis.asyncio
import redis_lock

# Keeps the reply to `release` from competing with the hand-off for a processor.
REPLY_DELAY = 0.002
MAX_WORKERS = 2000

Waits = list[tuple[float, float]]
# When a call was due, was made and was answered, and its outcome.
Report = tuple[float, float, float, str]


class Session:
    """Has one method for each request. A worker is a thread, or a task in the variant `asyncio`."""

    def __init__(self, library: str, ttl: str, url: str) -> None:
        self.library, _, self.variant = library.partition(":")
        self.ttl = int(ttl)
        if self.library == "pyleasehold":
            # It is installed only for the scenario that measures it.
            self.package = importlib.import_module("pyleasehold")
            self.locks = self.package.connect(url)
        if self.variant == "asyncio":
            self.runner = asyncio.Runner()
            self.async_redis = redis.asyncio.Redis.from_url(url, socket_timeout=None)
        self.redis = redis.Redis.from_url(url, max_connections=MAX_WORKERS, socket_timeout=None)
        self.pool = ThreadPoolExecutor(MAX_WORKERS)
        self.held: list[Any] = []
        self.contenders: list[Future[Waits]] = []
        self.stopped = False
        self.work_seconds = 0.0

    def _new(self, name: str, renew: bool = False) -> Any:
        if self.library == "pyleasehold":
            return self.locks.mutex(name, ttl=self.ttl)
        if self.library == "python-redis-lock":
            return redis_lock.Lock(self.redis, name, expire=self.ttl, auto_renewal=renew)
        return (self.async_redis if self.variant == "asyncio" else self.redis).lock(name, timeout=self.ttl)

    def _acquire(self, name: str, renew: bool = False) -> Any:
        lock = self._new(name, renew)
        if not (held := lock.acquire()):
            raise RuntimeError(f"{name} was not acquired")
        return held if self.library == "pyleasehold" else lock

    async def _cycle_async(self, name: str, end: float, times: list[float]) -> None:
        while (began := time.monotonic()) < end:
            async with self._new(name):
                pass
            times.append(time.monotonic() - began)

    async def _cycle_tasks(self, names: list[str], end: float, times: list[float]) -> None:
        await asyncio.gather(*(self._cycle_async(name, end, times) for name in names))

    async def _connect_async(self, count: int) -> None:
        pool = self.async_redis.connection_pool
        for connection in [await pool.get_connection() for _ in range(count)]:
            await pool.release(connection)

    def _connect(self, count: int) -> None:
        """Fills the pool in advance, because connecting is slow."""
        pool = self.redis.connection_pool
        for connection in [pool.get_connection() for _ in range(count)]:
            pool.release(connection)

    def cycle(self, prefix: str, workers: str, span: str) -> dict[str, float]:
        self._connect(int(workers))
        times: list[float] = []
        start: list[float] = []
        # Starting the threads is not timed.
        ready = threading.Barrier(int(workers), lambda: start.append(time.monotonic()))

        def work(name: str) -> None:
            ready.wait()
            ended, end = start[0], start[0] + float(span)
            while ended < end:
                began = time.monotonic()
                if self.variant == "with":
                    with self._new(name):
                        pass
                else:
                    self._acquire(name).release()
                ended = time.monotonic()
                times.append(ended - began)

        names = [f"{prefix}/{worker}" for worker in range(int(workers))]
        if self.variant == "asyncio":
            self.runner.run(self._connect_async(len(names)))
            start.append(time.monotonic())
            self.runner.run(self._cycle_tasks(names, start[0] + float(span), times))
        else:
            list(self.pool.map(work, names))
        seconds, count = time.monotonic() - start[0], len(times)
        times.sort()
        return {
            "cycles": count,
            "seconds": seconds,
            "p50": times[count // 2],
            "p99": times[count * 99 // 100],
        }

    def work(self, seconds: str) -> None:
        self.work_seconds = float(seconds)

    async def _call(self, name: str, limit: float, due: float) -> Report:
        called = time.monotonic()
        try:
            async with self.locks.mutex(name, ttl=self.ttl, wait=limit):
                answered = time.monotonic()
                await asyncio.sleep(self.work_seconds)
        except self.package.LeaseholdError as error:
            return (
                due,
                called,
                time.monotonic(),
                "refused" if isinstance(error, self.package.Busy) else "failed",
            )
        return due, called, answered, "completed"

    async def _arrive(self, name: str, rate: float, span: float, limit: float) -> list[Report]:
        due, calls = time.monotonic(), []
        end = due + span
        while (due := due + random.expovariate(rate)) < end:
            await asyncio.sleep(due - time.monotonic())
            calls.append(asyncio.create_task(self._call(name, limit, due)))
        return await asyncio.gather(*calls)

    def arrive(self, name: str, rate: str, span: str, limit: str) -> list[Report]:
        """An open loop, for our package in the variant `asyncio`."""
        return self.runner.run(self._arrive(name, float(rate), float(span), float(limit)))

    def lock(self, name: str) -> float:
        self.held.append(self._acquire(name))
        return time.monotonic()

    def release(self, delay: str) -> float:
        time.sleep(float(delay))
        called = time.monotonic()
        self.held.pop().release()
        time.sleep(REPLY_DELAY)
        return called

    def contend(self, name: str, workers: str) -> None:
        def work() -> Waits:
            waits = []
            while not self.stopped:
                called = time.monotonic()
                lock = self._acquire(name)
                waits.append((called, time.monotonic()))
                lock.release()
            return waits

        self.stopped = False
        self.contenders = [self.pool.submit(work) for _ in range(int(workers))]

    def stop(self) -> list[Waits]:
        self.stopped = True
        return [contender.result() for contender in self.contenders]

    def keep(self, prefix: str, count: str) -> None:
        self._connect(int(count))
        self.held += [self._acquire(f"{prefix}/{number}", renew=True) for number in range(int(count))]


if __name__ == "__main__":
    session = Session(*sys.argv[1:])
    for line in sys.stdin:
        verb, *words = line.split()
        print(json.dumps(getattr(session, verb)(*words)), flush=True)
