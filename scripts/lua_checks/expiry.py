"""Lets a lock's key expire before each command of a script in turn, as it can on Kvrocks.

The script must not fail, report a lease that the server lacks, or leave the key without a TTL.
"""

import itertools
import sys
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import redis

from . import calls, server, texts
from .calls import Call, Claim, Terms, key

NAME = "a"
OURS, OTHER, THIRD = (Claim(NAME, digit * 32) for digit in "123")
OLD_TTL, NEW_TTL = 600_000, 6_000_000
# The last argument is the number of the command. A key that has got a new TTL by then does not expire.
WRAPPER = """
local real, countdown = redis, tonumber(table.remove(ARGV))
local function wrap(run)
  return function(...)
    countdown = countdown - 1
    local left = countdown == 0 and real.call('PTTL', KEYS[1])
    if left and left >= 0 and left <= @old_ttl then real.call('DEL', KEYS[1]) end
    return run(...)
  end
end
local redis = setmetatable({call = wrap(real.call), pcall = wrap(real.pcall)}, {__index = real})
local function script()
-- @script
end
local reply = script()
return {countdown, reply}
""".replace("@old_ttl", str(OLD_TTL))


class Case(NamedTuple):
    name: str
    holders: list[Call]
    call: Call


def acquire(claim: Claim, ttl: int, **options: Any) -> Call:
    return calls.acquire([claim], [Terms("{}", str(ttl), calls.options(**options))])


def cases() -> Iterator[Case]:
    fence, ballot = key("fence", NAME), int(time.time() * 1e6) + 10_000_000
    for mode, others in [(None, []), ("s", []), ("s", [OTHER]), ("p1-3", [OTHER])]:
        holders = [acquire(it, OLD_TTL, mode=mode) for it in [OURS, *others]]
        for name, call in {
            "sent again": acquire(OURS, NEW_TTL, mode=mode),
            "another claim": acquire(THIRD, NEW_TTL, mode=mode),
            "ballot": acquire(OURS, NEW_TTL, mode=mode, ballot=str(ballot)),
            "renewal": Call("renew", [NAME], [0, OURS.prefix, NEW_TTL]),
            "take-over": Call("revoke", [NAME, fence], [OURS.prefix, THIRD.prefix, "{}", NEW_TTL, 1]),
            "take-over again": Call("revoke", [NAME, fence], [THIRD.prefix, OURS.prefix, "{}", NEW_TTL, 1]),
            "replication": Call("replicate_member", [NAME], [OURS.prefix, NEW_TTL, fence]),
            "release": calls.release([OURS], [""]),
            "withdrawal": calls.withdraw([OURS]),
        }.items():
            yield Case(f"{name}, with {len(holders)} in mode {mode}", holders, call)


def fault(call: Call, reply: object, left: int) -> str | None:
    if isinstance(reply, redis.ResponseError):
        return f"fails with {reply}"
    if left == -1:
        return "leaves no TTL"
    # A claim that is granted gets its token, and the other scripts return what remains of the lease.
    figure = reply[0] if call.script == "renew" and isinstance(reply, list) else reply
    if str(figure).isdigit() and int(str(figure)) > OLD_TTL >= left:
        return f"replies {reply}, but the key has {left} ms left"
    return None


def check(program: str) -> None:
    scripts, moments, faults = texts.current(), 0, []
    with server.start(program) as (client, _):

        def run(call: Call, moment: int) -> tuple[int, object]:
            text = WRAPPER.replace("-- @script", scripts[call.script, "server"])
            try:
                countdown, *reply = client.eval(text, len(call.keys), *call.keys, *call.arguments, moment)
            except redis.ResponseError as error:
                return 0, error
            return countdown, reply[0] if reply else None

        for case in cases():
            for moment in itertools.count(1):
                client.flushall()
                for holder in case.holders:
                    assert str(run(holder, 0)[1]).isdigit(), f"{case.name}: a holder was not granted"
                countdown, reply = run(case.call, moment)
                if found := fault(case.call, reply, client.pttl(NAME)):
                    faults.append(f"{case.name}, expiry before command {moment}: {found}")
                if countdown > 0 or moment > 100:
                    break
                moments += 1
    if faults:
        sys.exit("\n".join(faults))
    print(f"{program}: the scripts cope with an expiry at each of {moments} moments")
