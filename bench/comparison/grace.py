"""What the grace period and the check for a cut-off master cost, and how many locks one process reclaims."""

import time
from collections.abc import Callable
from functools import partial

from . import measure
from .clients import Client
from .install import command_of
from .results import Metrics
from .run import Run
from .servers import Delay, Postgres, Redis, cluster, sentinels

# The longest default grace period, and a little more.
LIMIT_SECONDS = 8
# Seconds that make a further round trip stand out.
DELAY = 0.02


def free_locks(client: Client, workers: int, masters: list[Redis], seconds: float) -> Metrics:
    metrics = measure.free([client], workers, seconds)
    if masters and workers == 1:
        client.ask("cycle", "counted", 1, LIMIT_SECONDS, 1)
        before = sum(master.commands() for master in masters)
        cycles = client.ask("cycle", "counted", 1, LIMIT_SECONDS, 1000)["cycles"]
        metrics["commands for each lock"] = (sum(master.commands() for master in masters) - before) / cycles
    return metrics


def free(run: Run) -> None:
    """The warm-up waits for the grace period of the new servers."""
    [redis], database, ttl = run.redis(), run.stack.enter_context(Postgres()), 10
    stores: dict[str, tuple[list[Redis], str]] = {
        "Redis": ([redis], redis.url),
        "Sentinel": sentinels(run.folder, run.stack),
        "Cluster": cluster(run.folder, run.stack),
        "PostgreSQL": ([], database.url),
    }
    for store, (masters, address) in stores.items():
        url = f"{address}?{'prefix' if masters else 'lock_schema'}="
        urls = {name: f"{url}a{number}" for number, name in enumerate(run.names)}
        urls["leasehold, off"] = f"{url}b&grace=off"
        if store != "Cluster":
            urls[f"leasehold, {ttl}s"] = f"{url}c&grace={ttl}s"
        clients = {
            name: run.stack.enter_context(Client(name.partition(",")[0], [urls[name]], ttl)) for name in urls
        }
        for count in (1, 64):
            cycles = {name: partial(free_locks, client, count, masters) for name, client in clients.items()}
            run.interleave(f"{store}, {count}", cycles)


def one_shot(run: Run) -> None:
    [redis], database = run.redis(), run.stack.enter_context(Postgres())
    urls = {
        "Redis": redis.url,
        "Sentinel": sentinels(run.folder, run.stack)[1],
        "Cluster": cluster(run.folder, run.stack)[1],
        "PostgreSQL": database.url,
    }
    for store, server in (("Redis", redis), ("PostgreSQL", database)):
        urls[f"{store}, {DELAY * 1e3:.0f} ms away"] = run.stack.enter_context(Delay(server, DELAY)).url
    commits = {name: name.partition("@")[2] for name in run.names}
    programs = {name: command_of(commit) if commit else run.leasehold for name, commit in commits.items()}
    for store, url in urls.items():
        words = ["--store", url, "run", "-q", "ours", "--", "true"]
        run.interleave(store, {name: partial(measure.command, [it, *words]) for name, it in programs.items()})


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
