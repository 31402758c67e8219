"""Each store but a single Redis, beside the lock that its users would otherwise pick."""

import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from . import measure
from .clients import Client, library_of
from .processes import wait_until_idle
from .results import P50, PER_GRANT, Metrics
from .run import Run
from .servers import Consul, Etcd, Postgres, Redis, Server

PEERS = {"quorum": "redsync", "etcd": "etcd-concurrency", "Consul": "consul-api", "PostgreSQL": "advisory"}
PROCESSES = 4
# Makes each hold last over 100 ms. Until then, etcd may not yet serve the watch of its own Go mutex.
HAND_OFF_DELAY = 0.02
# Seconds after which a peer's remaining waiters are abandoned.
MAX_DRAIN = 5
# Leasehold serves every waiter, which takes minutes for the longest queue on etcd.
MAX_OWN_DRAIN = 600

# The number of grants, and the milliseconds for each.
Timing = tuple[float, float]
# How many wait, and whether they are "waiters" for a mutex or "readers".
Crowd = tuple[int, str]
CROWDS = ((100, "waiters"), (1000, "waiters"))


def start(store: str, folder: Path, stack: ExitStack) -> Sequence[Server]:
    match store:
        case "quorum":
            return [stack.enter_context(Redis(folder)) for _ in range(5)]
        case "etcd":
            return [stack.enter_context(Etcd(folder, "--unsafe-no-fsync"))]
        case "Consul":
            return [stack.enter_context(Consul(folder))]
        case _:
            return [stack.enter_context(Postgres("--fsync=off", Postgres.COUNT_REQUESTS))]


def costs(servers: Sequence[Server], clients: list[Client], work: Callable[[], Timing]) -> Metrics:
    def cpu_ms() -> list[float]:
        return [1e3 * sum(process.cpu_seconds() for process in group) for group in (servers, clients)]

    requests, before = sum(server.requests() for server in servers), cpu_ms()
    grants, each = work()
    after = cpu_ms()
    return {
        PER_GRANT: each,
        "requests": (sum(server.requests() for server in servers) - requests) / grants,
        "server CPU ms": (after[0] - before[0]) / grants,
        "client CPU ms": (after[1] - before[1]) / grants,
    }


def free(client: Client, seconds: float) -> Timing:
    reply = client.ask("cycle", next(measure.NAMES), 1, seconds)
    return reply["cycles"], reply["p50"] * 1e3


def hand_off(clients: list[Client], seconds: float) -> Timing:
    metrics = measure.hand_off(clients[0], clients[1], 4 * seconds, HAND_OFF_DELAY)
    return metrics["hand-offs"] + 1, metrics[P50]


def line_up(holder: Client, clients: list[Client], count: int) -> None:
    name = next(measure.NAMES)
    holder.ask("lock", name)
    for client in clients:
        client.ask("contend", name, count // len(clients))
    time.sleep(0.3 + count / 1000)
    if not holder.library.polls:
        wait_until_idle(*clients)


def drain(holder: Client, clients: list[Client]) -> Timing:
    """Each waiter gets the lock once."""
    is_peer = holder.library.language == "go"
    for client in clients:
        client.send(f"drain {MAX_DRAIN}" if is_peer else "stop")
    released = holder.ask("release", 0.02)
    replies = [client.receive(MAX_OWN_DRAIN) for client in clients]
    took = time.monotonic() - released
    # Waiters that poll a quorum can split every vote. The figures are then a lower bound.
    grants = max(1, sum(reply if is_peer else sum(map(len, reply)) for reply in replies))
    return grants, took * 1e3 / grants


def turn(run: Run, store: str, name: str, servers: Sequence[Server], crowds: Sequence[Crowd]) -> None:
    urls = run.urls(name, servers)
    # New processes for each crowd, because abandoned waiters go on.
    for count, kind in ((0, ""), *crowds):
        with ExitStack() as stack:
            variant = ":default" if name == "redsync" else ""
            holder, *clients = (
                stack.enter_context(Client(name, urls, variant=variant)) for _ in range(PROCESSES + 1)
            )
            measure.warm_up([holder, *clients])
            if kind == "readers":
                for client in clients:
                    client.ask("mode", "shared")
            if count:
                line_up(holder, clients, count)
                cases = {f"{count:,} {kind}": partial(drain, holder, clients)}
            else:
                cases = {
                    "free lock": partial(free, clients[0], run.seconds),
                    "hand-off": partial(hand_off, clients, run.seconds),
                }
            for case, work in cases.items():
                run.record(f"{store}, {case}", name, costs(servers, clients, work))


def take_turns(run: Run, store: str, crowds: Sequence[Crowd], own_crowds: Sequence[Crowd] = ()) -> None:
    """Only Leasehold gets `own_crowds`."""
    for name in run.turns([name for name in run.names if library_of(name) in ("leasehold", PEERS[store])]):
        # New servers too, or the sessions of one client would expire during the turn of the next.
        with tempfile.TemporaryDirectory(dir=run.folder) as folder, ExitStack() as stack:
            chosen = crowds if name == PEERS[store] else (*crowds, *own_crowds)
            turn(run, store, name, start(store, Path(folder), stack), chosen)


def compare(run: Run) -> None:
    for store, peer in PEERS.items():
        if peer in run.names:
            take_turns(run, store, CROWDS)


def etcd_queues(run: Run) -> None:
    take_turns(run, "etcd", CROWDS, [(1000, "readers")])


def long_etcd_queue(run: Run) -> None:
    take_turns(run, "etcd", [(10_000, "waiters")])
