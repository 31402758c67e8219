"""Runs seeded calls with each script and with that of the last release, in two databases of one server.

After every call, the replies, the commands (messages included), the keys and their expiry times must be equal.
"""

import difflib
import functools
import json
import sys
from collections import Counter
from pathlib import Path

from . import server, texts
from .coverage import Coverage
from .story import LISTENING, Story

HARNESS = (Path(__file__).parent / "harness.lua").read_text()
COMMANDS = "for _, command in ipairs(cjson.decode(ARGV[1])) do redis.pcall(unpack(command)) end"


def difference(old: list[object], new: list[object]) -> str:
    before, after = ("reply {!r}\n{}\n{}".format(*side).splitlines() for side in (old, new))
    return "\n".join(
        it[:300] for it in difflib.unified_diff(before, after, "before", "now", n=9, lineterm="")
    )


def compare(program: str, seeds: range, with_coverage: bool) -> None:
    coverage, counts = Coverage(), Counter[str]()
    current = texts.current(coverage.instrument if with_coverage else None)
    with server.start(program) as (client, _), server.listening(client, LISTENING) as listener:
        # Hashes then keep the order of their fields.
        client.config_set("hash-max-ziplist-value", 9999, "hash-max-ziplist-entries", 9999)

        @functools.cache
        def digests(name: str, variant: str) -> list[str]:
            pair = [COMMANDS] * 2
            if name != "commands":
                pair = [texts.amended(texts.released()[name, variant]), current[name, variant]]
            return [client.script_load(HARNESS.replace("-- @script", it)) for it in pair]

        for seed in seeds:
            client.flushall()
            story = Story(seed)
            for call in story:
                (variant, last), conditions = story.variant_of(call.script), story.conditions()
                both = client.pipeline(transaction=False)
                for database, digest in enumerate(digests(call.script, variant)):
                    both.evalsha(
                        digest, len(call.keys), *call.keys, *call.arguments, *last, database, conditions
                    )
                (*old, _), (*new, places) = both.execute()
                if old != new:
                    sys.exit(f"{program}, seed {seed}: {call!s:.2000}\n{conditions}\n{difference(old, new)}")
                story.dump = new[-1]
                coverage.reached.update(json.loads(places))
                counts[call.script] += 1
            while listener.get_message():
                pass
    del counts["commands"]
    print(f"{program}: no difference in {counts.total()} calls: {dict(counts.most_common())}")
    if with_coverage:
        coverage.report()
