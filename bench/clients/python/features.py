"""The Python client of the scenario `features`."""

import asyncio
import json
import statistics
import sys
import time
import uuid
from typing import Any

import pyleasehold


def lock(locks: pyleasehold.Locks, feature: str, size: int) -> Any:
    match feature:
        case "mutex":
            return locks.mutex("mutex")
        case "semaphore":
            return locks.semaphore("semaphore", size + 1)
        case "read":
            return locks.rw_lock("read").read
        case "set":
            return locks.all(f"set/{number}" for number in range(size))
        case "election":
            return locks.election("election")
        case "job":
            return locks.once("job/0", per="1h", slot=uuid.uuid4().hex)
    raise ValueError(feature)


async def use(locks: pyleasehold.Locks, feature: str, size: int) -> None:
    if feature == "jobs":
        assert len((await locks.jobs_async()).jobs) == size
    else:
        async with lock(locks, feature, size):
            pass


def use_blocking(locks: pyleasehold.Locks, feature: str, size: int) -> None:
    if feature == "jobs":
        assert len(locks.jobs().jobs) == size
    else:
        with lock(locks, feature, size):
            pass


async def times(locks: pyleasehold.Locks, feature: str, size: int, end: float) -> list[float]:
    taken: list[float] = []
    while (began := time.monotonic()) < end or not taken:
        await use(locks, feature, size)
        taken.append(time.monotonic() - began)
    return taken


def blocking_times(locks: pyleasehold.Locks, feature: str, size: int, end: float) -> list[float]:
    taken: list[float] = []
    while (began := time.monotonic()) < end or not taken:
        use_blocking(locks, feature, size)
        taken.append(time.monotonic() - began)
    return taken


if __name__ == "__main__":
    with pyleasehold.connect(sys.argv[3]) as locks, asyncio.Runner() as runner:
        for line in sys.stdin:
            _, interface, feature, size, span = line.split()
            request = (locks, feature, int(size), time.monotonic() + float(span))
            taken = runner.run(times(*request)) if interface == "asyncio" else blocking_times(*request)
            print(json.dumps({"p50": statistics.median(taken)}), flush=True)
