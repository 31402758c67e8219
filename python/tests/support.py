"""Bounded waits, and other processes."""

import json
import os
import select
import subprocess
import sys
import textwrap
import time

# Only a failing test waits this long.
TIMEOUT = 60


def eventually(condition, timeout=TIMEOUT):
    deadline = time.monotonic() + timeout
    while not (found := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.02)
    return found


def line(process):
    """The next line that a process prints."""
    assert select.select([process.stdout], [], [], TIMEOUT)[0], "nothing was printed"
    return process.stdout.readline().decode().rstrip("\n")


def program(url, name, code, before=""):
    """The command that runs `code` with `locks` and `name`."""
    prelude = f"{before}\nimport os, sys, pyleasehold\nlocks, name = pyleasehold.connect({url!r}), {name!r}\n"
    return sys.executable, "-u", "-c", prelude + textwrap.dedent(code)


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)


def printed(*command):
    """The lines of a program that must succeed without a complaint."""
    done = run(*command)
    assert (done.returncode, done.stderr) == (0, ""), done
    return done.stdout.splitlines()


def command(url, *arguments):
    return os.environ["LEASEHOLD_TEST_COMMAND"], "--store", url, *arguments


def waiters(url, name):
    return json.loads(run(*command(url, "show", "--json", name)).stdout)["waiters"]
