"""The run of one scenario: its settings, its processes and the order of its rounds."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from .clients import Client, library_of
from .results import Case, Metrics
from .servers import DelayedRedis, Redis, Server

WARM_UP_SECONDS = 0.3

# Measures for this many seconds.
Measurement = Callable[[float], Metrics]


@dataclass(frozen=True)
class Grid:
    """The cases of the open loops, and of `faults`."""

    locks: list[str]
    processes: list[int]
    loads: list[float]
    rates: list[int]
    has_variants: bool
    faults: list[str]


@dataclass
class Run:
    names: list[str]
    rounds: int
    seconds: float
    grid: Grid
    url_options: str
    leasehold: Path
    folder: Path
    stack: ExitStack
    cases: dict[str, Case] = field(default_factory=dict)

    def redis(self, count: int = 1, delay: float = 0) -> list[Redis]:
        """Starts servers that last for the scenario. Each round trip takes `delay` seconds longer."""
        servers = [self.stack.enter_context(Redis(self.folder)) for _ in range(count)]
        if delay:
            return [self.stack.enter_context(DelayedRedis(self.folder, server, delay)) for server in servers]
        return servers

    def clients(self, name: str, servers: list[Redis], count: int = 1, variant: str = "") -> list[Client]:
        """Starts clients that last for the scenario."""
        urls = self.urls(name, servers)
        return [self.stack.enter_context(Client(name, urls, variant=variant)) for _ in range(count)]

    def urls(self, name: str, servers: Sequence[Server]) -> list[str]:
        if library_of(name) != "leasehold":
            return [server.url for server in servers]
        urls = [f"{server.url}?{self.url_options}".removesuffix("?") for server in servers]
        return urls if len(urls) == 1 else ["quorum:?" + "&".join(f"node={quote(url, ':/')}" for url in urls)]

    def turns(self, names: list[str]) -> Iterator[str]:
        """All names once per round. Each round starts one name later."""
        for first in range(self.rounds):
            yield from (names[(first + at) % len(names)] for at in range(len(names)))

    def record(self, case: str | int, name: str, metrics: Metrics) -> None:
        self.cases.setdefault(str(case), {}).setdefault(name, []).append(metrics)

    def interleave(self, case: str | int, measurements: Mapping[str, Measurement]) -> None:
        """Runs a warm-up round, then records the others. A name is `CLIENT` or `CLIENT, REMARK`."""
        names = [name for name in measurements if name.partition(",")[0] in self.names]
        for name in names:
            measurements[name](min(self.seconds, WARM_UP_SECONDS))
        for name in self.turns(names):
            self.record(case, name, measurements[name](self.seconds))
