"""The libraries, and the protocol of the programs in bench/clients."""

import json
import select
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from .install import HOME, JAVA_CLASSES, SOURCES, TARGET, client_of
from .processes import TIMEOUT, Command, Process


@dataclass(frozen=True)
class Library:
    language: str
    polls: bool = False
    key_prefix: str = ""


LIBRARIES = {
    "leasehold": Library("rust"),
    "raw": Library("rust"),
    "raw-token": Library("rust"),
    "rslock": Library("rust", polls=True),
    "sql-table": Library("rust"),
    "sql-advisory": Library("rust"),
    "redislock": Library("go", polls=True),
    "redsync": Library("go", polls=True),
    "rueidislock": Library("go", key_prefix="rueidislock:0:"),
    "etcd-concurrency": Library("go"),
    "consul-api": Library("go"),
    "advisory": Library("go"),
    "redis-py": Library("python", polls=True),
    "python-redis-lock": Library("python", key_prefix="lock:"),
    "redisson": Library("java"),
    "pyleasehold": Library("python"),
}
PROGRAMS: dict[str, Command] = {
    "rust": [TARGET / "release/leasehold-bench-client"],
    "go": [HOME / "go-client"],
    "java": ["java", "-cp", JAVA_CLASSES, "Client"],
    "python": [HOME / "python/bin/python", SOURCES / "python/client.py"],
    # These variants have programs of their own. A JVM that does little work starts sooner with these options.
    "java:faults": ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", JAVA_CLASSES, "Faults"],
    "python:faults": [HOME / "python/bin/python", SOURCES / "python/faults.py"],
    "python:features": [HOME / "python/bin/python", SOURCES / "python/features.py"],
}


def library_of(name: str) -> str:
    """A client's name is `LIBRARY`, or `leasehold@COMMIT`."""
    return name.partition("@")[0]


class Client(Process):
    """One process that uses one library. It serves one request at a time."""

    def __init__(
        self, name: str, urls: list[str], ttl: int = 30, variant: str = "", wrapper: Command = ()
    ) -> None:
        library, _, commit = name.partition("@")
        self.library = LIBRARIES[library]
        language = self.library.language
        program = [client_of(commit)] if commit else PROGRAMS.get(language + variant, PROGRAMS[language])
        super().__init__([*wrapper, *program, library + variant, str(ttl), *urls], piped=True)

    def send(self, *words: str | float) -> None:
        assert self.child.stdin
        line = " ".join(f"{word:f}" if isinstance(word, float) else str(word) for word in words)
        # `receive` reports an exit.
        with suppress(BrokenPipeError):
            self.child.stdin.write(f"{line}\n".encode())
            self.child.stdin.flush()

    def receive(self, expected_seconds: float = 0) -> Any:
        assert self.child.stdout
        if not select.select([self.child.stdout], [], [], TIMEOUT + expected_seconds)[0]:
            raise self.error("did not reply")
        if not (line := self.child.stdout.readline()):
            raise self.error("exited")
        return json.loads(line)

    def ask(self, *words: str | float) -> Any:
        self.send(*words)
        return self.receive()
