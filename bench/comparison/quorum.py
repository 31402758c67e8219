"""A quorum of five Redis servers under contention, and with a node that is dead, frozen or distant."""

import itertools
import sys
import time
from contextlib import ExitStack
from functools import partial

from . import measure, overload, peers
from .clients import Client
from .overload import OVERLOAD, Call, processes
from .processes import BenchError
from .results import Metrics
from .run import Run
from .servers import DelayedRedis, Redis

NODES = 5
PROCESSES = 8
# About this many callers arrive within BURST seconds, and are still waiting when the node fails.
CALLERS = 100
BURST = 0.2
# Seconds that a distant node adds to each round trip.
DISTANCE = 0.02
# Seconds in which a client sets a frozen node aside.
NOTICE = 2
# About this many callers of one process arrive within a millisecond.
CROWD = 10_000


def free(run: Run) -> None:
    """Each cycle has a new name, so every node is the queue node of a fifth of them."""
    near = run.redis(NODES)
    far: list[Redis] = [run.stack.enter_context(DelayedRedis(run.folder, node, DISTANCE)) for node in near]
    cases = {"all near": near, "all distant": far, "one distant": far[:1] + near[1:], "one frozen": near}
    for case, servers in cases.items():
        with ExitStack() as stack:
            clients = {name: stack.enter_context(Client(name, run.urls(name, servers))) for name in run.names}
            measure.warm_up(list(clients.values()))
            if case == "one frozen":
                stack.enter_context(near[0].frozen())
                measure.free(list(clients.values()), 1, NOTICE, fresh=True)
            cycles = partial(measure.free, fresh=True)
            run.interleave(case, {name: partial(cycles, [client], 1) for name, client in clients.items()})


def contend(clients: list[Client], seconds: float) -> peers.Timing:
    name, start = next(measure.NAMES), time.monotonic()
    for client in clients:
        client.ask("contend", name, 1)
    time.sleep(seconds)
    holders, _ = measure.stop(clients, start, float("inf"))
    return len(holders), (time.monotonic() - start) * 1e3 / len(holders)


def contention(run: Run) -> None:
    servers = run.redis(NODES)
    for name in run.turns(run.names):
        with processes(name, run.urls(name, servers), PROCESSES, [f"work {OVERLOAD.work}"]) as clients:
            run.record(PROCESSES, name, peers.costs(servers, clients, partial(contend, clients, run.seconds)))


def idle_times(calls: list[Call], work: float = OVERLOAD.work) -> Metrics:
    grants = sorted(call.answered for call in calls if call.outcome == "completed")
    instants = [min(call.called for call in calls), *grants, max(call.answered for call in calls)]
    gaps = sorted([0, 0, *(end - start - work for start, end in itertools.pairwise(instants))])
    return {
        "longest idle s": gaps[-1],
        "next longest s": gaps[-2],
        "% served": 100 * len(grants) / len(calls),
    }


def faults(run: Run) -> None:
    """`run.seconds` is each caller's limit."""
    for fault, name in itertools.product(("dies", "freezes"), run.turns(run.names)):
        with ExitStack() as stack:
            servers = [stack.enter_context(Redis(run.folder)) for _ in range(NODES)]
            urls, lock = run.urls(name, servers), next(measure.NAMES)
            clients = stack.enter_context(processes(name, urls, PROCESSES, [f"work {OVERLOAD.work}"]))
            for client in clients:
                client.send("arrive", lock, CALLERS / BURST / PROCESSES, BURST, run.seconds)
            time.sleep(2 * BURST)
            _, queue_node = max((server.bytes_of(lock), at) for at, server in enumerate(servers))
            if fault == "dies":
                servers[queue_node].child.kill()
            else:
                stack.enter_context(servers[queue_node].frozen())
            calls = [Call(*call) for client in clients for call in client.receive(run.seconds)]
            run.record(fault, name, idle_times(calls))


def burst(run: Run) -> None:
    """`run.seconds` is each caller's limit."""
    for name in run.turns(run.names):
        with ExitStack() as stack:
            servers = [stack.enter_context(Redis(run.folder)) for _ in range(NODES)]
            [client] = stack.enter_context(processes(name, run.urls(name, servers), 1, []))
            client.send("arrive", next(measure.NAMES), CROWD * 1000, 0.001, run.seconds)
            try:
                calls = [Call(*call) for call in client.receive(run.seconds)]
            except BenchError as error:
                if name == "leasehold":
                    raise
                # An earlier version may never recover. It then has no row.
                print(f", {error}", end="", file=sys.stderr)
                continue
            totals = {
                "total s": max(call.answered for call in calls) - min(call.called for call in calls),
                "errors": sum(call.outcome == "failed" for call in calls),
            }
            run.record(f"{CROWD:,}", name, idle_times(calls, work=0) | totals)


def overloaded(run: Run) -> None:
    servers = run.redis(NODES, OVERLOAD.round_trip)
    overload.overload(run, {name: run.urls(name, servers) for name in run.names}, ["mutex"])
