"""Waiting for a mutex on Consul: who gets a turn, what a turn costs, and how long a free lock stays idle."""

import random
import time
from contextlib import ExitStack
from functools import partial

from . import measure, peers
from .clients import Client
from .overload import OVERLOAD, closed_loop, processes
from .processes import wait_until_idle
from .results import GRANTS, Metrics
from .run import Run
from .servers import Consul, Delay

# Seconds for which the worker holds the lock.
WORK = 0.1
WAITS = 3
HOLD = f"work {OVERLOAD.work}"
# The round trip of each replica, in milliseconds.
DISTANCES = (0, 2, 10, 40)
CROWD = 100
KILLED = (1, 3, 20)
NEARBY = 4
# Seconds in which new waiters reach the server and join its queue.
SETTLE = 0.5


def behind(worker: Client, waiter: Client) -> Metrics:
    name, waits = next(measure.NAMES), []
    worker.ask("contend", name, 1)
    for _ in range(WAITS):
        time.sleep(random.uniform(WORK, 3 * WORK))
        waits.append((time.monotonic(), waiter.ask("lock", name)))
        waiter.ask("release", 0)
    [turns] = worker.ask("stop")
    return {
        "longest wait s": max(end - start for start, end in waits),
        "most turns of the worker": max(sum(start < at < end for _, at in turns) for start, end in waits),
    }


def alone(worker: Client, seconds: float) -> Metrics:
    """The median cycle has no pause."""
    reply = worker.ask("cycle", next(measure.NAMES), 1, seconds)
    return {"% lost": 100 * (1 - reply["cycles"] * reply["p50"] / reply["seconds"])}


def looping(run: Run) -> None:
    server = run.stack.enter_context(Consul(run.folder))
    for name in run.turns(run.names):
        with processes(name, [server.url], 1, [f"work {WORK}"]) as [worker]:
            for ms in (2, 40):
                with Delay(server, ms / 1e3) as proxy, processes(name, [proxy.url], 1, []) as [waiter]:
                    run.record(f"{ms} ms away", name, behind(worker, waiter))
            run.record("none", name, alone(worker, run.seconds))


def start_loops(clients: list[Client]) -> None:
    """Returns once each client's worker is looping on the same new lock."""
    name = next(measure.NAMES)
    for client in clients:
        client.ask("contend", name, 1)
    time.sleep(SETTLE)


def shares_of(replicas: list[Client], seconds: float) -> Metrics:
    start_loops(replicas)
    start = time.monotonic()
    time.sleep(seconds)
    holders, _ = measure.stop(replicas, start, start + seconds)
    percents = {f"% at {ms} ms": 100 * holders.count(at) / len(holders) for at, ms in enumerate(DISTANCES)}
    return percents | {GRANTS: len(holders) / seconds}


def shares(run: Run) -> None:
    server = run.stack.enter_context(Consul(run.folder))
    urls = [run.stack.enter_context(Delay(server, ms / 1e3)).url if ms else server.url for ms in DISTANCES]
    for name in run.turns(run.names):
        with ExitStack() as stack:
            replicas = [stack.enter_context(processes(name, [url], 1, [HOLD]))[0] for url in urls]
            run.record(len(replicas), name, shares_of(replicas, run.seconds))


def crowd(server: Consul, clients: list[Client], seconds: float) -> Metrics:
    """Counts only while all clients loop, because the last grants of a shrinking crowd are cheaper."""
    start_loops(clients)
    before = server.requests()
    start = time.monotonic()
    time.sleep(seconds)
    after = server.requests()
    end = time.monotonic()
    holders, _ = measure.stop(clients, start, end)
    return {
        "requests per grant": (after - before) / len(holders),
        GRANTS: len(holders) / (end - start),
        "clients served": len(set(holders)),
    }


def requests(run: Run) -> None:
    for name in run.turns(run.names):
        # A new server for each turn, because Consul counts a blocking query only when it ends.
        with Consul(run.folder) as server:
            with processes(name, [server.url], 1, []) as [client]:
                cycles = partial(peers.free, client, run.seconds / 5)
                run.record("free lock", name, peers.costs([server], [client], cycles))
            with processes(name, [server.url], CROWD, [HOLD]) as clients:
                run.record(f"{CROWD} clients", name, crowd(server, clients, run.seconds))


def idle_behind(holder: Client, doomed: list[Client], survivor: Client) -> Metrics:
    name = next(measure.NAMES)
    holder.ask("lock", name)
    for waiters in (doomed, [survivor]):
        for waiter in waiters:
            waiter.send("lock", name)
        time.sleep(SETTLE)
        wait_until_idle(*waiters)
    for waiter in doomed:
        waiter.child.kill()
        waiter.child.wait()
    released = holder.ask("release", 0)
    granted = survivor.receive()
    survivor.ask("release", 0)
    return {"idle s": granted - released}


def killed(run: Run) -> None:
    server = run.stack.enter_context(Consul(run.folder))
    for count in KILLED:
        for name in run.turns(run.names):
            with processes(name, [server.url], count + 2, []) as [holder, survivor, *doomed]:
                run.record(count, name, idle_behind(holder, doomed, survivor))


def rate(run: Run) -> None:
    server = run.stack.enter_context(Consul(run.folder))
    for work in (0, OVERLOAD.work):
        for name in run.turns(run.names):
            with processes(name, [server.url], NEARBY, [f"work {work}"]) as clients:
                run.record(f"{work * 1e3:g} ms", name, closed_loop(clients, NEARBY, run.seconds))
