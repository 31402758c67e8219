"""A worker that locks in a loop on Consul: how long it keeps a waiter out, and what its pauses cost it."""

import random
import time

from . import measure
from .clients import Client
from .overload import processes
from .results import Metrics
from .run import Run
from .servers import Consul, Delay

# Seconds for which the worker holds the lock.
WORK = 0.1
WAITS = 3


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
