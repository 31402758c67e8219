"""The keys and arguments that the client sends."""

import json
from collections.abc import Sequence
from typing import NamedTuple


class Call(NamedTuple):
    script: str
    keys: Sequence[str]
    arguments: Sequence[object]


class Claim(NamedTuple):
    name: str
    id: str

    @property
    def prefix(self) -> str:
        return f"lh1:{self.id}:"


class Terms(NamedTuple):
    record: str
    ttl: str
    options: str


def key(kind: str, name: str) -> str:
    return f"leasehold:{{{name.strip('{}')}}}:{kind}:{name}"


def compact(**fields: object) -> str:
    return json.dumps({name: it for name, it in fields.items() if it is not None}, separators=(",", ":"))


def options(tokens: int = 1, **fields: object) -> str:
    text = compact(
        tokens=tokens, **{it: fields.get(it) for it in ["lasting", "mode", "ballot", "node", "wait"]}
    )
    return "" if text == '{"tokens":1}' else text


def acquire(claims: list[Claim], terms: list[Terms]) -> Call:
    sent = terms[:1] if len(set(terms)) == 1 else terms
    arguments = [it.prefix for it in claims] + [term for column in zip(*sent) for term in column]
    if len(claims) == 1 and not arguments[-1]:
        arguments.pop()
    return Call("acquire", [it.name for it in claims] + [key("fence", it.name) for it in claims], arguments)


def release_options(waiting: bool = False, handed_off: bool = False, tombstone: bool = False) -> str:
    has_any = waiting or handed_off or tombstone
    return compact(waiting=waiting, handed_off=handed_off, tombstone=tombstone) if has_any else ""


def release(claims: list[Claim], flags: list[str]) -> Call:
    names = [it.name for it in claims]
    fences = [key("fence", name) for name in names] if "{" in "".join(names) else []
    return Call("release", names + fences, [claim.prefix + it for claim, it in zip(claims, flags)])


def withdraw(claims: list[Claim]) -> Call:
    return release(claims, [""] * len(claims))._replace(script="withdraw")


def as_release(call: Call) -> Call:
    """Turns a withdrawal into the release of its waiters."""
    if call.script != "withdraw":
        return call
    return Call("release", call.keys, [f"{it}{release_options(waiting=True)}" for it in call.arguments])
