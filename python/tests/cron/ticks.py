"""Prints what cronsim, another implementation of Debian's cron, makes of 1,000 seeded expressions.

Each line has an expression, a zone, and Unix times of consecutive ticks around a change of daylight saving.
"""

import random
from datetime import datetime, timedelta
from itertools import islice
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

# Santiago changes at midnight.
CHANGES = {
    "Europe/Berlin": ("2024-03-31T01:00Z", "2024-10-27T01:00Z"),
    "America/New_York": ("2024-03-10T07:00Z", "2024-11-03T06:00Z"),
    "America/Santiago": ("2024-04-07T03:00Z", "2024-09-08T04:00Z"),
}
RANDOM = random.Random(1)


def field(low: int, high: int, star: float, *likely: str) -> str:
    def term() -> str:
        first, last = sorted(RANDOM.randint(low, high) for _ in range(2))
        step = RANDOM.randint(1, high)
        return RANDOM.choice([f"{first}", f"{first}-{last}", f"{first}-{last}/{step}", f"*/{step}", *likely])

    return "*" if RANDOM.random() < star else ",".join(term() for _ in range(RANDOM.choice([1, 1, 2, 3])))


def expression() -> str:
    time = [field(0, 59, 0.05, "0", "30"), field(0, 23, 0.15, "0", "1", "2", "3", "23", "0-3", "*")]
    date = [
        field(1, 31, 0.7, "*"),
        field(1, 12, 0.8, "mar-nov", "OCT"),
        field(0, 7, 0.6, "sun", "mon-fri", "*"),
    ]
    return " ".join(time + date)


def is_real(text: str, tick: datetime) -> bool:
    """When cronsim jumps to a day whose midnight is skipped, it can return that midnight. So ask it from nearby."""
    real, before = (datetime.fromtimestamp(tick.timestamp() - back, tick.tzinfo) for back in (0, 1))
    return real.hour == tick.hour or next(CronSim(text, before)).timestamp() == tick.timestamp()


def lines(text: str) -> list[str]:
    found = []
    for zone, changes in CHANGES.items():
        for change in changes:
            start = datetime.fromisoformat(change) - timedelta(minutes=RANDOM.choice([5, 70, 200, 1500]))
            theirs = CronSim(text, start.astimezone(ZoneInfo(zone)))
            ticks = islice((tick for tick in theirs if is_real(text, tick)), 8)
            found.append(";".join([text, zone, *(str(int(tick.timestamp())) for tick in ticks)]))
    return found


def main() -> None:
    seen: set[str] = set()
    while len(seen) < 1000:
        if (text := expression()) not in seen:
            try:
                print(*lines(text), sep="\n")
            except CronSimError:
                continue  # It never fires.
            seen.add(text)


main()
