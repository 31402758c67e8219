"""Raw results, their JSON file, and the statistics over them."""

import json
import math
import statistics
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Self

# The metrics that are compared or plotted. A metric's name is its column heading.
P50 = "p50 ms"
CYCLES = "cycles/s"
CHANGES = "changes of holder/s"
GRANTS = "grants/s"
OFFERED = "callers/s"
COMPLETED = "completed/s"
PER_GRANT = "ms per grant"
PER_HAND_OFF = "ms per hand-off"
SERVER_PER_HAND_OFF = "server CPU ms per hand-off"
SERVER_PER_LOCK = "server CPU µs per lock"
CLIENT_PER_CALLER = "client CPU µs per caller"
CPU = "client and server CPU ms/s"
RECOVERY = "ms from kill to grant"
REQUESTS_PER_CYCLE = "requests per cycle"
BYTES_PER_NAME = "bytes per name"
STEADY_MEMORY = "MB at 100 names/s"

Metrics = dict[str, float]
# The rounds of each client. Equal indexes were measured next to each other.
Case = dict[str, list[Metrics]]


@dataclass
class Results:
    about: dict[str, str]
    scenarios: dict[str, dict[str, Case]] = field(default_factory=dict)

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(asdict(self)) + "\n")

    @classmethod
    def load(cls, path: Path) -> Self:
        return cls(**json.loads(path.read_text()))


def percentile(values: list[float], percent: int) -> float:
    return sorted(values)[len(values) * percent // 100]


def median(rounds: list[Metrics], metric: str) -> float:
    return statistics.median(metrics[metric] for metrics in rounds)


def ratios(case: Case, other: str, metric: str, ours: str = "leasehold") -> list[float]:
    """Leasehold's value divided by the other client's, for each round in which that is defined."""
    pairs = zip(case.get(ours, []), case.get(other, []), strict=False)
    return [own[metric] / theirs[metric] for own, theirs in pairs if theirs[metric]]


def by_size(cases: dict[str, Case]) -> dict[str, dict[int, list[Metrics]]]:
    """Regroups cases that are named by a number: by client, then by that number."""
    clients: dict[str, dict[int, list[Metrics]]] = {}
    for size in sorted(cases, key=int):
        for client, rounds in cases[size].items():
            clients.setdefault(client, {})[int(size)] = rounds
    return clients


def exponents(sizes: dict[int, list[Metrics]], metric: str) -> list[float]:
    """For each round, the least-squares k of `metric = c * size ** k`."""
    logs = [math.log(size) for size in sizes]
    return [
        statistics.linear_regression(logs, [math.log(metrics[metric]) for metrics in one_round]).slope
        for one_round in zip(*sizes.values(), strict=False)
        if len(logs) > 1
    ]
