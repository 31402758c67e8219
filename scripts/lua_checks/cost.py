"""Counts the server's instructions within EVALSHA with callgrind, for today's scripts and the last release's."""

import hashlib
import itertools
import random
import re
import shutil
import sys
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path

import redis

from . import calls, server, texts
from .calls import Call, Claim, Terms, key

# A multiple of 50, because the server collects garbage after every 50 scripts. With only 150, a result varied by 5 %.
ROUNDS = 1000
MAX_GROWTH = 0.25
# That growth could add up over releases, so the sum of the cases has a fixed limit too. Its unit is the cost of
# PLAIN_LOCK, because counts of instructions depend on the server's build.
MAX_TOTAL = 260
PLAIN_LOCK = {
    "acquire": "return redis.call('SET', KEYS[1], 'id', 'NX', 'PX', 30000)",
    "release": "if redis.call('GET', KEYS[1]) == 'id' then return redis.call('DEL', KEYS[1]) end",
}
PROCESSES = [f"leasehold:push:{n:032x}" for n in range(4)]
CALLGRIND = ["valgrind", "-q", "--tool=callgrind", "--callgrind-out-file=counts"]
CALLGRIND += ["--toggle-collect=evalShaCommand", "--dump-before=echoCommand"]

Rounds = Iterator[list[Call]]


def claim(number: int, name: str = "job") -> Claim:
    return Claim(name, hashlib.sha256(b"%d" % number).hexdigest()[:32])


def terms(number: int, waits: bool, mode: str | None = None) -> list[Terms]:
    wait = {"process": PROCESSES[number % 4], "window": "750000", "attempt": "1"} if waits else None
    return [Terms('{"host":"example","pid":4242}', "30000", calls.options(mode=mode, wait=wait))]


def free(size: int = 1, is_new: bool = False, waits: bool = False, mode: str | None = None) -> Rounds:
    for n in itertools.count(step=size):
        claims = [claim(n + i, f"job:{n * is_new + i}") for i in range(size)]
        yield [calls.acquire(claims, terms(0, waits, mode)), calls.release(claims, [""] * size)]


def in_turn(others: int, mode: str | None = None, waits: bool = True, size: int = 1) -> Rounds:
    """For each lock, one claim arrives and the oldest holder releases."""
    line = deque[list[Claim]]()
    for n in itertools.count():
        line.append([claim(n * size + i, f"job:{i}") for i in range(size)])
        step = [calls.acquire(line[-1], terms(n, waits, mode))]
        if len(line) > others:
            step.append(calls.release(line.popleft(), [calls.release_options(handed_off=waits)] * size))
        yield step


def giving_up(holders: int = 1, mode: str | None = None, size: int = 1) -> Rounds:
    """Claims join a long queue, and its first waiters time out."""
    waiters = 200
    yield [calls.acquire([claim(n)], terms(n, True, mode)) for n in range(-holders, waiters)]
    for n in itertools.count(step=size):
        joining = [claim(waiters + n + i) for i in range(size)]
        yield [
            calls.acquire(joining, terms(n, True, mode)),
            calls.withdraw([claim(n + i) for i in range(size)]),
        ]


def rush() -> Rounds:
    """The same from 8 processes, 200 times a second each. So each gathers 5 withdrawals in 20 ms."""
    waiters, rng = 200, random.Random(0)
    gathered: list[list[Claim]] = [[] for _ in range(8)]
    yield [calls.acquire([claim(n)], terms(n, True)) for n in range(-1, waiters)]
    for n in itertools.count():
        step, batch = [calls.acquire([claim(waiters + n)], terms(n, True))], rng.choice(gathered)
        batch.append(claim(n))
        if len(batch) == 5:
            step.append(calls.withdraw(batch))
            batch.clear()
        yield step


def releasing(rounds: Rounds) -> Rounds:
    return ([calls.as_release(call) for call in step] for step in rounds)


def with_keep_tokens(rounds: Rounds) -> Rounds:
    for acquire, release in rounds:
        yield [Call("brief", acquire.keys, [*acquire.arguments, "leasehold:clock", "60000"]), release]


def busy() -> Rounds:
    return ([calls.acquire([claim(n)], terms(n, False))] for n in itertools.count())


def refresh(waiter: int) -> Rounds:
    yield [calls.acquire([claim(n)], terms(0, True)) for n in range(3)]
    arguments = [PROCESSES[0], 75000, 1, claim(waiter).id]
    yield from itertools.repeat([Call("refresh", ["job", key("fence", "job")], arguments)])


def renew(size: int) -> Rounds:
    claims = [claim(n, f"job:{n}") for n in range(size)]
    yield [calls.acquire(claims, terms(0, False))]
    for ttl in itertools.count(30001):
        arguments = [part for it in claims for part in (it.prefix, ttl)]
        yield [Call("renew", [it.name for it in claims] + ["index"], [0, *arguments])]


# MAX_GROWTH and MAX_TOTAL apply to these.
LOCK_AND_UNLOCK: dict[str, Callable[[], Rounds]] = {
    "free": free,
    "free, new name": lambda: free(is_new=True),
    "free, would wait": lambda: free(waits=True),
    "free, batch of 4": lambda: free(4),
    "free, batch of 32": lambda: free(32),
    "free, batch of 32, would wait": lambda: free(32, waits=True),
    "free permit": lambda: free(mode="p1-4"),
    "free permits, batch of 16": lambda: free(16, mode="p1-4"),
    "free permit, beside 2 others": lambda: in_turn(2, "p1-4", waits=False),
    "1 waiter": lambda: in_turn(1),
    "16 waiters": lambda: in_turn(16),
    "2 waiters, batch of 4": lambda: in_turn(2, size=4),
    "4 permits, 1 waiter": lambda: in_turn(4, "p1-4"),
    "4 permits, 16 waiters": lambda: in_turn(19, "p1-4"),
}
OTHERS: dict[str, Callable[[], Rounds]] = {
    "wait and time out": giving_up,
    "wait and time out, in a rush": rush,
    "wait and time out, batch of 4": lambda: giving_up(size=4),
    "wait and time out, 4 permits": lambda: giving_up(4, "p1-4"),
    "wait and cancel": lambda: releasing(giving_up()),
    "try a busy lock": busy,
    "refresh the first waiter": lambda: refresh(1),
    "refresh another": lambda: refresh(2),
    "renew 1": lambda: renew(1),
    "renew 32": lambda: renew(32),
}


def count(client: redis.Redis, directory: Path, scripts: dict[str, str], rounds: Rounds) -> float:
    """Instructions per round, after a warm-up."""
    client.flushall()
    client.script_flush()
    digests = {name: client.script_load(text) for name, text in scripts.items()}
    for length in 50, ROUNDS:
        pipe = client.pipeline(transaction=False)
        for call in itertools.chain(*itertools.islice(rounds, length)):
            pipe.evalsha(digests[call.script], len(call.keys), *call.keys, *call.arguments)
        pipe.execute()
        client.echo("dump the counters")
        (dump,) = directory.glob("counts.*")
        total = int(re.findall(r"(?m)^(?:summary|totals): (\d+)", dump.read_text())[0])
        dump.unlink()
    return total / ROUNDS


def compare(program: str) -> None:
    if not shutil.which("valgrind"):
        sys.exit("counting instructions needs valgrind")
    names, current = ["acquire", "release", "refresh", "renew", "withdraw"], texts.current()
    before = {it: texts.released()[it, "server"] for it in names}
    now = {it: current[it, "server"] for it in names}
    too_dear, total = [], 0.0
    with server.start(*CALLGRIND, program) as (client, directory), server.listening(client, PROCESSES):
        print(f"{'thousand instructions':32} {'before':>7} {'now':>7}")
        for name, case in (LOCK_AND_UNLOCK | OTHERS).items():
            old = count(client, directory, before, case()) / 1000
            new = count(client, directory, now, case()) / 1000
            print(f"{name:32} {old:7.0f} {new:7.0f} {new / old - 1:+7.1%}", flush=True)
            if name in LOCK_AND_UNLOCK:
                total += new
                if new / old - 1 > MAX_GROWTH:
                    too_dear.append(name)
        total /= count(client, directory, PLAIN_LOCK, free()) / 1000
        print(f"all cases of locking and unlocking cost {total:.0f} plain locks, of at most {MAX_TOTAL}")
        print(f"{'keep_tokens':32} {'without':>7} {'with':>7}")
        now["brief"] = current["acquire", "brief"]
        for name in "free", "free, new name":
            old = count(client, directory, now, LOCK_AND_UNLOCK[name]()) / 1000
            new = count(client, directory, now, with_keep_tokens(LOCK_AND_UNLOCK[name]())) / 1000
            print(f"{name:32} {old:7.0f} {new:7.0f} {new / old - 1:+7.1%}", flush=True)
    if too_dear:
        sys.exit(f"more than {MAX_GROWTH:.0%} dearer: {'; '.join(too_dear)}")
    if total > MAX_TOTAL:
        sys.exit(f"locking and unlocking cost more than {MAX_TOTAL} plain locks in total")
