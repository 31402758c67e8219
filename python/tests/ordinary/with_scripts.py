"""Shell scripts with everyday tools under `leasehold run`: to their end, and stopped halfway."""

import ctypes
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest
from events import ADDRESS, reserve_port
from support import TIMEOUT, command, eventually

PATH = os.environ["PATH"] + ":/usr/sbin:/sbin"
WORK_STOPPED, TERMINATED = 121, 143
JOB = ("--once-per", "1day", "--retry-failed")
TRAP = "cleanup() { rm -f scratch; }; trap cleanup EXIT INT TERM"
SSH, SHARED = "ssh -F ssh_config", "-o ControlMaster=auto -o ControlPersist=600 -S shared"
GIT = "git -c credential.helper=cache credential"

# Each script, and the status of its run. `~/work` counts its calls, and is where a script is stopped halfway.
SCRIPTS = {
    "ssh_shared": (f"{SSH} {SHARED} target true && {SSH} {SHARED} target '~/work'", 0),
    "ssh_jump": (f"{SSH} -J jump target '~/work'", 0),
    # The shared connection has a session of its own, but its `ssh -W` to the jump host has none.
    "ssh_shared_jump": (f"{SSH} {SHARED} -J jump target '~/work'", WORK_STOPPED),
    # Nor has the cache's daemon.
    "git_cache": (f"{GIT} approve <login && ~/work", WORK_STOPPED),
    "git_cache_ended": (f"{GIT} approve <login && ~/work && git credential-cache exit", 0),
    "gpg": ("gpg -q --batch --yes --passphrase secret --symmetric login && ~/work", 0),
    "npm": ("npm install --silent && npm run --silent build", 0),
    "mvn": ("mvn --offline --quiet -Dmaven.repo.local=repository validate && ~/work", 0),
    "fork": ('"$PYTHON" pool.py fork', 0),
    "forkserver": ('"$PYTHON" pool.py forkserver', 0),
    "spawn": ('"$PYTHON" pool.py spawn', 0),
    "tmux": ("tmux -S tmux -f /dev/null new -d 'sleep 600' && ~/work", 0),
    "daemon": ("start-stop-daemon --start -b -m -p ~/pid -x /bin/sleep -- 600 && ~/work", 0),
    "pg_dump": ('set -o pipefail; "$PG_DUMP" "$DATABASE" | (~/work && gzip >dump.gz)', 0),
    "timeout": ("timeout 600 ~/work", 0),
    "timeout_foreground": ("timeout --foreground 600 ~/work", 0),
    "forgotten_sleep": ("sleep 600 & ~/work", WORK_STOPPED),
}
FILES = {
    "work": '#!/bin/sh\ncd "${0%/*}"\necho >>calls\nif [ -e pause ]; then : >paused; exec sleep 600; fi\n',
    "calls": "",
    "login": "url=https://git.invalid\nusername=user\npassword=secret\n",
    ".npmrc": "offline=true\naudit=false\nfund=false\nupdate-notifier=false\n",
    "package.json": '{"scripts": {"build": "./work"}}',
    "pom.xml": "<project><modelVersion>4.0.0</modelVersion>"
    "<groupId>shop</groupId><artifactId>shop</artifactId><version>1</version></project>",
    "pool.py": """import multiprocessing, subprocess, sys
if __name__ == "__main__":
    with multiprocessing.get_context(sys.argv[1]).Pool(2) as pool:
        pool.map(subprocess.check_call, ["true", "./work"])
""",
}


def adopt_orphans():
    set_child_subreaper = 36
    assert ctypes.CDLL(None).prctl(set_child_subreaper, 1, 0, 0, 0) == 0


def children():
    """The names of this process's running children, by pid."""
    found = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            name, _, rest = stat.read_text().partition("(")[2].rpartition(")")
            state, parent = rest.split()[:2]
            if int(parent) == os.getpid() and state != "Z":
                found[int(stat.parent.name)] = name
    return found


def kill_children():
    """Returns whether there were any. Their own children are adopted, so call it again."""
    for pid in (found := children()):
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    return bool(found)


def start_sshd(home):
    """Starts one server, which is both `target` and `jump`."""
    for key in "host_key", "key":
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    if os.geteuid() == 0:
        # Its service would create this.
        Path("/run/sshd").mkdir(exist_ok=True)
    with reserve_port() as reservation:
        port = reservation.getsockname()[1]
        Path("sshd_config").write_text(
            f'ListenAddress {ADDRESS}:{port}\nPermitOpen {ADDRESS}:{port}\nPidFile none\nSetEnv "HOME={home}"\n'
            f'HostKey "{home}/host_key"\nAuthorizedKeysFile "{home}/key.pub"\nStrictModes no\n'
            "AuthenticationMethods publickey\nPermitUserRC no\n"
        )
        Path("ssh_config").write_text(
            f"HostName {ADDRESS}\nPort {port}\nIdentityFile key\nBatchMode yes\nLogLevel ERROR\n"
            "UserKnownHostsFile known_hosts\nStrictHostKeyChecking accept-new\n"
        )
        log = home / "sshd.log"
        log.touch()
        sshd = [shutil.which("sshd", path=PATH), "-D", "-f", home / "sshd_config", "-E", log]
        # The remote commands stay with the server, as they would on another host.
        server = subprocess.Popen(sshd, preexec_fn=adopt_orphans)  # noqa: PLW1509, there are no threads
        eventually(lambda: "listening" in log.read_text() or server.poll() is not None)
        assert server.poll() is None, log.read_text()


class Host:
    """The working directory as a home, with a script and a store."""

    def __init__(self, script):
        adopt_orphans()
        self.home = Path.cwd()
        for name, text in (FILES | {"script": script}).items():
            Path(name).write_text(text)
        Path("work").chmod(0o755)
        # No variable may lead a tool to the user's own agent or server.
        self.variables = {
            "PATH": PATH,
            "HOME": str(self.home),
            "LEASEHOLD_CONFIG": "/dev/null",
            "PYTHON": sys.executable,
            "PG_DUMP": os.environ.get("LEASEHOLD_TEST_PG_DUMP", "pg_dump"),
            "DATABASE": os.environ["LEASEHOLD_TEST_POSTGRES"],
        }
        if SSH in script:
            start_sshd(self.home)
        self.servers = children()

    def calls(self):
        return len(Path("calls").read_text())

    def run(self, *options, stop=False):
        """Returns the status as a shell shows it, and checks that no process is left."""
        if stop:
            Path("pause").touch()
        call = command(f"sqlite:{self.home}/locks.db", "run", *options, "job", "--", "bash", "script")
        process = subprocess.Popen(call, env=self.variables, stdin=subprocess.DEVNULL, start_new_session=True)
        if stop:
            eventually(lambda: Path("paused").exists())
            process.terminate()
        status = process.wait(TIMEOUT)
        Path("pause").unlink(missing_ok=True)
        assert children() == self.servers
        return status if status >= 0 else 128 - status


@pytest.fixture(scope="module", autouse=True)
def orders():
    """More than a pipe holds, so that `pg_dump` is still running when it is stopped."""
    with psycopg.connect(os.environ["LEASEHOLD_TEST_POSTGRES"]) as database:
        database.execute("CREATE TABLE IF NOT EXISTS orders AS SELECT generate_series(1, 100000)")


@pytest.fixture(autouse=True)
def clean_up():
    yield
    eventually(lambda: not kill_children())


@pytest.mark.parametrize("name", SCRIPTS)
def test_plain_run(name):
    script, status = SCRIPTS[name]
    host = Host(script)
    assert (host.run(), host.calls()) == (status, 1)


@pytest.mark.parametrize("name", SCRIPTS)
def test_finished_job_is_not_repeated(name):
    script, status = SCRIPTS[name]
    host = Host(script)
    assert (host.run(*JOB), host.run(*JOB), host.calls()) == (status, status, 1)


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_helpers_of_a_pool_get_time_to_exit(method):
    assert Host(SCRIPTS[method][0]).run("--kill-after", "0") == 0


@pytest.mark.parametrize("name", SCRIPTS)
def test_job_that_dies_of_sigterm_is_retried(name):
    script, status = SCRIPTS[name]
    host = Host(script)
    assert (host.run(*JOB, stop=True), host.run(*JOB), host.calls()) == (TERMINATED, status, 2)


# The signal does not reach the process group of `timeout`, and bash runs a trap only after its current command.
@pytest.mark.parametrize("name", [name for name in SCRIPTS if name != "timeout"])
def test_job_that_traps_sigterm_is_neither_done_nor_retried(name):
    host = Host(f"{TRAP}\n{SCRIPTS[name][0]}\necho finished")
    assert (host.run(*JOB, stop=True), host.run(*JOB), host.calls()) == (TERMINATED, TERMINATED, 1)
