"""Child processes: their lifetime and their use of resources."""

import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

# Seconds that any single wait may take.
TIMEOUT = 60
# The user's settings for Leasehold, Consul, etcd and proxies must not reach the children.
ENVIRONMENT = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ} | {
    "LEASEHOLD_CONFIG": os.devnull
}

Command = Sequence[str | Path]


class BenchError(Exception):
    """A measurement cannot continue."""


class Process:
    """A child that is killed at the end of its `with` block."""

    def __init__(
        self, command: Command, *, piped: bool = False, env: Mapping[str, str] = ENVIRONMENT
    ) -> None:
        self.command = command
        self.log = tempfile.TemporaryFile()  # noqa: SIM115 (closed in __exit__)
        stdout = subprocess.PIPE if piped else self.log.fileno()
        self.child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=stdout, stderr=self.log, env=env)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.child.kill()
        self.child.communicate()
        self.log.close()

    def error(self, problem: str) -> BenchError:
        self.log.seek(0)
        output = self.log.read()[-2000:].decode(errors="replace")
        return BenchError(f"{' '.join(map(str, self.command))} {problem}\n{output}")

    @contextmanager
    def frozen(self) -> Iterator[None]:
        self.child.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.child.send_signal(signal.SIGCONT)

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.child.pid)

    def resident_mib(self) -> float:
        pages = int(Path(f"/proc/{self.child.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def cpu_seconds(pid: int) -> float:
    # The result of clock_getcpuclockid(3) on Linux. /proc only counts in steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def idle_seconds() -> float:
    """For how long the cores that this process may use have been idle, in total."""
    cores = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    rows = (line.split() for line in Path("/proc/stat").read_text().splitlines())
    # The columns `idle` and `iowait`.
    return sum(int(row[4]) + int(row[5]) for row in rows if row[0] in cores) / os.sysconf("SC_CLK_TCK")


def wait_until_idle(*processes: Process) -> None:
    """Waits until the processes together use less than a tenth of a core."""
    interval = 0.1
    for _ in range(int(TIMEOUT / interval)):
        before = sum(process.cpu_seconds() for process in processes)
        time.sleep(interval)
        if sum(process.cpu_seconds() for process in processes) - before < interval / 10:
            return
    raise processes[0].error("did not become idle")


def output(*command: str | Path) -> str:
    """Runs a short command, detached from the terminal, and returns what it prints."""
    done = subprocess.run(
        command,
        input="",
        capture_output=True,
        text=True,
        env=ENVIRONMENT,
        timeout=TIMEOUT,
        check=False,
        start_new_session=True,
    )
    if done.returncode:
        raise BenchError(f"{' '.join(map(str, command))} exited with {done.returncode}\n{done.stderr}")
    return done.stdout.strip()
