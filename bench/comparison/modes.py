"""The scenarios for read locks and semaphores."""

import math
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from . import measure
from .clients import Client
from .results import CHANGES, Metrics
from .run import Run
from .servers import Redis

HOLDERS = 10_000
# A JVM counts as warm once its compilers are busy for less than this share of the time.
WARM_SHARE = 0.05
MAX_WARM_UP_SECONDS = 35


def warm_up(client: Client, *measurements: Callable[[float], Metrics]) -> None:
    """Repeats the measurements until a JVM has compiled their code."""
    if client.library.language != "java":
        return
    start, share = time.monotonic(), 1.0
    while share >= WARM_SHARE and time.monotonic() - start < MAX_WARM_UP_SECONDS:
        compiled, began = client.ask("compiled"), time.monotonic()
        for measurement in measurements:
            measurement(2 / len(measurements))
        share = (client.ask("compiled") - compiled) / (time.monotonic() - began)
    seconds = time.monotonic() - start
    print(f", JVM compiles {share:.0%} of the time after {seconds:.0f} s", end="", file=sys.stderr)


def cycle(client: Client, mode: str, workers: int, seconds: float) -> Metrics:
    client.ask("mode", mode)
    return measure.free([client], workers, seconds)


def contend(client: Client, seconds: float) -> Metrics:
    client.ask("mode", "permits 4")
    metrics = measure.contention([client], 64, seconds)
    del metrics[CHANGES]
    return metrics


def throughput(run: Run) -> None:
    servers = run.redis()
    clients = {name: run.clients(name, servers)[0] for name in run.names}
    cases = {
        f"free {label}, {workers}": (mode, workers)
        for label, mode in (("permit", "permits 4"), ("read lock", "shared"))
        for workers in (1, 64)
    }
    for client in clients.values():
        warm_up(client, *(partial(cycle, client, *case) for case in cases.values()))
    for case, (mode, workers) in cases.items():
        measurements = {name: partial(cycle, client, mode, workers) for name, client in clients.items()}
        if "leasehold" in clients:
            measurements["leasehold, exclusive"] = partial(cycle, clients["leasehold"], "exclusive", workers)
        run.interleave(case, measurements)
    for client in clients.values():
        warm_up(client, partial(contend, client))
    for name in run.turns(run.names):
        # A round must be much longer than a wait.
        run.record("4 permits, 64", name, contend(clients[name], 4 * run.seconds))


def holders(run: Run) -> None:
    ttl = math.ceil(run.seconds)
    for name in run.turns(run.names):
        modes = {"locks": "exclusive", "readers of one name": "shared"}
        # Redisson does not renew permits.
        if name == "leasehold":
            modes["permits of one name"] = f"permits {HOLDERS}"
        with ExitStack() as stack:
            pairs = {}
            for case, mode in modes.items():
                server = stack.enter_context(Redis(run.folder))
                client = stack.enter_context(Client(name, run.urls(name, [server]), ttl))
                client.ask("mode", mode)
                client.send("keep", "held", HOLDERS)
                pairs[case] = server, client
            for case, metrics in renewal_cost(pairs, ttl).items():
                run.record(case, name, metrics)


def renewal_cost(pairs: dict[str, tuple[Redis, Client]], seconds: float) -> dict[str, Metrics]:
    """Waits for the replies to `keep`, then measures all servers at once."""

    def counters() -> list[tuple[float, float, int]]:
        return [(time.monotonic(), redis.cpu_seconds(), redis.script_calls()) for redis, _ in pairs.values()]

    for _, client in pairs.values():
        client.receive()
    before = counters()
    time.sleep(seconds)
    measured = {}
    for (case, (_, client)), old, new in zip(pairs.items(), before, counters(), strict=True):
        elapsed, cpu, calls = (end - start for start, end in zip(old, new, strict=True))
        measured[case] = {
            "server CPU ms/s": cpu * 1e3 / elapsed,
            "script calls/s": calls / elapsed,
            "lost": HOLDERS - client.ask("kept"),
        }
    for metrics in measured.values():
        metrics["CPU relative to locks"] = metrics["server CPU ms/s"] / measured["locks"]["server CPU ms/s"]
    return measured
