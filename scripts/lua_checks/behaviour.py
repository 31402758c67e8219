"""Runs seeded calls with each script and with that of the last release, in two databases of one server.

After every call, the replies, the commands (messages included), the keys and their expiry times must be equal.

The last release does not check for a flush. So half of the seeds on a single server use the variant without that check.
In the others, only its commands may differ: nobody listens, so it must have no effect.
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


def messages(commands: str) -> str:
    """The commands that publish to a waiter."""
    return "\n".join(it for it in commands.splitlines() if "PUBLISH" in it and "leasehold:held:" not in it)


def compare(program: str, seeds: range, with_coverage: bool) -> None:
    coverage, counts = Coverage(), Counter[str]()
    current = texts.current(coverage.instrument if with_coverage else None)
    with server.start(program) as (client, _), server.listening(client, LISTENING) as listener:
        # Hashes then keep the order of their fields.
        client.config_set("hash-max-ziplist-value", 9999, "hash-max-ziplist-entries", 9999)

        @functools.cache
        def digests(name: str, variant: str, is_watched: bool) -> list[str]:
            pair = [COMMANDS] * 2
            if name != "commands":
                today = "unwatched" if variant == "server" and not is_watched else variant
                pair = [texts.amended(texts.released()[name, variant]), current[name, today]]
            return [client.script_load(HARNESS.replace("-- @script", it)) for it in pair]

        for seed in seeds:
            client.flushall()
            story = Story(seed)
            for call in story:
                variant, last = story.variant_of(call.script)
                is_watched = variant == "server" and call.script in ("acquire", "revoke") and seed % 2 == 1
                conditions = story.conditions(fails_by_number=not is_watched)
                both = client.pipeline(transaction=False)
                for database, digest in enumerate(digests(call.script, variant, is_watched)):
                    both.evalsha(
                        digest, len(call.keys), *call.keys, *call.arguments, *last, database, conditions
                    )
                (*old, _), (*new, places) = both.execute()
                if is_watched:
                    old[1], new[1] = messages(old[1]), messages(new[1])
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
