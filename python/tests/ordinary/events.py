"""The events of an ordinary day, and the Redis that they happen to."""

import json
import math
import re
import socket
import time
from collections import Counter
from contextlib import suppress
from functools import partial

import pyleasehold
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from support import TIMEOUT, eventually, line
from support import program as python_program

ADDRESS = "127.0.0.1"
QUIET_SECONDS = 65
# Longer than the few immediate retries of a Redis client, which would hide the restart.
RESTART_SECONDS = 2
# How the programs report a lost lock.
LOSS = re.compile("LockLost|was lost")
# A long job in another process. It ends when its input is closed, and fails if it has lost its lock.
BACKUP = """
with locks.mutex(name):
    print("running")
    sys.stdin.read()
"""


def nothing():
    pass


def reserve_port():
    """While this socket is bound, the kernel gives its port to nobody who asks for a free one."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((ADDRESS, 0))
    return reservation


class Server:
    """One process of Redis. The test and the other server reach it at `host`."""

    def __init__(self, start, folder, host, port):
        folder.mkdir()
        self.start, self.folder, self.host, self.port = start, folder, host, port
        self.client = redis.Redis(host, port, socket_timeout=TIMEOUT, retry=Retry(NoBackoff(), 1))

    def launch(self, *options):
        usual = f"--port {self.port} --replica-announce-ip {self.host} --repl-diskless-sync-delay 0"
        command = ["redis-server", *usual.split(), "--logfile", "log", "--bind", self.host, *options]
        self.process = self.start(*command, cwd=self.folder)
        eventually(self.answers)

    def answers(self):
        assert self.process.poll() is None, (self.folder / "log").read_text()
        with suppress(redis.ConnectionError):
            return self.client.ping()
        return False

    def is_following(self):
        return self.client.info("replication").get("master_link_status") == "up"


class Redis:
    """A master and its replica. The address in `url` moves with the master, as a managed service's does."""

    def __init__(self, start, folder, port):
        self.start, self.url = start, f"redis://{ADDRESS}:{port}"
        self.master = Server(start, folder / "first", "127.0.0.2", port)
        self.replica = Server(start, folder / "second", "127.0.0.3", port)
        self.master.launch(ADDRESS)
        self.replica.launch("--replicaof", self.master.host, str(port))
        self.outages, self.flushes = [], []

    def restart(self, while_down=nothing):
        """Redis saves a snapshot on SIGTERM, and starts from it."""
        eventually(self.replica.is_following)
        began = time.monotonic()
        self.master.process.terminate()
        assert self.master.process.wait(TIMEOUT) == 0
        while_down()
        time.sleep(RESTART_SECONDS)
        self.master.launch(ADDRESS)
        self.outages.append((began, time.monotonic()))

    def fail_over(self, closes_connections=False):
        """Swaps the roles without losing a write. By default, open connections stay with the old master."""
        old, new = self.master, self.replica
        eventually(new.is_following)
        began = time.monotonic()
        old.client.config_set("bind", old.host)
        if closes_connections:
            for kind in "normal", "pubsub":
                old.client.client_kill_filter(_type=kind)
        old.client.execute_command("FAILOVER")
        eventually(lambda: old.client.info("replication")["master_failover_state"] == "no-failover")
        assert new.client.info("replication")["role"] == "master"
        new.client.config_set("bind", f"{new.host} {ADDRESS}")
        self.master, self.replica = new, old
        self.outages.append((began, time.monotonic()))

    def wait_until_protected(self, name):
        """A lock is protected from a flush shortly after its first renewal, so certainly by the next."""
        left = math.inf

        def is_renewed():
            nonlocal left
            before, left = left, self.master.client.pttl(name)
            return 0 < before < left

        for _ in range(2):
            eventually(is_renewed)

    def flush(self, clear_cache=None):
        """Clears a cache that shares the locks' database."""
        self.master.client.set("cached page", "")
        began = time.monotonic()
        (clear_cache or self.master.client.flushdb)()
        self.flushes.append((began, time.monotonic()))
        assert not self.master.client.exists("cached page")

    def grants(self, name):
        """Whether a rival gets this lock."""
        locks = pyleasehold.connect(self.url)
        if held := locks.mutex(name).try_acquire():
            held.release()
        locks.close()
        return held is not None

    def was_down_during(self, call):
        return overlaps(call, self.outages)

    def was_flushed_during(self, call):
        """A flush erases a lock that has not been renewed yet, so this call may have lost its lock to a rival."""
        return overlaps(call, self.flushes)


def overlaps(call, periods):
    return any(call["began"] < ended and began < call["ended"] for began, ended in periods)


def record(journal, began, error=None, **details):
    """Appends a call that has just ended to a file. All processes of a host share the monotonic clock."""
    call = {"began": began, "ended": time.monotonic(), "error": error, **details}
    with open(journal, "a") as file:
        file.write(json.dumps(call) + "\n")


def recorded(journal):
    lines = journal.read_text().split("\n")[:-1] if journal.exists() else []
    return [json.loads(line) for line in lines]


def failures(store, calls):
    """Counts the failed calls by their errors, except those that met an outage, or lost their lock in a flush."""

    def is_excused(call):
        return store.was_down_during(call) or (store.was_flushed_during(call) and LOSS.search(call["error"]))

    failed = [call for call in calls if call["error"]]
    faults = Counter(f"failed: {call['error']}" for call in failed if not is_excused(call))
    print(f"  {len(calls)} calls, of which {len(failed) - faults.total()} failed in an outage or a flush")
    return faults


def work_through_a_deploy(program, store, clear_cache):
    """The deploy begins by clearing the cache, while a backup is running."""
    backup, faults = store.start(*python_program(store.url, "backup", BACKUP)), Counter()
    assert line(backup) == "running"
    store.wait_until_protected("backup")

    def deploy():
        store.flush(clear_cache)
        faults["a rival got the backup's lock"] = store.grants("backup")
        program.deploy()

    found = program.work_through(deploy)
    backup.stdin.close()
    faults["the backup lost its lock"] = backup.wait(TIMEOUT) != 0
    return faults + found


def live_through_a_day(program, store, is_quick=False, clear_cache=None, **how_to_fail_over):
    """Fails the test if any event causes a fault, but first counts those of all events.

    `program.work_through(event)` calls `event` in the middle of some work, does more work, and counts the faults.
    """
    fail_over = partial(store.fail_over, **how_to_fail_over)

    def after(event):
        event()
        return program.work_through(nothing)

    day = {
        "deploy": partial(work_through_a_deploy, program, store, clear_cache),
        "restart while busy": partial(program.work_through, store.restart),
        "failover while busy": partial(program.work_through, fail_over),
    }
    if not is_quick:
        day |= {
            "quiet minute": partial(after, partial(time.sleep, QUIET_SECONDS)),
            "restart while idle": partial(after, store.restart),
            "failover while idle": partial(after, fail_over),
        }
    faults = {}
    for name, count_faults in day.items():
        print(name)
        if found := dict(+count_faults()):
            faults[name] = found
            print(" ", found)
    assert not faults
