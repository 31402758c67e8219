"""Withdraws a claim after each seeded call, on a copy of the keys, and releases it on another.

A holder must keep its lock. For any other claim, the replies, the messages and the keys must be equal.
A batch of withdrawals must have the effect of the same ones in separate calls.
"""

import difflib
import json
import re
import sys
from collections import Counter
from typing import Any

from . import calls, server, texts
from .behaviour import COMMANDS, HARNESS
from .calls import Call, Claim, key
from .shortcuts import COPY, effect, parsed, without_shortcuts
from .story import LISTENING, Story

# The codes of release/outcome.lua for a claim that held the lock.
RELEASED = ([1], [3])


def holds(claim: Claim, dump: str) -> list[str]:
    return [
        str(parsed(dump).get(it))
        for it in (claim.name, key("members", claim.name), key("leases", claim.name))
    ]


def compare(program: str, seeds: range) -> None:
    scripts, counts = texts.current(without_shortcuts) | {("commands", "server"): COMMANDS}, Counter[str]()
    with server.start(program) as (client, _), server.listening(client, LISTENING) as listener:
        # Hashes then keep the order of their fields.
        client.config_set("hash-max-ziplist-value", 9999, "hash-max-ziplist-entries", 9999)
        digests = {it: client.script_load(HARNESS.replace("-- @script", scripts[it])) for it in scripts}

        def run(call: Call, story: Story, on_copy: bool) -> Any:
            """Returns the reply, the commands and the keys."""
            if on_copy:
                client.eval(COPY, 0)
            return send(call, story, int(on_copy))

        def send(call: Call, story: Story, database: int) -> Any:
            arguments = [*call.keys, *call.arguments, database, json.dumps({"now": story.now, "tick": 0})]
            return client.evalsha(digests[call.script, "server"], len(call.keys), *arguments)[:3]

        def check_batch(story: Story, seed: int) -> None:
            claims = sorted(story.old_claim(0.3) for _ in range(4))
            together = run(calls.withdraw(claims), story, on_copy=True)
            # An error that is raised ends the whole batch.
            if not isinstance(together[0], list):
                return
            client.eval(COPY, 0)
            apart = [send(calls.withdraw([claim]), story, database=1) for claim in claims]
            if (str(together[0]), together[2]) != (str([it[0] for it in apart]), apart[-1][2]):
                sys.exit(f"{program}, seed {seed}: a batch differs: {claims}\n{together}\n{apart}")
            counts["batches"] += 1

        for seed in seeds:
            client.flushall()
            story = Story(seed)
            story.variant = "server"
            for call in story:
                story.dump = run(call, story, on_copy=False)[2]
                check_batch(story, seed)
                claim = story.old_claim(0.3)
                withdrawal = calls.withdraw([claim])
                reply, commands, dump = run(withdrawal, story, on_copy=True)
                released = run(calls.as_release(withdrawal), story, on_copy=True)
                if released[0] in RELEASED:
                    counts["kept"] += 1
                    expected = [claim.id, *holds(claim, story.dump)]
                    found = [*re.findall(r"lh1:(\w{32})", str(reply)), *holds(claim, dump)]
                else:
                    counts["left"] += 1
                    expected = effect(withdrawal, *released)
                    # A release replies with a list, unless it raises an error.
                    replies = [reply] if isinstance(released[0], list) else reply
                    found = effect(withdrawal, replies, commands, dump)
                if found != expected:
                    difference = "\n".join(difflib.unified_diff(expected, found, lineterm=""))
                    sys.exit(f"{program}, seed {seed}: {withdrawal}\n{difference}")
            while listener.get_message():
                pass
    print(f"{program}: withdrawals end no hold, and otherwise equal releases: {dict(counts)}")
