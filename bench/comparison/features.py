"""The time of each feature through each interface, at a usual size and at ten times that."""

import tempfile
from contextlib import ExitStack
from pathlib import Path

from . import measure
from .clients import Client
from .processes import TIMEOUT
from .results import P50
from .run import Run
from .servers import Postgres, Redis, SqliteFile

SIZES = {"usual": 1, "tenfold": 10}
# The usual size of each feature. bench/README.md says what it counts.
FEATURES = {
    "mutex": 1000,
    "semaphore": 100,
    "read": 100,
    "set": 10,
    "election": 1000,
    "ls": 1000,
    "jobs": 100,
    # Last, because it leaves records.
    "job": 100,
}
# The library that has each interface.
INTERFACES = {
    "async": "leasehold",
    "blocking": "leasehold",
    "with": "pyleasehold",
    "asyncio": "pyleasehold",
    "command": "leasehold",
}


def start(store: str, folder: Path, stack: ExitStack) -> str:
    if store == "Redis":
        return stack.enter_context(Redis(folder)).url
    if store == "PostgreSQL":
        return stack.enter_context(Postgres("--fsync=off")).url
    return SqliteFile(Path(stack.enter_context(tempfile.TemporaryDirectory(dir=folder)))).url


def arguments(feature: str, size: int) -> list[str]:
    """The command's. Like the clients, it uses the names that `populate` has prepared."""
    if feature in ("ls", "jobs"):
        return [feature]
    options = {
        "mutex": ["mutex"],
        "semaphore": ["--permits", str(size + 1), "semaphore"],
        "read": ["--shared", "read"],
        "set": [f"set/{number}" for number in range(size)],
        "election": ["--campaign", "election"],
        "job": ["--once-per", "1h", "--slot", next(measure.NAMES), "job/0"],
    }
    return ["run", "-q", *options[feature], "--", "true"]


class Site:
    """A new store, in which another process holds the locks and has run the jobs of one size."""

    def __init__(self, run: Run, store: str, factor: int, stack: ExitStack) -> None:
        self.run, self.factor, self.url = run, factor, start(store, run.folder, stack)
        self.clients = {
            name: stack.enter_context(Client(name, [self.url], variant=":features")) for name in run.names
        }
        others = stack.enter_context(Client("leasehold", [self.url], variant=":features"))
        for feature in ("mutex", "semaphore", "read", "job"):
            others.send("populate", feature, FEATURES[feature] * factor)
            others.receive(TIMEOUT)

    def milliseconds(self, feature: str, interface: str) -> float:
        size = FEATURES[feature] * self.factor
        if interface == "command":
            # Only once, because a slot runs only once.
            return measure.command([self.run.leasehold, "--store", self.url, *arguments(feature, size)], 0)[
                P50
            ]
        client = self.clients[INTERFACES[interface]]
        return float(client.ask("time", interface, feature, size, self.run.seconds)["p50"]) * 1e3


def compare(run: Run) -> None:
    for store in ("Redis", "PostgreSQL", "SQLite"):
        with ExitStack() as stack:
            sites = {size: Site(run, store, factor, stack) for size, factor in SIZES.items()}
            for feature in FEATURES:
                # Python cannot list locks.
                libraries = [name for name in run.names if (name, feature) != ("pyleasehold", "ls")]
                for interface in run.turns(
                    [it for it, library in INTERFACES.items() if library in libraries]
                ):
                    times = {size: site.milliseconds(feature, interface) for size, site in sites.items()}
                    run.record(f"{store}, {feature}", interface, times)
