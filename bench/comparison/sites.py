"""The servers of the scenario `faults`, on three hosts of an isolated network."""

import shutil
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from .network import Host, Name
from .processes import TIMEOUT, BenchError, Command, Process, output

# Sentinel's `down-after-milliseconds`, and the time after which PostgreSQL's standby is promoted.
FAILOVER_SECONDS = 5
# PostgreSQL refuses to run as root, which is what the user seems to be on these hosts.
NOT_ROOT = ["unshare", "--map-user=1", "--map-group=1"]


def until(what: str, is_true: Callable[[], object]) -> float:
    """Returns the instant at which it was first seen."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with suppress(BenchError):
            if is_true():
                return time.monotonic()
        time.sleep(0.05)
    raise BenchError(f"timed out waiting until {what}")


class Node:
    """A server that can crash and start again. It is controlled through a Unix socket, which no partition cuts."""

    CRASH = signal.SIGKILL

    def __init__(self, host: Host, stack: ExitStack) -> None:
        # Not under `target/`, whose path may be too long for a socket.
        self.host, self.folder = host, Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.process: Process | None = None
        stack.callback(self.crash)

    def program(self) -> Command:
        raise NotImplementedError

    def is_writable(self) -> bool:
        raise NotImplementedError

    def back_up(self) -> None:
        """Makes the next start restore the present data."""
        raise NotImplementedError

    def recover(self) -> float:
        return until("the server accepts writes", self.is_writable)

    def start(self) -> None:
        self.process = Process(self.host.command(*self.program()))

    def crash(self) -> None:
        if self.process:
            with self.process as process:
                process.child.send_signal(self.CRASH)
                process.child.wait(TIMEOUT)
            self.process = None


class Redis(Node):
    """Saves only when it is told to."""

    def __init__(self, host: Host, port: int, stack: ExitStack, *settings: str) -> None:
        super().__init__(host, stack)
        self.address = f"{host.address}:{port}"
        self.url = f"redis://{self.address}"
        self.is_sentinel = any(line.startswith("sentinel") for line in settings)
        own = [] if self.is_sentinel else ['save ""', "repl-diskless-sync-delay 0"]
        lines = [
            f"port {port}",
            "protected-mode no",
            f"dir {self.folder}",
            f"unixsocket {self.folder}/socket",
        ]
        (self.folder / "conf").write_text("\n".join([*lines, *own, *settings, ""]))
        self.start()
        until("Redis answers", lambda: self.call("PING"))

    def program(self) -> Command:
        return ["redis-server", self.folder / "conf", *(["--sentinel"] if self.is_sentinel else [])]

    def call(self, *words: str) -> str:
        return output("redis-cli", "-e", "-s", self.folder / "socket", *words)

    def is_writable(self) -> bool:
        return self.call("SET", "plain", "write") == "OK"

    def back_up(self) -> None:
        self.call("SAVE")


class NamedMaster:
    """The hosts have a master, its replica, and the DNS server for the master's name."""

    def __init__(self, hosts: list[Host], stack: ExitStack) -> None:
        master = Redis(hosts[0], 6379, stack)
        self.replica = Redis(hosts[1], 6379, stack, f"replicaof {hosts[0].address} 6379")
        until("the replica is online", lambda: "state=online" in master.call("INFO"))
        self.name = Name(hosts[2], hosts[0], stack)
        self.url = f"redis://{Name.TEXT}:6379"

    def move(self) -> None:
        """The old master keeps its connections, and still accepts writes."""
        self.replica.call("REPLICAOF", "NO", "ONE")
        self.name.point_to(self.replica.host)


class Sentinel:
    """Each host has a server and a sentinel. The first has the master."""

    def __init__(self, hosts: list[Host], stack: ExitStack) -> None:
        master = f"{hosts[0].address} 6379"
        self.master = Redis(hosts[0], 6379, stack)
        self.replicas = [Redis(host, 6379, stack, f"replicaof {master}") for host in hosts[1:]]
        until("the replicas are online", lambda: self.master.call("INFO").count("state=online") == 2)
        settings = [
            f"sentinel monitor main {master} 2",
            f"sentinel down-after-milliseconds main {FAILOVER_SECONDS * 1000}",
            # After a split vote, the sentinels try again in twice this time.
            "sentinel failover-timeout main 5000",
        ]
        self.sentinels = [Redis(host, 26379, stack, *settings) for host in hosts]
        until(
            "the sentinels have met",
            lambda: all("slaves=2,sentinels=3" in it.call("INFO") for it in self.sentinels),
        )
        self.url = f"redis+sentinel://{','.join(it.address for it in self.sentinels)}/main"

    def is_writable(self) -> bool:
        """Whether a client that asks the second sentinel can write to a successor."""
        address = self.sentinels[1].call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main").split()[0]
        return any(it.host.address == address and it.is_writable() for it in self.replicas)

    def recover(self) -> float:
        time.sleep(FAILOVER_SECONDS - 2)
        return until("a replica is promoted", self.is_writable)


def postgres_program(name: str) -> Path:
    return Path(output("pg_config", "--bindir"), name)


def postgres_template(folder: Path) -> Path:
    """A new data folder, to be copied."""
    template = folder / "postgres"
    output(*NOT_ROOT, postgres_program("initdb"), "-U", "bench", "-A", "trust", "--no-sync", template)
    (template / "pg_hba.conf").write_text(
        "".join(f"local {it} all trust\nhost {it} all all trust\n" for it in ("all", "replication"))
    )
    return template


class Postgres(Node):
    # A killed server would leave its processes and its shared memory behind.
    CRASH = signal.SIGQUIT

    def __init__(self, host: Host, template: Path, stack: ExitStack, primary: Host | None = None) -> None:
        super().__init__(host, stack)
        self.data = self.folder / "data"
        shutil.copytree(template, self.data)
        # No host loses power, so a sync would change nothing.
        self.settings = ["--fsync=off", "--restore-command=false"]
        if primary:
            (self.data / "standby.signal").touch()
            self.settings.append(f"--primary-conninfo=host={primary.address} user=bench")
        self.start()
        until("PostgreSQL answers", lambda: self.sql("SELECT 1"))

    def program(self) -> Command:
        options: Command = ["-D", self.data, "-h", "*", "-k", self.folder]
        return [*NOT_ROOT, postgres_program("postgres"), *options, *self.settings]

    def sql(self, statement: str) -> str:
        options: Command = ["-h", self.folder, "-U", "bench", "-d", "postgres"]
        return output(postgres_program("psql"), "-XAtq", *options, "-c", statement)

    def is_writable(self) -> bool:
        return self.sql("SELECT pg_is_in_recovery()") == "f"

    def back_up(self) -> None:
        options: Command = ["-h", self.folder, "-U", "bench", "--checkpoint=fast", "--no-sync"]
        output(postgres_program("pg_basebackup"), *options, "-D", self.folder / "backup")
        self.data = self.folder / "backup"
        # As PostgreSQL's manual says to restore a backup. That starts a new timeline.
        (self.data / "recovery.signal").touch()

    def promote(self) -> float:
        time.sleep(FAILOVER_SECONDS)
        self.sql("SELECT pg_promote(wait => false)")
        return self.recover()
