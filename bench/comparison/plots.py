"""Results as SVG plots. Each has its own background, so it is readable on light and dark pages."""

import math
from collections.abc import Iterable, Iterator
from pathlib import Path

from .overload import RUSH_RATES
from .results import COMPLETED, CPU, CYCLES, OFFERED, P50, PER_HAND_OFF, Case, Results, by_size, median
from .scenarios import ALL
from .tables import curves, number

WIDTH = 760
GRID = "#d8dee4"
PALETTE = ("#cf222e", "#57606a", "#0969da", "#9a6700", "#8250df", "#1a7f37", "#1b7c83", "#bc4c00")
COLORS = dict(zip(ALL, PALETTE, strict=True))
CURVE_COLORS = ("#cf222e", "#9a6700", "#8250df", "#bf3989", "#1b7c83")
ROW = 22
PANEL = 290


class LogScale:
    """Maps whole decades to a range of pixels."""

    def __init__(self, values: list[float], start: float, end: float) -> None:
        self.low = math.floor(math.log10(min(values)))
        self.high = max(math.ceil(math.log10(max(values))), self.low + 1)
        self.start, self.end = start, end
        self.ticks = [10.0**power for power in range(self.low, self.high + 1)]

    def __call__(self, value: float) -> int:
        share = (math.log10(value) - self.low) / (self.high - self.low)
        return round(self.start + share * (self.end - self.start))


def text(x: float, y: float, content: str, anchor: str = "start", color: str = "") -> str:
    fill = f' fill="{color}"' if color else ""
    return f'<text x="{x:.0f}" y="{y + 4:.0f}" text-anchor="{anchor}"{fill}>{content}</text>'


def line(points: list[tuple[int, int]], color: str, width: float = 1) -> str:
    path = " ".join(f"{x},{y}" for x, y in points)
    return f'<path d="M{path}" fill="none" stroke="{color}" stroke-width="{width}"/>'


def dot(x: int, y: int, color: str, radius: int) -> str:
    return f'<circle cx="{x}" cy="{y}" r="{radius}" fill="{color}"/>'


def free(cases: dict[str, Case]) -> Iterator[str]:
    """One bar chart for each number of workers."""
    yield text(16, 20, "Free locks: lock and unlock cycles per second (more is better)")
    for column, (workers, case) in enumerate(cases.items()):
        left = 140 + 205 * column
        values = {client: median(rounds, CYCLES) for client, rounds in case.items()}
        yield text(left, 48, "1 worker" if workers == "1" else f"{workers} workers")
        for row, (client, value) in enumerate(values.items()):
            y, right = 72 + ROW * row, left + round(135 * value / max(values.values()))
            if column == 0:
                yield text(left - 10, y, client, "end")
            yield line([(left, y), (right, y)], COLORS[client] if client == "leasehold" else "#8c959f", 14)
            yield text(right + 5, y, number(value))


def hand_off(case: Case) -> Iterator[str]:
    yield text(16, 20, "Hand-off: milliseconds from unlock to the waiter's grant (log scale, less is better)")
    ranked = sorted((median(rounds, P50), client) for client, rounds in case.items())
    x = LogScale([value for value, _ in ranked], 140, WIDTH - 60)
    for tick in x.ticks:
        yield text(x(tick), 48, number(tick), "middle")
        yield line([(x(tick), 60), (x(tick), 60 + ROW * len(ranked))], GRID)
    for row, (value, client) in enumerate(ranked):
        y = 72 + ROW * row
        yield text(130, y, client, "end")
        yield line([(140, y), (x(value), y)], GRID)
        yield dot(x(value), y, COLORS[client] if client == "leasehold" else "#8c959f", 6)
        yield text(x(value) + 10, y, number(value))


def growth(cases: dict[str, Case], metric: str, unit: str, top: int) -> Iterator[str]:
    yield text(16, top + 20, f"Cost by {unit}: {metric} (log scales, less is better)")
    curves = {
        client: [(size, median(rounds, metric)) for size, rounds in sizes.items()]
        for client, sizes in by_size(cases).items()
    }
    left, right, bottom = 70, WIDTH - 170, top + PANEL - 40
    x = LogScale([float(size) for size in cases], left, right)
    y = LogScale([value for curve in curves.values() for _, value in curve], bottom, top + 48)
    for tick in y.ticks:
        yield text(left - 10, y(tick), number(tick), "end")
        yield line([(left, y(tick)), (right, y(tick))], GRID)
    yield from (text(x(tick), bottom + 18, number(tick), "middle") for tick in x.ticks)
    for row, (client, curve) in enumerate(sorted(curves.items(), key=lambda item: -item[1][-1][1])):
        points = [(x(size), y(value)) for size, value in curve]
        color = COLORS.get(client, "#8c959f")
        yield line(points, color, 3 if client == "leasehold" else 1.5)
        yield from (dot(*point, color, 3) for point in points)
        yield text(right + 24, top + 56 + ROW * row, f"&#9679; {client}", color=color)


def curve(ratios: dict[str, dict[int, float]]) -> Iterator[str]:
    yield text(
        16, 20, "Free locks: throughput divided by rslock's or by ShedLock's, by workers (more is better)"
    )
    left, right, top, bottom = 70, WIDTH - 210, 48, PANEL - 40
    sizes = sorted(next(iter(ratios.values())))
    highest = math.ceil(2 * max(max(points.values()) for points in ratios.values())) / 2

    def place(size: int, ratio: float) -> tuple[int, int]:
        x = left + (right - left) * sizes.index(size) / (len(sizes) - 1)
        return round(x), round(bottom + (top - bottom) * ratio / highest)

    for tick in (halves / 2 for halves in range(round(2 * highest) + 1)):
        ends = [place(sizes[0], tick), place(sizes[-1], tick)]
        yield text(left - 10, ends[0][1], number(tick), "end")
        yield line(ends, "#24292f" if tick == 1 else GRID)
    yield from (text(place(size, 0)[0], bottom + 18, str(size), "middle") for size in sizes)
    for row, ((label, points), color) in enumerate(zip(ratios.items(), CURVE_COLORS, strict=False)):
        placed = [place(*point) for point in points.items()]
        yield line(placed, color, 2)
        yield from (dot(*point, color, 3) for point in placed)
        yield text(right + 24, top + 8 + ROW * row, f"&#9679; {label}", color=color)


def loads(cases: dict[str, Case]) -> dict[str, list[tuple[float, float]]]:
    """The offered and the completed rates of each client."""
    points: dict[str, list[tuple[float, float]]] = {}
    for case in cases.values():
        for client, rounds in case.items():
            if client in ("leasehold", "rslock", "leasehold, distinct labels"):
                points.setdefault(client, []).append((median(rounds, OFFERED), median(rounds, COMPLETED)))
    return points


def overload(rates: dict[str, list[tuple[float, float]]]) -> Iterator[str]:
    yield text(16, 20, "A rush on one lock: completed per second, by callers per second (more is better)")
    left, right, bottom = 70, WIDTH - 210, PANEL - 40
    highest = 100 + 100 * int(max(completed for points in rates.values() for _, completed in points) / 100)
    least, most = RUSH_RATES[0], RUSH_RATES[-1]

    def x(offered: float) -> int:
        return round(left + (right - left) * math.log(offered / least) / math.log(most / least))

    def y(completed: float) -> int:
        return round(bottom + (48 - bottom) * completed / highest)

    for level in range(0, highest + 1, 100):
        yield text(left - 10, y(level), number(level), "end")
        yield line([(left, y(level)), (right, y(level))], GRID)
    yield from (text(x(tick), bottom + 18, number(tick), "middle") for tick in RUSH_RATES)
    for row, (client, points) in enumerate(rates.items()):
        placed = [(x(offered), y(completed)) for offered, completed in sorted(points)]
        color = COLORS.get(client, "#8c959f")
        yield line(placed, color, 3 if client == "leasehold" else 1.5)
        yield from (dot(*point, color, 3) for point in placed)
        yield text(right + 24, 56 + ROW * row, f"&#9679; {client}", color=color)


def write(path: Path, title: str, height: int, elements: Iterable[str]) -> None:
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" viewBox="0 0 {WIDTH} {height}" '
        'font-family="sans-serif" font-size="13" fill="#24292f">'
    )
    background = f'<rect width="{WIDTH}" height="{height}" rx="6" fill="#fff"/>'
    path.write_text("\n".join([head, f"<title>{title}</title>", background, *elements, "</svg>\n"]))


def draw(results: Results, folder: Path) -> None:
    """Draws the plots whose scenarios were run."""
    folder.mkdir(parents=True, exist_ok=True)
    if cases := results.scenarios.get("free"):
        write(folder / "performance-free.svg", "Free locks", 76 + ROW * len(cases["1"]), free(cases))
    if cases := results.scenarios.get("handoff"):
        write(
            folder / "performance-handoff.svg", "Hand-off", 76 + ROW * len(cases["1"]), hand_off(cases["1"])
        )
    if ratios := curves(results):
        write(folder / "performance-curve.svg", "Throughput by workers", PANEL, curve(ratios))
    panels: list[str] = []
    for scenario, metric, unit in (("waiters", PER_HAND_OFF, "waiters"), ("held", CPU, "held locks")):
        if cases := results.scenarios.get(scenario):
            panels.append("\n".join(growth(cases, metric, unit, PANEL * len(panels))))
    if panels:
        write(
            folder / "performance-growth.svg", "Cost by waiters and held locks", PANEL * len(panels), panels
        )
    if cases := results.scenarios.get("rush"):
        write(folder / "performance-overload.svg", "A rush on one lock", PANEL, overload(loads(cases)))
