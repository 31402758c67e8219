"""A quorum of three whose nodes are at different distances, from one client or from each."""

import asyncio
import itertools
import re
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from . import measure
from .clients import Client
from .overload import Call
from .processes import TIMEOUT
from .results import COMPLETED, Metrics, percentile
from .run import Run
from .servers import HOST, Redis

WORK = 0.005
LIMIT = 1
RATE = 10
# Seconds in which a client finds out that a node is slow.
NOTICE = 2
COMMANDS = 4


class Place(NamedTuple):
    """A client's round trips, in milliseconds."""

    queue_node: int
    other_nodes: int


SLOW = {"70 ms": [Place(70, 0)] * 2, "200 ms": [Place(200, 0)] * 2}
REGIONS = {"two regions": [Place(70, 0), Place(0, 70)]}
NEAR = {"near": [Place(0, 0)] * 2}


async def relay(port: int, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
    """Delays both directions. The password gives the round trip, so all clients rank the nodes alike."""

    async def forward(data: bytes, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while data := data or await source.read(1 << 16):
                loop.call_later(delay, write, sink, data)
                data = b""
        loop.call_later(delay, sink.close)

    def write(sink: asyncio.StreamWriter, data: bytes) -> None:
        if not sink.is_closing():
            sink.write(data)

    login = await requests.read(1 << 16)
    if not (found := re.search(rb"away(\d+)ms", login)):
        client.close()
        return
    delay = int(found[1]) / 2000
    replies, server = await asyncio.open_connection(HOST, port)
    await asyncio.gather(forward(login, requests, server), forward(b"", replies, client))


@contextmanager
def relayed(server: Redis) -> Iterator[int]:
    """Yields the port of a relay."""
    with asyncio.Runner() as runner:
        listener = runner.run(asyncio.start_server(lambda *ends: relay(int(server.port), *ends), HOST, 0))
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield listener.sockets[0].getsockname()[1]
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            listener.close()
            if relays := asyncio.all_tasks(loop):
                runner.run(asyncio.wait(relays, timeout=1))


class Site:
    def __init__(self, run: Run) -> None:
        self.servers = run.redis(3)
        self.ports = [run.stack.enter_context(relayed(server)) for server in self.servers]
        self.lock, self.queue_node = "", 0

    def client(self, name: str, place: Place) -> Client:
        times = [place.queue_node if at == self.queue_node else place.other_nodes for at in range(3)]
        nodes = (
            f"node=redis://default:away{ms}ms@{HOST}:{port}"
            for ms, port in zip(times, self.ports, strict=True)
        )
        return Client(name, ["quorum:?" + "&".join(nodes)])

    def next_lock(self) -> None:
        """Takes a new name, and sees where its waiters queue."""
        self.lock = next(measure.NAMES)
        with self.client("leasehold", Place(0, 0)) as client:
            client.ask("lock", self.lock)
            client.ask("contend", self.lock, 8)
            time.sleep(0.3)
            _, self.queue_node = max((it.bytes_of(self.lock), at) for at, it in enumerate(self.servers))
            client.ask("release", 0)
            client.ask("stop")
            leave(client)

    def serve(self, names: list[str], places: list[Place], seconds: float) -> Metrics:
        self.next_lock()
        with ExitStack() as stack:
            clients = [stack.enter_context(self.client(*it)) for it in zip(names, places, strict=True)]
            for client in clients:
                client.ask("work", WORK)
            measure.free(clients, 1, NOTICE, fresh=True)
            for client in clients:
                client.send("arrive", self.lock, RATE / len(clients), seconds, LIMIT)
            calls = [Call(*call) for client in clients for call in client.receive(seconds)]
        return {
            "% served": 100 * sum(call.outcome == "completed" for call in calls) / len(calls),
            "errors": sum(call.outcome == "failed" for call in calls),
            "wait p50 ms": percentile([call.answered - call.called for call in calls], 50) * 1e3,
        }

    def run_commands(self, name: str, place: Place, end: float) -> int:
        """Starts one process after another for a single turn, and counts the turns until `end`."""
        turns = 0
        while time.monotonic() < end:
            with self.client(name, place) as client:
                turns += client.ask("lock", self.lock) < end
                client.ask("release", WORK)
                leave(client)
        return turns


def leave(client: Client) -> None:
    """Lets it exit by itself."""
    assert client.child.stdin
    client.child.stdin.close()
    client.child.stdin = None
    client.child.wait(TIMEOUT)


def alike(run: Run, cases: dict[str, list[Place]]) -> None:
    site = Site(run)
    for case, name in itertools.product(cases, run.turns(run.names)):
        run.record(case, name, site.serve([name, name], cases[case], run.seconds))


def slow(run: Run) -> None:
    alike(run, SLOW)


def regions(run: Run) -> None:
    alike(run, REGIONS)


def mixed(run: Run) -> None:
    """One of the two processes always has the last of `--commits`, whose own row is therefore not mixed."""
    site, cases = Site(run), NEAR | SLOW
    for case, name in itertools.product(cases, run.turns(run.names)):
        run.record(case, name, site.serve([name, run.names[-1]], cases[case], run.seconds))


def commands(run: Run) -> None:
    site, cases = Site(run), {"near": Place(0, 0), "70 ms": Place(70, 0)}
    for case, name in itertools.product(cases, run.turns(run.names)):
        site.next_lock()
        end = time.monotonic() + run.seconds
        with ThreadPoolExecutor(COMMANDS) as pool:
            loops = [pool.submit(site.run_commands, name, cases[case], end) for _ in range(COMMANDS)]
        run.record(case, name, {COMPLETED: sum(loop.result() for loop in loops) / run.seconds})
