"""The README's example as the handler of a web request: in a rush of buyers who leave, and on a free lock."""

from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from . import overload
from .clients import Client
from .results import CYCLES, P50, REQUESTS_PER_CYCLE, Metrics
from .run import Run
from .servers import Redis

# The limit is how long a buyer stays.
SALE = overload.Workload(round_trip=0.001, work=0.02, limit=2)
LOAD = 3
# The README's limit.
MAX_WAIT = "max-wait 1"
# The names of the two calls in `spawn`.
SPAWN = "leasehold"
RUN = "leasehold, run"


class Handler(NamedTuple):
    library: str
    variant: str
    requests: list[str]


HANDLERS = {
    "leasehold": Handler("leasehold", ":spawn", [MAX_WAIT]),
    "leasehold, without max_wait": Handler("leasehold", ":spawn", []),
    "leasehold, run without max_wait": Handler("leasehold", ":run", []),
    "rslock": Handler("rslock", ":handler", [MAX_WAIT]),
}


def sale(run: Run) -> None:
    """All handlers get the same load: a multiple of the capacity of the first library, normally Leasehold."""
    servers, work = run.redis(delay=SALE.round_trip), f"work {SALE.work}"
    labels = [label for label, handler in HANDLERS.items() if handler.library in run.names]
    for count in run.grid.processes:
        first = run.names[0]
        with overload.processes(first, run.urls(first, servers), count, [work]) as clients:
            capacity = overload.capacity_of(clients, "mutex", run.seconds)
        for label in run.turns(labels):
            library, variant, requests = HANDLERS[label]
            urls = run.urls(library, servers)
            with overload.processes(library, urls, count, [work, *requests], variant) as clients:
                metrics = overload.open_loop(clients, LOAD * capacity, SALE.limit, run.seconds)
                run.record(count, label, overload.share_of(capacity, metrics))


def counted_cycles(server: Redis, client: Client, workers: int, seconds: float) -> Metrics:
    before = server.requests()
    client.send("cycle", f"free-{client.child.pid}", workers, seconds)
    reply = client.receive(seconds)
    return {
        P50: reply["p50"] * 1e3,
        "p99 ms": reply["p99"] * 1e3,
        CYCLES: reply["cycles"] / reply["seconds"],
        REQUESTS_PER_CYCLE: (server.requests() - before) / reply["cycles"],
    }


def spawn(run: Run) -> None:
    """`lock` and `spawn` beside `run`, first without a limit and then both with the README's."""
    [server] = run.redis()
    urls = run.urls("leasehold", [server])
    for remark, requests in (("", []), (", max_wait", [MAX_WAIT])):
        with ExitStack() as stack:
            clients = {
                name: stack.enter_context(overload.processes("leasehold", urls, 1, requests, variant))[0]
                for name, variant in ((SPAWN, ":spawn"), (RUN, ":run"))
            }
            for workers in (1, 64):
                steps = {name: partial(counted_cycles, server, clients[name], workers) for name in clients}
                run.interleave(f"{workers}{remark}", steps)
