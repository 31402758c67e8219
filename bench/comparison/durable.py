"""PostgreSQL as in production: with commits that take 1.5 ms, after a vacuum, and beside a long transaction."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from . import measure, overload
from .overload import OVERLOAD, processes
from .processes import TIMEOUT, Process
from .results import GRANTS, Metrics
from .run import Run
from .servers import Delay, Postgres

PEERS = ("sql-table", "sql-advisory")
TABLE = "shedlock (name text PRIMARY KEY, lock_until timestamp, locked_at timestamp, locked_by text)"
CALLERS = 16
# How often a lock is granted beside the long transaction, before it is measured.
AGING_GRANTS = 3000
READERS = 3000
RUSH_RATE = 735
RUSH_PROCESSES = 64
MAX_QUEUE = 10


def start(*settings: str) -> Postgres:
    """Only the scenarios vacuum it."""
    return Postgres("--autovacuum=off", "--max-connections=300", *settings, slow_sync=True)


@contextmanager
def long_transaction(server: Postgres) -> Iterator[None]:
    sleeper = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    with Process(server.psql("SELECT pg_sleep(3600)")):
        server.wait_for(f"count(*) = 1 {sleeper}")
        yield
        server.sql(f"SELECT pg_cancel_backend(pid) {sleeper}")


def free(run: Run) -> None:
    server = run.stack.enter_context(start())
    server.sql(f"CREATE TABLE {TABLE}")
    groups = {name: run.stack.enter_context(processes(name, [server.url], CALLERS, [])) for name in run.names}

    def compare(case: str, count: int) -> None:
        run.interleave(case, {name: partial(measure.free, groups[name][:count], 1) for name in groups})

    compare("1 caller", 1)
    compare(f"{CALLERS} processes", CALLERS)
    # The peers need a connection for each caller anyway.
    sharing = {name: partial(measure.free, groups[name][:1], CALLERS) for name in groups if name not in PEERS}
    run.interleave(f"{CALLERS} tasks of 1 process", sharing)
    server.sql("VACUUM ANALYZE")
    compare("1 caller, after a vacuum", 1)
    with long_transaction(server):
        for client, *_ in groups.values():
            client.send("cycle", f"free-{client.child.pid}", 1, TIMEOUT, AGING_GRANTS)
        for client, *_ in groups.values():
            client.receive(TIMEOUT)
        compare(f"1 caller, {AGING_GRANTS:,} grants into a long transaction", 1)


def admit_readers(server: Postgres, name: str) -> float:
    """Seconds from a writer's unlock until the last reader has its guard."""
    with processes(name, [server.url], 2, []) as (writer, readers):
        readers.ask("mode shared")
        # The second queue makes the sessions plan for the vacuumed table.
        for step, count in enumerate((60, 2, READERS)):
            lock = next(measure.NAMES)
            writer.ask("lock", lock)
            readers.ask("contend", lock, count)
            server.wait_for(f"count(*) = {count} FROM leasehold.waiter")
            readers.send("stop")
            released = writer.ask("release", 0.02)
            took: float = max(waits[0][1] for waits in readers.receive()) - released
            if step == 0:
                server.sql("VACUUM ANALYZE")
        return took


def pass_killed_waiter(server: Postgres, name: str) -> float:
    """Seconds from an unlock until the second waiter has the lock."""
    with processes(name, [server.url], 3, []) as (holder, killed, waiter):
        lock = next(measure.NAMES)
        holder.ask("lock", lock)
        for count, client in enumerate((killed, waiter), 1):
            client.send("lock", lock)
            server.wait_for(f"count(*) = {count} FROM leasehold.waiter")
        killed.child.kill()
        released = holder.ask("release", 0.1)
        return float(waiter.receive() - released)


def contend(run: Run, server: Postgres, name: str) -> None:
    """Four workers in two processes take turns, before and during a long transaction."""
    lock = next(measure.NAMES)
    server.sql("VACUUM ANALYZE")
    with processes(name, [server.url], 2, []) as clients:

        def take_turns() -> Metrics:
            buffers, began = server.buffers(), time.monotonic()
            for client in clients:
                client.ask("contend", lock, 2)
            time.sleep(run.seconds)
            grants = len(measure.stop(clients, began, math.inf)[0])
            rate = grants / (time.monotonic() - began)
            return {
                "grants": grants,
                GRANTS: rate,
                "buffers per grant": (server.buffers() - buffers) / grants,
            }

        take_turns()
        run.record("contended", name, take_turns())
        with long_transaction(server):
            grants = 0.0
            while grants < AGING_GRANTS:
                grants += take_turns()["grants"]
            run.record(f"contended, {AGING_GRANTS:,} grants into a long transaction", name, take_turns())
        take_turns()
        run.record("contended, after its end", name, take_turns())


def waiting(run: Run) -> None:
    cases = {
        f"{READERS:,} readers after a vacuum": admit_readers,
        "behind a killed waiter": pass_killed_waiter,
    }
    for name in run.turns(run.names):
        # Each version installs its own functions.
        with start(Postgres.COUNT_REQUESTS) as server:
            for case, seconds in cases.items():
                run.record(case, name, {"ms from unlock to grant": 1e3 * seconds(server, name)})
            contend(run, server, name)


def rush(run: Run) -> None:
    requests = [f"work {OVERLOAD.work}", f"max-queue {MAX_QUEUE}"]
    for name in run.turns(run.names):
        with (
            start() as server,
            Delay(server, OVERLOAD.round_trip) as proxy,
            processes(name, [proxy.url], RUSH_PROCESSES, requests) as clients,
        ):
            capacity = overload.capacity_of(clients, "mutex", run.seconds)
            metrics = overload.open_loop(clients, RUSH_RATE, OVERLOAD.limit, run.seconds)
            run.record(RUSH_RATE, name, overload.share_of(capacity, metrics))
