"""The scenarios: which servers and clients each one starts, and what it measures."""

import math
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

from . import (
    aged,
    consul,
    distances,
    durable,
    faults,
    features,
    grace,
    handlers,
    measure,
    modes,
    overload,
    peers,
    quorum,
)
from .clients import LIBRARIES, Client, library_of
from .processes import wait_until_idle
from .run import WARM_UP_SECONDS, Measurement, Run
from .servers import Consul, DelayedRedis, Etcd, Postgres, Redis, with_replicas

# Python needs a thread for each waiter and for each renewed lock.
MAX_THREADS = 1000
# Seconds that the scenarios with a network add to each round trip.
DELAY = 0.001
# Seconds for which a service holds each lock.
WORK = 0.001
NEW_NAMES = 20_000
CURVE = tuple(2**power for power in range(10))


def sizes(name: str, *wanted: int) -> list[int]:
    is_python = LIBRARIES[library_of(name)].language == "python"
    return [size for size in wanted if size <= MAX_THREADS or not is_python]


def free(
    run: Run,
    workers: tuple[int, ...] = (1,),
    variant: str = "",
    nodes: int = 1,
    fresh: bool = False,
    delay: float = 0,
    has_replica: bool = False,
) -> None:
    servers = [with_replicas(run.folder, run.stack, 1)] if has_replica else run.redis(nodes, delay)
    clients = {name: run.clients(name, servers, variant=variant) for name in run.names}
    for group in clients.values():
        measure.warm_up(group)
    for count in workers:
        run.interleave(
            count, {name: partial(measure.free, clients[name], count, fresh=fresh) for name in run.names}
        )


def dropped(run: Run, delay: float = 0, work: float = 0) -> None:
    """Leasehold drops its guards, and the others await their releases. With `work`, each lock has a new name."""
    [server] = run.redis()
    near = run.stack.enter_context(DelayedRedis(run.folder, server, delay)) if delay else server
    clients = {
        name: run.clients(name, [near], variant=":drop" if name == "leasehold" else "") for name in run.names
    }
    if "leasehold" in run.names:
        clients["leasehold, awaited"] = run.clients("leasehold", [near])
    for [client] in clients.values():
        client.ask("work", work)
        measure.warm_up([client])
    for count in CURVE:
        cycles = partial(measure.free, fresh=work > 0, server=server)
        run.interleave(count, {name: partial(cycles, group, count) for name, group in clients.items()})


def current_thread(run: Run) -> None:
    servers, variant = run.redis(), ":current-thread"
    clients = {name: run.clients(name, servers, variant=variant) for name in run.names}
    if "leasehold" in run.names:
        [url] = run.urls("leasehold", servers)
        direct = Client("leasehold", [f"{url}{'&' if '?' in url else '?'}direct=yes"], variant=variant)
        clients["leasehold, direct=yes"] = [run.stack.enter_context(direct)]
    run.interleave(1, {name: partial(measure.free, group, 1) for name, group in clients.items()})


def python(run: Run) -> None:
    servers = run.redis()

    def warm(names: list[str], count: int, variant: str) -> dict[str, list[Client]]:
        groups = {name: run.clients(name, servers, count, variant) for name in run.names if name in names}
        for group in groups.values():
            measure.warm_up(group)
        return groups

    for case, names, variant in (("with", run.names, ":with"), ("async with", PYTHON[:2], ":asyncio")):
        groups = warm(list(names), 1, variant)
        for label, workers in ((case, 1), (f"{case}, 16", 16)):
            steps = {name: partial(measure.free, group, workers) for name, group in groups.items()}
            run.interleave(label, steps)
    pairs = warm([name for name in PYTHON if not LIBRARIES[name].polls], 2, "")
    run.interleave(
        "hand-off", {name: partial(measure.hand_off, one, other) for name, (one, other) in pairs.items()}
    )


def memory(run: Run) -> None:
    for name in run.turns(run.names):
        with Redis(run.folder) as server, Client(name, run.urls(name, [server])) as client:
            run.record(f"{NEW_NAMES:,}", name, measure.memory(server, client, NEW_NAMES))


def frozen(run: Run) -> None:
    servers = run.redis(5)
    for name in run.turns(run.names):
        # A new process for each turn, or its backlog for the frozen node would slow the next client.
        with Client(name, run.urls(name, servers)) as client:
            measure.warm_up([client])
            with servers[0].frozen():
                measure.free([client], 1, 2 * WARM_UP_SECONDS)
                run.record(1, name, measure.free([client], 1, run.seconds))
        wait_until_idle(servers[0])


def hand_off(run: Run, delay: float = 0) -> None:
    servers = run.redis(delay=delay)
    pairs = {name: run.clients(name, servers, 2, "-push" if name == "raw" else "") for name in run.names}
    for pair in pairs.values():
        measure.warm_up(pair)
    run.interleave(
        1, {name: partial(measure.hand_off, one, other, delay=delay) for name, (one, other) in pairs.items()}
    )


def contention(run: Run) -> None:
    servers = run.redis()
    groups = {name: run.clients(name, servers, 8) for name in run.names}
    for group in groups.values():
        measure.warm_up(group, 16)
    for name in run.turns(run.names):
        run.record("8 x 16", name, measure.contention(groups[name], 16, run.seconds))


def waiters(run: Run) -> None:
    servers = run.redis()
    pairs = {name: run.clients(name, servers, 2) for name in run.names}
    for holder, client in pairs.values():
        measure.waiters(servers[0], holder, client, 10, WARM_UP_SECONDS)
    for name in run.turns(run.names):
        holder, client = pairs[name]
        for count in sizes(name, 10, 100, 1000, 10_000):
            run.record(count, name, measure.waiters(servers[0], holder, client, count, run.seconds))


def held(run: Run) -> None:
    ttl = math.ceil(run.seconds)
    for name in run.turns(run.names):
        with ExitStack() as stack:
            pairs = {}
            for count in sizes(name, 100, 1000, 10_000):
                server = stack.enter_context(Redis(run.folder))
                pairs[count] = server, stack.enter_context(Client(name, run.urls(name, [server]), ttl))
            for count, metrics in measure.held(pairs, ttl).items():
                run.record(count, name, metrics)


def recovery(run: Run) -> None:
    servers, ttl = run.redis(), math.ceil(run.seconds)
    for name in run.turns(run.names):
        urls = run.urls(name, servers)
        with Client(name, urls, ttl) as holder, Client(name, urls, ttl) as waiter:
            run.record(f"{ttl} s", name, measure.recovery(holder, waiter))


def command(run: Run) -> None:
    def compare(case: str, store: str, peer: str, words: list[str]) -> None:
        ours = [str(run.leasehold), "--store", store, "run", "ours", "--", "true"]
        run.interleave(
            case, {"leasehold": partial(measure.command, ours), peer: partial(measure.command, words)}
        )

    flock, servers = ["flock", str(run.folder / "file"), "true"], run.redis(5)
    [single], [five] = run.urls("leasehold", servers[:1]), run.urls("leasehold", servers)
    compare("SQLite", f"sqlite:{run.folder / 'locks.db'}", "flock", flock)
    compare("Redis", single, "flock", flock)
    compare("quorum of 5", five, "flock", flock)
    with servers[0].frozen():
        compare("quorum of 5, one frozen", five, "flock", flock)
    with Postgres() as database:
        for case, store in (("hold, Redis", single), ("hold, PostgreSQL", database.url)):
            hold = [str(run.leasehold), "--store", store, "hold", "--stdin", "ours"]
            peer = partial(measure.command, flock)
            run.interleave(case, {"leasehold": partial(measure.hold, hold), "flock": peer})
    if "consul" in run.names:
        with Consul(run.folder) as agent:
            compare("Consul", agent.url, "consul", [*agent.lock_command, "theirs", "true"])
    if "etcdctl" in run.names:
        with Etcd(run.folder) as etcd:
            compare("etcd", etcd.url, "etcdctl", [*etcd.lock_command, "theirs", "true"])


def sqlite(run: Run) -> None:
    urls = [f"sqlite:{run.folder / 'locks.db'}"]
    clients = [run.stack.enter_context(Client("leasehold", urls)) for _ in range(8)]

    def recover(_: float) -> dict[str, float]:
        with Client("leasehold", urls) as holder:
            return measure.recovery(holder, clients[0])

    cases: dict[str, Measurement] = {
        f"free, {processes} x {workers}": partial(measure.free, clients[:processes], workers)
        for processes in (1, 8)
        for workers in (1, 16)
    }
    cases["hand-off"] = partial(measure.hand_off, clients[0], clients[1])
    cases["contention, 8 x 16"] = partial(measure.contention, clients, 16)
    cases["recovery"] = recover
    for case, measurement in cases.items():
        run.interleave(case, {"leasehold": measurement})


@dataclass(frozen=True)
class Scenario:
    title: str
    case_heading: str
    run: Callable[[Run], None]
    clients: tuple[str, ...]
    rounds: int
    seconds: float


OURS = ("leasehold",)
ON_REDIS = tuple(
    name for name in LIBRARIES if name not in ("etcd-concurrency", "consul-api", "advisory", *durable.PEERS)
)
ON_ETCD = (*OURS, peers.PEERS["etcd"])
MODES = ("leasehold", "redisson")
# Redisson only takes part in the scenarios for modes, because a JVM needs a long warm-up.
FREE = tuple(name for name in ON_REDIS if name not in ("redisson", "pyleasehold"))
ALL = tuple(name for name in FREE if name != "raw-token")
WAITING = tuple(name for name in ALL if name != "raw")
NOTIFIED = tuple(name for name in WAITING if not LIBRARIES[name].polls)
NOTIFYING = ("raw", *NOTIFIED)
RENEWING = (*NOTIFIED, "rslock")
BLOCKING = ("leasehold", "raw", "raw-token")
RUST = ("leasehold", "raw", "rslock")
TOKENS = ("leasehold", "raw-token", "rslock")
DROPPED = ("leasehold", "rslock")
LIMITED = ("leasehold", "rslock")
PYTHON = ("pyleasehold", "redis-py", "python-redis-lock")
QUORUM = (*BLOCKING, "rslock", "redsync")
COMMANDS = ("leasehold", "flock", "consul", "etcdctl")
LOADS = "lock, processes, load"

SCENARIOS = {
    "free": Scenario("Free locks", "workers", partial(free, workers=(1, 64, 512)), FREE, 17, 0.15),
    "curve": Scenario("Free locks by workers", "workers", partial(free, workers=CURVE), TOKENS, 11, 0.1),
    "delayed-curve": Scenario(
        "Free locks by workers, 1 ms away",
        "workers",
        partial(free, workers=CURVE, delay=DELAY),
        TOKENS,
        7,
        0.1,
    ),
    "dropped": Scenario("Dropped guards", "workers", dropped, DROPPED, 11, 0.1),
    "delayed-dropped": Scenario(
        "Dropped guards, 1 ms away", "workers", partial(dropped, delay=DELAY), DROPPED, 7, 0.1
    ),
    "service": Scenario(
        "Dropped guards, new names and 1 ms of work, 1 ms away",
        "workers",
        partial(dropped, delay=DELAY, work=WORK),
        DROPPED,
        7,
        0.1,
    ),
    "fresh": Scenario("New names", "workers", partial(free, workers=(1, 64), fresh=True), RUST, 17, 0.1),
    "replicated": Scenario(
        "Free locks on a master with a replica",
        "workers",
        partial(free, workers=(1, 64), has_replica=True),
        TOKENS,
        41,
        0.15,
    ),
    "memory": Scenario("Redis memory for new names", "names", memory, RUST, 1, 1),
    "current-thread": Scenario("Current-thread runtime", "workers", current_thread, RUST, 21, 0.1),
    "blocking": Scenario("Blocking API", "threads", partial(free, variant=":blocking"), BLOCKING, 21, 0.1),
    "handoff": Scenario("Hand-off between two processes", "waiters", hand_off, ALL, 15, 0.12),
    "delayed": Scenario(
        "Free locks, 1 ms away", "workers", partial(free, workers=(1, 64), delay=DELAY), FREE, 9, 0.15
    ),
    "delayed-handoff": Scenario(
        "Hand-off, 1 ms away", "waiters", partial(hand_off, delay=DELAY), NOTIFYING, 9, 0.12
    ),
    "contention": Scenario("One contended lock", "processes x workers", contention, WAITING, 3, 1.2),
    "overload": Scenario("Overload on Redis", LOADS, overload.on_redis, LIMITED, 1, 5),
    "overload-postgres": Scenario("Overload on PostgreSQL", LOADS, overload.on_postgres, OURS, 1, 5),
    "overload-etcd": Scenario("Overload on etcd", LOADS, overload.on_etcd, OURS, 1, 5),
    "overload-consul": Scenario("Overload on Consul", LOADS, overload.on_consul, OURS, 1, 5),
    "overload-sqlite": Scenario("Overload on SQLite", LOADS, overload.on_sqlite, OURS, 1, 5),
    "overload-quorum": Scenario("Overload on a quorum of 5", LOADS, quorum.overloaded, OURS, 1, 5),
    "overload-distant": Scenario(
        "Tenfold overload, 200 ms away", "store, processes", overload.distant, OURS, 1, 10
    ),
    "etcd-crowd": Scenario("A semaphore of 32 processes on etcd", "load", overload.etcd_crowd, OURS, 1, 8),
    "rush": Scenario("A rush on one lock, 1 ms away", "rate", overload.rush, LIMITED, 3, 2.5),
    "python-rush": Scenario("The rush with `async with`", "rate", overload.python_rush, PYTHON[:1], 3, 2.5),
    "timeouts": Scenario("A rush on a held lock, 1 ms away", "rate", overload.timeouts, LIMITED, 3, 2.5),
    "stuck": Scenario("A flood behind a stuck lock", "store, processes", overload.stuck, OURS, 1, 5),
    "sale": Scenario("A sale whose buyers leave after 2 s", "processes", handlers.sale, LIMITED, 1, 10),
    "spawn": Scenario("`lock` and `spawn` beside `run`", "workers", handlers.spawn, OURS, 21, 0.1),
    "quorum": Scenario("Quorum of 5", "workers", partial(free, nodes=5), QUORUM, 21, 0.1),
    "frozen": Scenario("Quorum of 5, one node frozen", "workers", frozen, QUORUM, 5, 0.3),
    "quorum-free": Scenario("Quorum of 5, new names", "nodes", quorum.free, OURS, 5, 0.4),
    "quorum-contention": Scenario("Quorum of 5, one lock", "processes", quorum.contention, OURS, 3, 2),
    "quorum-faults": Scenario("Quorum of 5, waiters and a fault", "queue node", quorum.faults, OURS, 1, 20),
    "quorum-slow": Scenario("Quorum of 3, a slow node", "queue node", distances.slow, OURS, 1, 8),
    "quorum-regions": Scenario("Quorum of 3, unequal regions", "clients", distances.regions, OURS, 1, 15),
    "quorum-mixed": Scenario("Quorum of 3, mixed versions", "queue node", distances.mixed, OURS, 1, 8),
    "quorum-commands": Scenario("Quorum of 3, new processes", "queue node", distances.commands, OURS, 1, 5),
    "quorum-burst": Scenario("Quorum of 5, a burst", "callers", quorum.burst, OURS, 1, 20),
    "consul-loop": Scenario("A looping worker on Consul", "waiter", consul.looping, OURS, 1, 10),
    "consul-shares": Scenario("Shares of distant replicas on Consul", "replicas", consul.shares, OURS, 1, 6),
    "consul-requests": Scenario("Requests for each grant on Consul", "case", consul.requests, OURS, 1, 5),
    "consul-killed": Scenario("A free lock behind killed waiters", "killed", consul.killed, OURS, 1, 1),
    "consul-rate": Scenario("Four looping clients near Consul", "hold", consul.rate, OURS, 3, 2.5),
    "etcd-queues": Scenario(
        "Queues on etcd, for each grant", "store, case", peers.etcd_queues, ON_ETCD, 5, 0.5
    ),
    "etcd-long-queue": Scenario("10,000 waiters on etcd", "store, case", peers.long_etcd_queue, OURS, 1, 0.5),
    "peers": Scenario(
        "Other stores, for each grant", "store, case", peers.compare, (*OURS, *peers.PEERS.values()), 3, 0.5
    ),
    "aged": Scenario("After long use", "store, case", aged.compare, OURS, 7, 1),
    "held": Scenario("Held locks", "locks", held, RENEWING, 2, 4),
    # A round covers one interval in which Leasehold refreshes all its waiters.
    "waiters": Scenario("Waiters for one lock", "waiters", waiters, NOTIFIED, 2, 3),
    "recovery": Scenario("Recovery after a killed holder", "TTL", recovery, WAITING, 3, 1),
    "modes": Scenario("Semaphores and read locks", "case, workers", modes.throughput, MODES, 9, 0.2),
    "holders": Scenario("Renewing many holders", f"{modes.HOLDERS:,}", modes.holders, MODES, 2, 4),
    "python": Scenario("Python", "case", python, PYTHON, 21, 0.12),
    "command": Scenario("Running `true` under a lock", "Leasehold's store", command, COMMANDS, 15, 0.02),
    "sqlite": Scenario("SQLite", "case", sqlite, OURS, 5, 0.25),
    "grace": Scenario("Free locks with a grace period", "store, workers", grace.free, OURS, 21, 0.15),
    "one-shot": Scenario("Running `true` beside earlier commits", "store", grace.one_shot, OURS, 101, 0.02),
    "reclaim": Scenario("Reclaims in the default grace period", "store, locks", grace.reclaim, OURS, 3, 1),
    "faults": Scenario("Faults", "fault", faults.compare, faults.CLIENTS, 20, 1),
    "features": Scenario("Each feature", "store, feature", features.compare, (*OURS, PYTHON[0]), 5, 0.04),
    "durable": Scenario(
        "Free locks with durable commits", "case", durable.free, (*OURS, *durable.PEERS), 5, 0.3
    ),
    "durable-waiting": Scenario("Waiting with durable commits", "case", durable.waiting, OURS, 1, 1),
    "durable-rush": Scenario("A rush with durable commits and max_queue", "rate", durable.rush, OURS, 1, 5),
}
