"""Hosts on an isolated network. They are namespaces, which need no privileges and have no route to anything else."""

import itertools
import sys
import tempfile
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

from .processes import Command, Process, output

# No interface has this hardware address, so packets for it vanish.
NOWHERE = "02:00:00:00:00:00"


class Host:
    """Lasts as long as its `process`."""

    def __init__(self, unshare: Command, address: str, stack: ExitStack) -> None:
        self.address = address
        process = stack.enter_context(Process([*unshare, "sh", "-c", "echo; exec cat"], piped=True))
        assert process.child.stdout
        if not process.child.stdout.readline():
            raise process.error("failed; this scenario needs user namespaces")
        self.pid = str(process.child.pid)

    def command(self, *words: str | Path) -> Command:
        """Runs a program on this host, as the same process."""
        return ["nsenter", "--target", self.pid, "--user", "--net", "--preserve-credentials", *words]

    def ip(self, *lines: str) -> None:
        output(*self.command("sh", "-ec", "; ".join(f"ip {line}" for line in lines)))


def hosts(count: int, stack: ExitStack) -> list[Host]:
    """Starts hosts that can all reach each other."""
    switch = Host(["unshare", "--map-root-user", "--net"], "", stack)
    switch.ip("link add name switch type bridge", "link set dev switch up")
    started = [Host(switch.command("unshare", "--net"), f"10.0.0.{at + 1}", stack) for at in range(count)]
    for at, host in enumerate(started):
        switch.ip(
            f"link add name port{at} type veth peer name eth0 netns {host.pid}",
            f"link set dev port{at} master switch up",
        )
        host.ip(f"address add {host.address}/24 dev eth0", "link set dev eth0 up", "link set dev lo up")
    return started


class Name:
    """A host name that can move. Its DNS server runs on `host`."""

    TEXT = "redis.bench.test"

    def __init__(self, host: Host, target: Host, stack: ExitStack) -> None:
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (self.folder / "resolv.conf").write_text(f"nameserver {host.address}\n")
        self.point_to(target)
        program = Path(__file__).with_name("name_server.py")
        command = host.command(sys.executable, "-I", program, host.address, self.folder / "address")
        server = stack.enter_context(Process(command, piped=True))
        assert server.child.stdout
        if not server.child.stdout.readline():
            raise server.error("did not start")

    def point_to(self, target: Host) -> None:
        (self.folder / "next").write_text(target.address)
        (self.folder / "next").replace(self.folder / "address")

    def resolver(self) -> Command:
        """Makes a program on a host ask this DNS server. No other process sees the mount."""
        script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", script, self.folder / "resolv.conf"]


def cut(side: Iterable[Host], others: Iterable[Host]) -> None:
    """From now on, packets between the two sides are silently dropped."""
    for pair in itertools.product(side, others):
        for host, peer in itertools.permutations(pair):
            host.ip(f"neighbour replace {peer.address} lladdr {NOWHERE} dev eth0 nud permanent")
