"""A holder and a rival of each library meet a fault. Do both believe that they have the lock?"""

import itertools
import math
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from . import network, sites
from .clients import Client, library_of
from .results import Metrics
from .run import Run

CLIENTS = ("leasehold", "redisson", "redsync", "redis-py", "rslock")
OVERLAP, HELD, KEPT, OUTAGE = "overlap s", "held at the fault", "kept the lock", "added outage s"
RESTART, SNAPSHOT = "restart without data", "restart from an old snapshot"
LAG, PARTITION, FROZEN = "lagging replica promoted", "master partitioned", "holder frozen"
FLUSH, MOVED = "flush", "name moved"
# The words of `--faults`.
FAULTS = {
    "restart": RESTART,
    "snapshot": SNAPSHOT,
    "lag": LAG,
    "partition": PARTITION,
    "flush": FLUSH,
    "moved": MOVED,
    "frozen": FROZEN,
}
TTL = 30
# For how many seconds a trial goes on once the store works again, or the holder has resumed.
SPANS = {RESTART: 10, SNAPSHOT: 10, LAG: 12, PARTITION: TTL, FLUSH: 10, MOVED: TTL + 5, FROZEN: 1}
# Seconds between two attempts to lock, and between two looks at a Leasehold guard, which send no request.
POLL_INTERVAL = 0.1
# Seconds between a peer's renewals. This is Leasehold's own interval.
RENEWAL_INTERVAL = TTL / 10
# The range of seconds from the holders' locks to the fault. Leasehold does not protect a lock from a flush before its
# first renewal, which comes within 1.5 s.
DELAYS = dict.fromkeys(SPANS, (1, 1 + RENEWAL_INTERVAL)) | {LAG: (1, 2), FLUSH: (2, 2 + RENEWAL_INTERVAL)}
PARALLEL_TRIALS = 8
# Starting the clients is the only heavy work. One trial does it at a time, so as not to starve the others.
STARTING = threading.Lock()

# Waits until the store accepts a plain write after the fault, and returns that instant.
Recovery = Callable[[], float]


@dataclass
class Player:
    """A process that tries to get a lock, and then holds it until its library says otherwise."""

    client: Client
    name: str
    check_interval: float
    granted: float = math.inf
    lost: float = math.inf
    # When it first got a lock that nobody else wants, after the fault.
    served: float = math.inf
    has_lock: threading.Event = field(default_factory=threading.Event)

    def warm_up(self) -> None:
        names = (f"warm-{self.client.child.pid}-{number}" for number in itertools.count())
        sites.until(f"{self.name} works", lambda: self.client.ask("try", next(names)))

    def play(self, stop: threading.Event, is_rival: bool) -> None:
        due, expiry = 0.0, math.inf
        for turn in itertools.count():
            if is_rival and self.served == math.inf and self.client.ask("try", f"{self.name}-free-{turn}"):
                self.served = time.monotonic()
            if self.lost == math.inf and (asked := time.monotonic()) >= due:
                answer = self.client.ask("check" if self.has_lock.is_set() else "try", self.name)
                now = time.monotonic()
                if answer:
                    self.granted, expiry = min(self.granted, now), asked + TTL
                    self.has_lock.set()
                elif self.has_lock.is_set() and (answer is False or now >= expiry):
                    # A holder that gets no answer trusts its lease, and no more.
                    self.lost = min(now, expiry)
                if self.has_lock.is_set():
                    due = asked + self.check_interval
            if stop.wait(POLL_INTERVAL):
                return


def judge(holder: Player, rival: Player, fault: float, recovered: float, end: float) -> Metrics:
    was_held = holder.granted < fault
    return {
        OVERLAP: max(0, min(holder.lost, rival.lost, end) - max(holder.granted, rival.granted)),
        HELD: was_held,
        KEPT: was_held and min(holder.lost, rival.granted) > end,
        OUTAGE: max(0, rival.served - recovered),
    }


class Trial:
    """All libraries meet the same fault at once, each with a lock of its own."""

    def __init__(self, fault: str, names: list[str], template: Path, stack: ExitStack) -> None:
        self.fault, self.stack, self.has_failover = fault, stack, fault in (LAG, PARTITION)
        *self.hosts, self.near, self.far = network.hosts(5, stack)
        # The servers that the fault hits.
        self.victims: list[sites.Node] = []
        self.named = sites.NamedMaster(self.hosts, stack) if fault == MOVED else None
        # The URLs of each row, and its recovery unless the store goes on working.
        self.stores: dict[str, tuple[list[str], Recovery | None]] = dict.fromkeys(
            (name for name in names if name == library_of(name)), self.redis()
        )
        if "redsync" in names and fault != MOVED:
            self.add_redlock()
        if "leasehold" in names and fault not in (FLUSH, MOVED):
            self.stores["leasehold, PostgreSQL"] = self.postgres(template)
        # The clients of each row's holder and rival.
        sides = {row: (row.partition(",")[0],) * 2 for row in self.stores}
        for row, earlier in itertools.product([*sides], names):
            if sides[row][0] == library_of(earlier) != earlier:
                for side, pair in ("holder", (earlier, "leasehold")), ("rival", ("leasehold", earlier)):
                    mixed = f"{row}, {side} {earlier}"
                    sides[mixed], self.stores[mixed] = pair, self.stores[row]
        self.sides = sides
        with STARTING:
            self.holders = {row: self.player(row, holder, self.near) for row, (holder, _) in sides.items()}
            # A rival that had connected before the move would stay with the holder on the old master.
            self.rivals = {} if self.named else self.start_rivals()
            for player in (*self.holders.values(), *self.rivals.values()):
                player.warm_up()

    def redis(self) -> tuple[list[str], Recovery]:
        if self.named:
            return [self.named.url], self.named.replica.recover
        if not self.has_failover:
            server = sites.Redis(self.hosts[0], 6379, self.stack)
            self.victims.append(server)
            return [server.url], server.recover
        sentinel = sites.Sentinel(self.hosts, self.stack)
        self.victims += [sentinel.master, sentinel.sentinels[0]]
        return [sentinel.url], sentinel.recover

    def add_redlock(self) -> None:
        nodes = [sites.Redis(host, 6380, self.stack) for host in self.hosts]
        self.victims.append(nodes[0])
        self.stores["redsync, Redlock"] = [node.url for node in nodes], None
        if self.fault in (RESTART, SNAPSHOT, FLUSH):
            nodes = [sites.Redis(host, 6381, self.stack) for host in self.hosts]
            self.victims += nodes
            self.stores["redsync, Redlock, all nodes hit"] = [node.url for node in nodes], nodes[1].recover

    def postgres(self, template: Path) -> tuple[list[str], Recovery]:
        primary = sites.Postgres(self.hosts[0], template, self.stack)
        self.victims.append(primary)
        if not self.has_failover:
            return [f"postgres://bench@{primary.host.address}/postgres"], primary.recover
        standby = sites.Postgres(self.hosts[1], template, self.stack, primary.host)
        return [f"postgres://bench@{primary.host.address},{standby.host.address}/postgres"], standby.promote

    def player(self, row: str, name: str, host: network.Host) -> Player:
        wrapper = host.command(*self.named.name.resolver()) if self.named else host.command()
        client = Client(name, self.stores[row][0], TTL, ":faults", wrapper)
        interval = 0 if library_of(name) == "leasehold" else RENEWAL_INTERVAL
        return Player(self.stack.enter_context(client), row.replace(", ", "-").replace(" ", "-"), interval)

    def start_rivals(self) -> dict[str, Player]:
        return {row: self.player(row, rival, self.far) for row, (_, rival) in self.sides.items()}

    def prepare(self) -> None:
        """Makes the snapshot or the replicas miss the holders' locks."""
        if self.fault == SNAPSHOT:
            for node in self.victims:
                node.back_up()
        elif self.fault == LAG:
            network.cut(self.hosts[:1], self.hosts[1:])

    def strike(self, frozen: ExitStack) -> None:
        if self.fault == PARTITION:
            network.cut([self.hosts[0], self.near], [*self.hosts[1:], self.far])
        elif self.fault == FROZEN:
            for holder in self.holders.values():
                frozen.enter_context(holder.client.frozen())
        elif self.fault == FLUSH:
            for node in self.victims:
                assert isinstance(node, sites.Redis)
                node.call("FLUSHDB")
        elif self.named:
            self.named.move()
            self.rivals = self.start_rivals()
        else:
            for node in self.victims:
                node.crash()

    def repair(self) -> None:
        if self.fault == FROZEN:
            time.sleep(TTL + 3)
        elif self.fault in (RESTART, SNAPSHOT):
            time.sleep(1)
            for node in self.victims:
                node.start()

    def run(self) -> dict[str, Metrics]:
        stop = threading.Event()
        with ThreadPoolExecutor(3 * len(self.stores)) as pool, ExitStack() as stack:
            stack.callback(stop.set)
            self.prepare()
            plays = [pool.submit(holder.play, stop, False) for holder in self.holders.values()]
            # A library may refuse a lock that the replicas lack.
            for holder in self.holders.values() if self.fault != LAG else []:
                sites.until(f"{holder.name} has its lock", holder.has_lock.is_set)
            time.sleep(random.uniform(*DELAYS[self.fault]))
            with ExitStack() as frozen:
                fault = time.monotonic()
                self.strike(frozen)
                plays += [pool.submit(rival.play, stop, True) for rival in self.rivals.values()]
                self.repair()
            resumed = time.monotonic()
            waits = {it: pool.submit(it) for it in {it for _, it in self.stores.values()} if it}
            recovered = {it: wait.result() for it, wait in waits.items()}
            time.sleep(SPANS[self.fault])
            end = time.monotonic()
        for play in plays:
            play.result()
        for holder in self.holders.values() if self.fault == FROZEN else []:
            # It was frozen in its critical section.
            holder.lost = max(holder.lost, resumed)
        return {
            row: judge(self.holders[row], self.rivals[row], fault, recovered[it] if it else fault, end)
            for row, (_, it) in self.stores.items()
        }


def compare(run: Run) -> None:
    template = sites.postgres_template(run.folder)

    def trial(fault: str) -> dict[str, Metrics]:
        with ExitStack() as stack:
            return Trial(fault, run.names, template, stack).run()

    faults = [FAULTS[word] for word in run.grid.faults] * run.rounds
    with ThreadPoolExecutor(PARALLEL_TRIALS) as pool:
        # After a failure, `map` cancels the trials that have not begun.
        for fault, rows in zip(faults, pool.map(trial, faults), strict=True):
            for row, metrics in rows.items():
                run.record(fault, row, metrics)
