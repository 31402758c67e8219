"""The grace period: what it costs a free lock, and how many locks one process reclaims in it."""

import time
from collections.abc import Callable
from functools import partial

from . import measure
from .clients import Client
from .results import Metrics
from .run import Run
from .servers import Postgres, Redis

# The longest default grace period, and a little more.
LIMIT_SECONDS = 8


def free(run: Run) -> None:
    """The warm-up waits for the grace period of the new servers."""
    [redis], database, ttl = run.redis(), run.stack.enter_context(Postgres()), 10
    for store, url in (("Redis", f"{redis.url}?prefix="), ("PostgreSQL", f"{database.url}?lock_schema=")):
        urls = {name: f"{url}a{number}" for number, name in enumerate(run.names)}
        urls |= {"leasehold, off": f"{url}b&grace=off", f"leasehold, {ttl}s": f"{url}c&grace={ttl}s"}
        clients = {
            name: [run.stack.enter_context(Client(name.partition(",")[0], [urls[name]], ttl))]
            for name in urls
        }
        for count in (1, 64):
            cycles = {name: partial(measure.free, group, count) for name, group in clients.items()}
            run.interleave(f"{store}, {count}", cycles)


def reclaimed(client: Client, locks: int, fault: Callable[[], None], stored: Callable[[], int]) -> Metrics:
    client.ask("keep", "held", locks)
    fault()
    began = time.monotonic()
    while stored() < locks and time.monotonic() < began + LIMIT_SECONDS:
        time.sleep(0.05)
    took = time.monotonic() - began
    return {"s until all are back": took, "not back": locks - stored(), "lost": locks - client.ask("kept")}


def on_redis(run: Run, locks: int) -> Metrics:
    def stored() -> int:
        # Only every hundredth lock, because a count of all would hold up the server. `kept` finds any other loss.
        return int(redis.call("EXISTS", *(f"held/{number}" for number in range(99, locks, 100)))) * 100

    with Redis(run.folder) as redis, Client("leasehold", run.urls("leasehold", [redis])) as client:
        return reclaimed(client, locks, redis.restart, stored)


def on_postgres(run: Run, locks: int) -> Metrics:
    def stored() -> int:
        return int(database.sql("SELECT count(*) FROM leasehold.holder"))

    with Postgres() as database, Client("leasehold", run.urls("leasehold", [database])) as client:
        measure.free([client], 1, 0.01)
        database.back_up()
        return reclaimed(client, locks, database.promote_backup, stored)


def reclaim(run: Run) -> None:
    for _ in range(run.rounds):
        for locks in (1000, 100_000):
            run.record(f"Redis, {locks:,}", "leasehold", on_redis(run, locks))
        for locks in (1000, 10_000):
            run.record(f"PostgreSQL, {locks:,}", "leasehold", on_postgres(run, locks))
