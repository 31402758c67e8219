"""Results as Markdown."""

import math
import statistics
from collections.abc import Iterator
from itertools import groupby

from . import faults, features
from .handlers import RUN, SPAWN
from .overload import RUSH_RATE
from .results import (
    BYTES_PER_NAME,
    CHANGES,
    CLIENT_PER_CALLER,
    COMPLETED,
    CPU,
    CYCLES,
    GRANTS,
    P50,
    PER_GRANT,
    PER_HAND_OFF,
    RECOVERY,
    REQUESTS_PER_CYCLE,
    SERVER_PER_HAND_OFF,
    SERVER_PER_LOCK,
    STEADY_MEMORY,
    Case,
    Results,
    by_size,
    exponents,
    median,
    ratios,
)
from .scenarios import NEW_NAMES, SCENARIOS

COMPARED = (
    P50,
    CYCLES,
    CHANGES,
    GRANTS,
    COMPLETED,
    PER_GRANT,
    PER_HAND_OFF,
    CPU,
    CLIENT_PER_CALLER,
    RECOVERY,
    REQUESTS_PER_CYCLE,
)
FITTED = {"waiters": (PER_HAND_OFF, SERVER_PER_HAND_OFF), "held": (CPU,)}
# Label, scenario, case and metric.
SUMMARY = (
    ("free lock, 1 worker: time", "free", "1", P50),
    ("64 workers: throughput", "free", "64", CYCLES),
    ("512 workers: throughput", "free", "512", CYCLES),
    ("new names, 1 worker: time", "fresh", "1", P50),
    ("new names, 64 workers: throughput", "fresh", "64", CYCLES),
    ("current-thread runtime: time", "current-thread", "1", P50),
    ("blocking API: time", "blocking", "1", P50),
    ("hand-off: time", "handoff", "1", P50),
    ("contention: changes of holder", "contention", "8 x 16", CHANGES),
    ("contention: grants", "contention", "8 x 16", GRANTS),
    ("rush: completed", "rush", f"{RUSH_RATE:,}", COMPLETED),
    ("quorum of 5: time", "quorum", "1", P50),
    ("quorum of 5, one node frozen: time", "frozen", "1", P50),
    ("1 ms away, 1 worker: time", "delayed", "1", P50),
    ("1 ms away, 64 workers: throughput", "delayed", "64", CYCLES),
    ("1 ms away, hand-off: time", "delayed-handoff", "1", P50),
)
# The same, and then our client and the one that it is divided by, if any.
FIGURES = (
    ("Redis memory for each new name, bytes", "memory", f"{NEW_NAMES:,}", BYTES_PER_NAME, "leasehold", ""),
    (
        "Redis memory at 100 new names a second, MB",
        "memory",
        f"{NEW_NAMES:,}",
        STEADY_MEMORY,
        "leasehold",
        "",
    ),
    ("4 permits, 64 workers: grants", "modes", "4 permits, 64", GRANTS, "leasehold", "redisson"),
    ("hand-off: time", "handoff", "1", P50, "leasehold", "rueidislock"),
    ("current-thread runtime, direct=yes: time", "current-thread", "1", P50, "leasehold, direct=yes", "raw"),
    ("lock and spawn: time", "spawn", "1", P50, SPAWN, RUN),
    ("lock and spawn: requests", "spawn", "1", REQUESTS_PER_CYCLE, SPAWN, RUN),
    ("Python, free lock: time", "python", "with", P50, "pyleasehold", "redis-py"),
    ("Python, free lock in asyncio: time", "python", "async with", P50, "pyleasehold", "redis-py"),
    ("Python, hand-off: time", "python", "hand-off", P50, "pyleasehold", "python-redis-lock"),
    ("the command on Redis: time", "command", "Redis", P50, "leasehold", "flock"),
)
# The label and the peer of each scenario that measures every number of workers.
CURVES = {
    "curve": ("Redis", "rslock"),
    "delayed-curve": ("Redis, 1 ms away", "rslock"),
    "dropped": ("dropped", "rslock"),
    "delayed-dropped": ("dropped, 1 ms away", "rslock"),
    "service": ("service, 1 ms away", "rslock"),
}

Row = dict[str, str]


def number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def spread(values: list[float]) -> str:
    """The median, with the quartiles in parentheses."""
    if len(values) < 2:
        return "".join(map(number, values))
    low, middle, high = map(number, statistics.quantiles(values, method="inclusive"))
    return f"{middle} ({low} to {high})"


def tables(rows: Iterator[Row]) -> Iterator[str]:
    """One table for each sequence of rows with equal headings, without its empty columns."""
    for headings, group in groupby(rows, key=lambda row: row.keys()):
        body = list(group)
        used = [heading for heading in headings if any(row[heading] for row in body)]
        lines = [used, ["---"] * len(used), *([row[heading] for heading in used] for row in body)]
        yield "\n".join(f"| {' | '.join(line)} |" for line in lines)


def median_rows(heading: str, cases: dict[str, Case]) -> Iterator[Row]:
    for label, case in cases.items():
        ours = "pyleasehold" if "pyleasehold" in case else "leasehold"
        for client, rounds in case.items():
            row = {heading: label, "client": client}
            row |= {metric: number(median(rounds, metric)) for metric in rounds[0]}
            for metric in filter(rounds[0].__contains__, COMPARED):
                values = [] if client == ours else ratios(case, client, metric, ours)
                row[f"Leasehold / client: {metric.removesuffix(' ms')}"] = spread(values)
            yield row


def fault_rows(heading: str, cases: dict[str, Case]) -> Iterator[Row]:
    def seconds(values: list[float]) -> str:
        return f"{statistics.median(values):.1f} (at most {max(values):.1f})" if values else "0"

    for label, case in cases.items():
        for client, rounds in case.items():
            # A rival that got no lock at all proves nothing.
            trials = [trial for trial in rounds if trial[faults.OVERLAP] or trial[faults.OUTAGE] < math.inf]
            overlaps = [trial[faults.OVERLAP] for trial in trials if trial[faults.OVERLAP]]
            yield {
                heading: label,
                "client": client,
                "trials with two holders": f"{len(overlaps)} of {len(trials)}",
                faults.OVERLAP: seconds(overlaps),
                **{it: str(sum(trial[it] for trial in trials)) for it in (faults.HELD, faults.KEPT)},
                faults.OUTAGE: seconds([trial[faults.OUTAGE] for trial in trials]),
            }


def feature_rows(heading: str, cases: dict[str, Case]) -> Iterator[Row]:
    """The milliseconds at the usual size, and at ten times that."""
    for label, case in cases.items():
        yield {heading: label} | {
            interface: " / ".join(number(median(case[interface], size)) for size in features.SIZES)
            if interface in case
            else ""
            for interface in features.INTERFACES
        }


def exponent_rows(heading: str, cases: dict[str, Case], metrics: tuple[str, ...]) -> Iterator[Row]:
    for client, sizes in by_size(cases).items():
        fitted = {f"exponent of {metric}": spread(exponents(sizes, metric)) for metric in metrics}
        yield {"client": client, heading: f"{min(sizes):,} to {max(sizes):,}", **fitted}


def summary_rows(results: Results) -> Iterator[Row]:
    for label, scenario, size, metric in SUMMARY:
        case = results.scenarios.get(scenario, {}).get(size, {})
        if "leasehold" not in case or all(name.startswith("leasehold") for name in case):
            continue
        peers = [name for name in case if not name.startswith(("leasehold", "raw"))]
        ranked = sorted(((median(case[name], metric), name) for name in peers), reverse=metric != P50)
        best = ranked[0][1] if ranked else ""
        yield {
            "scenario": label,
            "Leasehold / raw": spread(ratios(case, "raw", metric)),
            "Leasehold / raw-token": spread(ratios(case, "raw-token", metric)),
            "Leasehold / best peer": spread(ratios(case, best, metric)),
            "best peer": best,
        }


def figure_rows(results: Results) -> Iterator[Row]:
    for label, scenario, size, metric, ours, other in FIGURES:
        case = results.scenarios.get(scenario, {}).get(size, {})
        values = ratios(case, other, metric, ours) if other else [each[metric] for each in case.get(ours, [])]
        if values:
            yield {"figure": f"{label} / {other}" if other else label, "Leasehold": spread(values)}


def curves(results: Results) -> dict[str, dict[int, float]]:
    """Leasehold's throughput relative to its peer, by label and number of workers."""
    return {
        label: {
            int(workers): statistics.median(ratios(case, peer, CYCLES)) for workers, case in cases.items()
        }
        for scenario, (label, peer) in CURVES.items()
        if (cases := results.scenarios.get(scenario)) and {"leasehold", peer} <= cases["1"].keys()
    }


def curve_rows(results: Results) -> Iterator[Row]:
    for label, curve in curves(results).items():
        yield {"throughput, by workers": label} | {str(size): f"{ratio:.2f}" for size, ratio in curve.items()}


def server_rows(results: Results) -> Iterator[Row]:
    for scenario, cases in results.scenarios.items():
        for client, rounds in next(iter(cases.values()), {}).items():
            if SERVER_PER_LOCK in rounds[0]:
                yield {SERVER_PER_LOCK: f"{scenario}: {client}"} | {
                    size: number(median(case[client], SERVER_PER_LOCK)) for size, case in cases.items()
                }


def commit_rows(results: Results) -> Iterator[Row]:
    for scenario, cases in results.scenarios.items():
        for peer in next(iter(cases.values()), {}):
            if "@" in peer and all(
                "leasehold" in case and CYCLES in case[peer][0] for case in cases.values()
            ):
                yield {f"{scenario}: throughput, divided by": peer} | {
                    size: f"{statistics.median(ratios(case, peer, CYCLES)):.2f}"
                    for size, case in cases.items()
                }


def report(results: Results) -> str:
    blocks = [
        "\n".join(f"- {key}: {value}" for key, value in results.about.items()),
        "Figures are medians over rounds. Ratios and exponents are taken per round; quartiles are in parentheses.",
    ]
    for name, cases in results.scenarios.items():
        scenario = SCENARIOS[name]
        rows = {"faults": fault_rows, "features": feature_rows}.get(name, median_rows)
        blocks += [f"## {scenario.title}", *tables(rows(scenario.case_heading, cases))]
        if name in FITTED:
            blocks += tables(exponent_rows(scenario.case_heading, cases, FITTED[name]))
    if summary := [
        *tables(summary_rows(results)),
        *tables(figure_rows(results)),
        *tables(curve_rows(results)),
        *tables(server_rows(results)),
        *tables(commit_rows(results)),
    ]:
        blocks += ["## Summary", *summary]
    return "\n\n".join(blocks)
