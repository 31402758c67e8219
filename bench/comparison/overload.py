"""The open-loop scenarios: callers of one lock arrive at random, and give up after a time limit."""

import itertools
import os
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from . import measure
from .clients import Client, library_of
from .processes import idle_seconds
from .results import CLIENT_PER_CALLER, COMPLETED, OFFERED, Metrics, median, percentile
from .run import Run
from .servers import Consul, Delay, DelayedRedis, Etcd, Postgres, Redis, Server


class Workload(NamedTuple):
    """In seconds."""

    round_trip: float
    work: float
    limit: float


class Call(NamedTuple):
    due: float
    called: float
    answered: float
    outcome: str


class Cores(NamedTuple):
    """CPU seconds per second."""

    clients: float
    server: float
    idle: float

    def metrics(self, rate: float) -> Metrics:
        return {
            CLIENT_PER_CALLER: 1e6 * self.clients / rate,
            "server CPU µs per caller": 1e6 * self.server / rate,
            SERVER_BUSY: 100 * self.server,
            BUSY: 100 * (1 - self.idle / len(os.sched_getaffinity(0))),
        }


OVERLOAD = Workload(round_trip=0.01, work=0.02, limit=1)
RUSH = Workload(round_trip=0.001, work=0.001, limit=0.5)
DISTANT = Workload(round_trip=0.2, work=0.02, limit=2)
CROWD_PROCESSES = 32
# Of the lock that a process holds beside an overloaded one, in seconds.
UNRELATED_TTL = 3
RUSH_RATES = (500, 1000, 2000, 4000, 10000)
# The summary shows this one.
RUSH_RATE = 2000
PYTHON_RUSH_RATES = (500, RUSH_RATE)
# Too few waiters in each process for Leasehold to treat them as a crowd, and enough.
TIMEOUT_RATES = (400, RUSH_RATE)
STUCK_RATE = 1000
BUSY = "% of all cores busy"
SERVER_BUSY = "server's % of a core"
RUSH_PROCESSES = 8
# The request that sets up each further client of the rush.
VARIANTS = {
    "leasehold, max_queue(32)": "max-queue 32",
    "leasehold, LocalFirst": "local-first 16",
    "leasehold, distinct labels": "labels",
}
# In `overload`, counting begins after this many limits, because a store may need that long to recover from the onset.
OVERLOAD_WARM_UP = 4
PERMITS = {"mutex": 1, "semaphore": 3}
# Enough for a closed loop to keep the queue from running empty.
WORKERS_PER_PERMIT = 4
CLOSED_LOOP_WARM_UP = 0.5


@contextmanager
def processes(
    name: str, urls: list[str], count: int, requests: list[str], variant: str = ""
) -> Iterator[list[Client]]:
    """New processes for each turn, or the backlog of one client would slow the next."""
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(name, urls, variant=variant)) for _ in range(count)]
        measure.warm_up(clients)
        for client, request in itertools.product(clients, requests):
            client.ask(request)
        yield clients


def closed_loop(clients: list[Client], workers: int, seconds: float) -> Metrics:
    name, used = next(measure.NAMES), clients[:workers]
    for first, client in enumerate(used):
        client.ask("contend", name, len(range(first, workers, len(used))))
    start = time.monotonic() + CLOSED_LOOP_WARM_UP
    time.sleep(CLOSED_LOOP_WARM_UP + seconds)
    holders, _ = measure.stop(used, start, start + seconds)
    return {COMPLETED: len(holders) / seconds}


def cores_in_use(clients: list[Client], server: Server, seconds: float) -> Cores:
    """Watches the processors for this long."""

    def read() -> list[float]:
        in_clients = sum(client.cpu_seconds() for client in clients)
        return [time.monotonic(), in_clients, server.cpu_seconds(), idle_seconds()]

    before = read()
    time.sleep(seconds)
    took, *times = (new - old for old, new in zip(before, read(), strict=True))
    return Cores(*(each / took for each in times))


def open_loop(
    clients: list[Client],
    rate: float,
    limit: float,
    seconds: float,
    *,
    name: str = "",
    server: Server | None = None,
    warm_up_limits: int = 2,
) -> Metrics:
    """With a `server`, also measures its requests and the processor time. The lock's `name` is a new one by default.

    At twice the capacity, it takes two limits until the first caller times out.
    """
    warm_up = warm_up_limits * limit
    name, start = name or next(measure.NAMES), time.monotonic() + warm_up
    for client in clients:
        client.send("arrive", name, rate / len(clients), warm_up + seconds, limit)
    time.sleep(warm_up)
    requests = -server.requests() if server else 0
    cores = cores_in_use(clients, server, seconds) if server else None
    requests += server.requests() if server else 0
    calls = [Call(*call) for client in clients for call in client.receive(warm_up + seconds)]
    arrived = [call for call in calls if start <= call.due < start + seconds]
    if not arrived:
        raise clients[0].error("had no caller in a whole round; try more --seconds")
    outcomes = [call.outcome for call in calls if start <= call.answered < start + seconds]
    metrics = {
        OFFERED: len(arrived) / seconds,
        COMPLETED: outcomes.count("completed") / seconds,
        "errors": sum(call.outcome == "failed" for call in calls),
        "wait p99 ms": percentile([call.answered - call.called for call in arrived], 99) * 1e3,
        "arrival lag ms": statistics.mean(call.called - call.due for call in arrived) * 1e3,
    }
    if cores:
        early = [call.outcome for call in calls if call.answered < start - warm_up + 1]
        metrics["completed in the first second"] = early.count("completed")
        metrics["requests per grant"] = requests / max(1, outcomes.count("completed"))
        metrics |= cores.metrics(len(arrived) / seconds)
    return metrics


def capacity_of(clients: list[Client], lock: str, seconds: float) -> float:
    """The first loop only sets up subscriptions and leases."""
    workers = WORKERS_PER_PERMIT * PERMITS[lock]
    closed_loop(clients, workers, 1)
    return closed_loop(clients, workers, seconds / 2)[COMPLETED]


def share_of(capacity: float, metrics: Metrics) -> Metrics:
    return {"capacity": capacity, "% of capacity": 100 * metrics[COMPLETED] / capacity} | metrics


def overload(run: Run, urls: dict[str, list[str]], locks: list[str] | None = None) -> None:
    """All clients get the same loads: multiples of the capacity of the first, which is normally Leasehold."""
    for lock, count in itertools.product(locks or run.grid.locks, run.grid.processes):
        names, requests = run.names, [f"work {OVERLOAD.work}"]
        if lock == "semaphore":
            names = [name for name in names if library_of(name) == "leasehold"]
            requests.append(f"mode permits {PERMITS[lock]}")
        closed, workers = f"{lock}, {count}, closed loop", WORKERS_PER_PERMIT * PERMITS[lock]
        for name in run.turns(names):
            with processes(name, urls[name], count, requests) as clients:
                run.record(closed, name, closed_loop(clients, workers, run.seconds / 2))
                capacity = median(run.cases[closed][names[0]], COMPLETED)
                for load in run.grid.loads:
                    metrics = open_loop(
                        clients, load * capacity, OVERLOAD.limit, run.seconds, warm_up_limits=OVERLOAD_WARM_UP
                    )
                    share = {"% of capacity": 100 * metrics[COMPLETED] / capacity}
                    run.record(f"{lock}, {count}, {load:g} x", name, share | metrics)
    # The capacities make a table of their own.
    run.cases = dict(sorted(run.cases.items(), key=lambda case: not case[0].endswith("closed loop")))


def on_redis(run: Run) -> None:
    servers = run.redis(delay=OVERLOAD.round_trip)
    overload(run, {name: run.urls(name, servers) for name in run.names})


def on_server(run: Run, server: Server) -> None:
    with server, Delay(server, OVERLOAD.round_trip) as proxy:
        overload(run, {name: [proxy.url] for name in run.names})


def on_postgres(run: Run) -> None:
    on_server(run, Postgres("--fsync=off", f"--max-connections={100 + 4 * max(run.grid.processes)}"))


def on_etcd(run: Run) -> None:
    on_server(run, Etcd(run.folder, "--unsafe-no-fsync"))


def on_consul(run: Run) -> None:
    on_server(run, Consul(run.folder))


def on_sqlite(run: Run) -> None:
    overload(run, {name: [f"sqlite:{run.folder / 'locks.db'}"] for name in run.names})


def distant(run: Run) -> None:
    with (
        Redis(run.folder) as redis,
        Postgres("--max-connections=300", slow_sync=True) as postgres,
        Etcd(run.folder, "--unsafe-no-fsync") as etcd,
    ):
        servers = {"Redis": redis, "PostgreSQL": postgres, "etcd": etcd}
        for store, count, name in itertools.product(servers, run.grid.processes, run.turns(run.names)):
            with (
                Delay(servers[store], DISTANT.round_trip) as proxy,
                processes(name, [proxy.url], count, [f"work {DISTANT.work}"]) as clients,
            ):
                capacity = capacity_of(clients, "mutex", run.seconds)
                metrics = open_loop(clients, 10 * capacity, DISTANT.limit, run.seconds)
                run.record(f"{store}, {count}", name, share_of(capacity, metrics))


def etcd_crowd(run: Run) -> None:
    for turn, (load, name) in enumerate(itertools.product(run.grid.loads, run.turns(run.names))):
        # A new server for each turn, because deleted keys slow it down until it is compacted.
        with (
            Etcd(run.folder / str(turn), "--unsafe-no-fsync") as server,
            Delay(server, OVERLOAD.round_trip) as proxy,
            processes(name, [proxy.url], CROWD_PROCESSES, [f"work {OVERLOAD.work}"]) as clients,
        ):
            for request in (f"ttl {UNRELATED_TTL}", "keep unrelated 1", "ttl 30"):
                clients[0].ask(request)
            for client in clients:
                client.ask("mode permits", PERMITS["semaphore"])
            capacity = capacity_of(clients, "semaphore", run.seconds)
            before, callers = server.cpu_seconds(), load * capacity * (2 * OVERLOAD.limit + run.seconds)
            metrics = open_loop(clients, load * capacity, OVERLOAD.limit, run.seconds)
            metrics["server CPU ms per caller"] = 1e3 * (server.cpu_seconds() - before) / callers
            lost = {"unrelated locks lost": 1 - clients[0].ask("kept")}
            run.record(f"{load:g} x", name, share_of(capacity, metrics) | lost)


def rush_servers(run: Run) -> tuple[Redis, Redis]:
    """A server, and the proxy through which the clients reach it."""
    [server] = run.redis()
    return server, run.stack.enter_context(DelayedRedis(run.folder, server, RUSH.round_trip))


def rush(run: Run) -> None:
    server, proxy = rush_servers(run)
    setups: dict[str, list[str]] = {name: [] for name in run.names}
    if "leasehold" in run.names and run.grid.has_variants:
        setups |= {label: [request] for label, request in VARIANTS.items()}
    for rate in run.grid.rates:
        case = f"{rate:,}"
        for label in run.turns(list(setups)):
            name, requests = label.partition(",")[0], [f"work {RUSH.work}", *setups[label]]
            with processes(name, run.urls(name, [proxy]), RUSH_PROCESSES, requests) as clients:
                run.record(case, label, open_loop(clients, rate, RUSH.limit, run.seconds, server=server))


def python_rush(run: Run) -> None:
    server, proxy = rush_servers(run)
    for rate, name in itertools.product(PYTHON_RUSH_RATES, run.turns(run.names)):
        with processes(
            name, run.urls(name, [proxy]), RUSH_PROCESSES, [f"work {RUSH.work}"], ":asyncio"
        ) as clients:
            run.record(f"{rate:,}", name, open_loop(clients, rate, RUSH.limit, run.seconds, server=server))


def timeouts(run: Run) -> None:
    """A rush on a lock that is held throughout, so that every wait times out."""
    server, proxy = rush_servers(run)
    for rate in TIMEOUT_RATES:
        for name in run.turns(run.names):
            with processes(name, run.urls(name, [proxy]), 1 + RUSH_PROCESSES, []) as (holder, *clients):
                lock = next(measure.NAMES)
                holder.ask("keep", lock, 1)
                metrics = open_loop(clients, rate, RUSH.limit, run.seconds, name=f"{lock}/0", server=server)
                run.record(f"{rate:,}", name, metrics)


def flood_until_released(holder: Client, clients: list[Client], server: Server, seconds: float) -> Metrics:
    """The lock is stuck for `seconds`, and the flood then goes on for as long again."""
    name = next(measure.NAMES)
    holder.ask("lock", name)
    holder.send("release", float(seconds))
    for client in clients:
        client.send("arrive", name, STUCK_RATE / len(clients), 2.0 * seconds, OVERLOAD.limit)
    time.sleep(seconds / 2)
    cores = cores_in_use(clients, server, seconds / 2)
    released = holder.receive()
    calls = [Call(*call) for client in clients for call in client.receive(seconds)]
    delays = [int(call.answered - released) for call in calls if call.outcome == "completed"]
    completed = {f"completed in second {second + 1}": delays.count(second) for second in range(int(seconds))}
    errors = sum(call.outcome == "failed" for call in calls)
    return {SERVER_BUSY: 100 * cores.server, "errors": errors, **completed}


def stuck(run: Run) -> None:
    """The semaphore of `overload`, while another process has the whole lock, and after its release."""
    with (
        Redis(run.folder) as redis,
        Postgres("--fsync=off", f"--max-connections={100 + 4 * max(run.grid.processes)}") as postgres,
        Etcd(run.folder, "--unsafe-no-fsync") as etcd,
    ):
        servers = {"Redis": redis, "PostgreSQL": postgres, "etcd": etcd}
        for store, count, name in itertools.product(servers, run.grid.processes, run.turns(run.names)):
            with (
                Delay(servers[store], OVERLOAD.round_trip) as proxy,
                processes(name, [proxy.url], 1 + count, [f"work {OVERLOAD.work}"]) as (holder, *clients),
            ):
                for client in clients:
                    client.ask("mode permits", PERMITS["semaphore"])
                metrics = flood_until_released(holder, clients, servers[store], run.seconds)
                run.record(f"{store}, {count}", name, metrics)
