"""Single measurements: each function takes running clients and returns the metrics of one round."""

import itertools
import math
import random
import select
import statistics
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from .clients import Client
from .processes import ENVIRONMENT, TIMEOUT, BenchError, Command, wait_until_idle
from .results import (
    BYTES_PER_NAME,
    CHANGES,
    CPU,
    CYCLES,
    GRANTS,
    P50,
    PER_HAND_OFF,
    RECOVERY,
    SERVER_PER_HAND_OFF,
    SERVER_PER_LOCK,
    STEADY_MEMORY,
    Metrics,
    percentile,
)
from .servers import Redis

# Seconds in which a waiter reaches the server and goes to sleep.
SETTLE = 0.004
# No library needs more round trips for that.
JOIN_ROUND_TRIPS = 6
# A random delay of up to this many seconds keeps an event out of phase with a waiter's polls.
POLL_JITTER = 0.2

NAMES = (f"bench-{number}" for number in itertools.count())


def free(
    clients: list[Client], workers: int, seconds: float, fresh: bool = False, server: Redis | None = None
) -> Metrics:
    """With a `server`, also measures its processor time."""
    before = server.cpu_seconds() if server else 0
    for client in clients:
        client.send("cycle", "*" if fresh else f"free-{client.child.pid}", workers, seconds)
    replies = [client.receive(seconds) for client in clients]
    cycles = sum(reply["cycles"] for reply in replies)
    metrics = {
        P50: statistics.median(reply["p50"] for reply in replies) * 1e3,
        "p99 ms": max(reply["p99"] for reply in replies) * 1e3,
        CYCLES: cycles / max(reply["seconds"] for reply in replies),
    }
    if server:
        metrics[SERVER_PER_LOCK] = (server.cpu_seconds() - before) * 1e6 / cycles
    return metrics


def warm_up(clients: list[Client], workers: int = 1) -> None:
    """Opens connections and loads scripts."""
    free(clients, workers, 0.1)


def memory(server: Redis, client: Client, count: int) -> Metrics:
    """What `count` names leave on the server, and what that amounts to once keys expire as fast as they come."""
    workers = 16
    client.ask("cycle", "*", workers, TIMEOUT, 4)
    before = server.used_bytes()
    names = client.ask("cycle", "*", workers, TIMEOUT / 2, count // workers)["cycles"]
    each, seconds = max(0, server.used_bytes() - before) / names, server.seconds_left()
    return {BYTES_PER_NAME: each, "minutes kept": seconds / 60, STEADY_MEMORY: 100 * seconds * each / 1e6}


def hand_off(holder: Client, waiter: Client, seconds: float, delay: float = 0) -> Metrics:
    name, jitter = next(NAMES), POLL_JITTER if waiter.library.polls else 0
    settle = SETTLE + JOIN_ROUND_TRIPS * delay
    times: list[float] = []
    holder.ask("lock", name)
    # A fixed count: stopping by the clock would give slow hand-offs more weight.
    for _ in range(math.ceil(seconds / (2 * settle + jitter))):
        waiter.send("lock", name)
        holder.send("release", settle + random.uniform(0, jitter))
        times.append((waiter.receive() - holder.receive()) * 1e3)
        holder, waiter = waiter, holder
    holder.ask("release", 0)
    return {P50: statistics.median(times), "slowest ms": max(times), "hand-offs": len(times)}


def stop(clients: list[Client], start: float, end: float) -> tuple[list[int], list[float]]:
    """Stops the workers. Returns the sequence of holders in the interval, and the waits that overlap it."""
    for client in clients:
        client.send("stop")
    workers = [waits for client in clients for waits in client.receive()]
    grants = sorted((at, called, worker) for worker, waits in enumerate(workers) for called, at in waits)
    holders = [worker for at, _, worker in grants if start <= at <= end]
    if not holders:
        raise clients[0].error("got no lock in a whole round; try more --seconds")
    return holders, [at - called for at, called, _ in grants if at >= start and called <= end]


def changes(holders: list[int]) -> int:
    return sum(one != other for one, other in itertools.pairwise(holders))


def contention(clients: list[Client], workers: int, seconds: float) -> Metrics:
    name = next(NAMES)
    for client in clients:
        client.ask("contend", name, workers)
    time.sleep(seconds / 10)
    start = time.monotonic()
    time.sleep(seconds)
    holders, waits = stop(clients, start, start + seconds)
    squares = sum(count**2 for count in Counter(holders).values())
    return {
        CHANGES: changes(holders) / seconds,
        GRANTS: len(holders) / seconds,
        "wait p99 ms": percentile(waits, 99) * 1e3,
        "Jain": len(holders) ** 2 / (len(clients) * workers * squares),
    }


def waiters(server: Redis, holder: Client, client: Client, count: int, seconds: float) -> Metrics:
    name = next(NAMES)
    holder.ask("lock", name)
    client.ask("contend", name, count)
    wait_until_idle(client, server)
    holder.ask("release", 0)
    start, server_before, client_before = time.monotonic(), server.cpu_seconds(), client.cpu_seconds()
    time.sleep(seconds)
    end, server_after, client_after = time.monotonic(), server.cpu_seconds(), client.cpu_seconds()
    holders, _ = stop([client], start, end)
    # The first one came from `holder`.
    hand_offs = changes(holders) + 1
    return {
        PER_HAND_OFF: (end - start) * 1e3 / hand_offs,
        SERVER_PER_HAND_OFF: (server_after - server_before) * 1e3 / hand_offs,
        "client CPU ms per hand-off": (client_after - client_before) * 1e3 / hand_offs,
        "grants per hand-off": len(holders) / hand_offs,
    }


def held(pairs: dict[int, tuple[Redis, Client]], seconds: float) -> dict[int, Metrics]:
    """Measures several numbers of locks at once, each with its own server and client."""
    for count in sorted(pairs, reverse=True):
        pairs[count][1].ask("keep", "held", count)

    def counters(server: Redis, client: Client) -> list[float]:
        return [time.monotonic(), server.cpu_seconds(), client.cpu_seconds(), server.script_calls()]

    before = {count: counters(*pair) for count, pair in pairs.items()}
    time.sleep(seconds)
    measured = {}
    for count, (server, client) in pairs.items():
        differences = (new - old for new, old in zip(counters(server, client), before[count], strict=True))
        elapsed, server_cpu, client_cpu, calls = differences
        if client.child.poll() is not None:
            raise client.error("exited")
        keys = [f"{client.library.key_prefix}held/{number}" for number in range(count)]
        measured[count] = {
            CPU: (server_cpu + client_cpu) * 1e3 / elapsed,
            "server CPU ms/s": server_cpu * 1e3 / elapsed,
            "script calls/s": calls / elapsed,
            "client MiB": client.resident_mib(),
            "lost": count - int(server.call("EXISTS", *keys)),
        }
    return measured


def recovery(holder: Client, waiter: Client) -> Metrics:
    name = next(NAMES)
    free([holder, waiter], 1, 0.01)
    acquired = holder.ask("lock", name)
    time.sleep(random.uniform(0, POLL_JITTER))
    waiter.send("lock", name)
    # At the same age for all. Only Leasehold has renewed by then, so its lease lasts longer.
    time.sleep(max(0, acquired + POLL_JITTER + 5 * SETTLE - time.monotonic()))
    killed = time.monotonic()
    holder.child.kill()
    granted = waiter.receive()
    waiter.ask("release", 0)
    return {RECOVERY: (granted - killed) * 1e3, "ms between the two grants": (granted - acquired) * 1e3}


@contextmanager
def time_limit(child: subprocess.Popen[bytes]) -> Iterator[None]:
    """`wait` with a timeout polls, which would round a measured time up."""
    limit = threading.Timer(TIMEOUT, child.kill)
    limit.start()
    try:
        yield
    finally:
        limit.cancel()
        child.kill()


def hold(words: Command, _: float) -> Metrics:
    """From the start of a `hold --stdin` to its exit. Its input is closed as soon as it has the lock."""
    start, pipe = time.monotonic(), subprocess.PIPE
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, env=ENVIRONMENT, start_new_session=True) as child:
        assert child.stdin is not None and child.stdout is not None
        with time_limit(child):
            select.select([child.stdout], [], [], TIMEOUT)
            child.stdin.close()
            child.wait()
            took = time.monotonic() - start
    if child.returncode:
        raise BenchError(f"{' '.join(map(str, words))} exited with {child.returncode}")
    return {P50: took * 1e3}


def command(words: Command, seconds: float) -> Metrics:
    end = time.monotonic() + seconds
    times: list[float] = []
    while not times or time.monotonic() < end:
        start, null = time.monotonic(), subprocess.DEVNULL
        child = subprocess.Popen(words, stdin=null, stdout=null, env=ENVIRONMENT, start_new_session=True)
        with child, time_limit(child):
            child.wait()
            times.append((time.monotonic() - start) * 1e3)
        if child.returncode:
            raise BenchError(f"{' '.join(map(str, words))} exited with {child.returncode}")
    return {P50: statistics.median(times)}
