"""What waiters and holders are told when their store goes down."""

import select
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Event
from typing import Any
from urllib.parse import urlsplit

import pyleasehold
import pytest
from pyleasehold.testing import World
from support import TIMEOUT, eventually, line, printed, program, waiters


def relay(listener, port, is_down):
    peers = {}
    with listener:
        while not is_down.is_set():
            for ready in select.select([listener, *peers], [], [], 0.05)[0]:
                if ready is listener:
                    client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                    peers.update({client: server, server: client})
                else:
                    peers[ready].sendall(ready.recv(65536))
    for peer in peers:
        peer.close()


def test_wait_that_ends_in_an_outage_is_not_busy(locks, redis_url, name):
    listener, is_down = socket.create_server(("127.0.0.1", 0)), Event()
    url = f"redis://127.0.0.1:{listener.getsockname()[1]}"

    def wait():
        with pyleasehold.connect(url).mutex(name, wait=10):
            pytest.fail("the lock is held")

    with locks.mutex(name), ThreadPoolExecutor() as pool:
        pool.submit(relay, listener, urlsplit(redis_url).port, is_down)
        waiter = pool.submit(wait)
        try:
            eventually(lambda: waiters(redis_url, name))
        finally:
            is_down.set()
        with pytest.raises(ConnectionError, match="could not be reached"):
            waiter.result(TIMEOUT)


KINDS: dict[str, Callable[..., Any]] = {
    "mutex": lambda locks, **options: locks.mutex("a", **options),
    "template": lambda locks, **options: locks.mutex("{x}", **options).format(x="a"),
    "all": lambda locks, **options: locks.all(["a", "b"], **options),
    "semaphore": lambda locks, **options: locks.semaphore("a", 2, **options),
    "read": lambda locks, **options: locks.rw_lock("a", **options).read,
    "write": lambda locks, **options: locks.rw_lock("a", **options).write,
    "once": lambda locks, **options: locks.once("a", per="1day", **options),
    "recorded": lambda locks, **options: locks.recorded("a", **options),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("wait_for_store", [False, True])
def test_wait_covers_the_store_only_on_request(lock_world: World, kind: str, wait_for_store: bool) -> None:
    lock = KINDS[kind](pyleasehold.connect("memory:"), wait=5, wait_for_store=wait_for_store)
    start = lock_world.now
    with lock_world.unavailable(), pytest.raises(pyleasehold.Unavailable), lock:
        pytest.fail("the store is down")
    assert (lock_world.now - start > timedelta(seconds=4)) == wait_for_store


def test_try_never_waits_for_the_store(lock_world: World) -> None:
    lock, start = pyleasehold.connect("memory:").mutex("a", wait_for_store=True), lock_world.now
    for attempt in (lock.try_acquire, lambda: lock.acquire(wait=0), lock.skip_if_busy(lambda: None)):
        with lock_world.unavailable(), pytest.raises(pyleasehold.Unavailable):
            attempt()
    assert lock_world.now == start


@pytest.mark.parametrize("kind", ["mutex", "once"])
def test_service_starts_before_its_store(
    redis_url: str, name: str, start: Callable[..., Any], kind: str
) -> None:
    # Until it listens, the port refuses connections.
    listener, is_down = socket.socket(), Event()
    listener.bind(("127.0.0.1", 0))
    url = f"redis://127.0.0.1:{listener.getsockname()[1]}"
    before = "import logging, sys\nlogging.basicConfig(stream=sys.stdout, level='WARNING')"
    code = f"""
        with locks.{kind}(name, wait_for_store=True, {"per='1day'" if kind == "once" else ""}):
            print("held")
    """
    service = start(*program(url, name, code, before))
    assert "could not claim the lock, trying again" in line(service)
    listener.listen()
    with ThreadPoolExecutor() as pool:
        pool.submit(relay, listener, urlsplit(redis_url).port, is_down)
        try:
            eventually(lambda: line(service) == "held")
            assert service.wait(TIMEOUT) == 0
        finally:
            is_down.set()


def test_loss_has_evidence_and_the_outage_an_end(lock_world: World, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    mutex = pyleasehold.connect("memory:").mutex("a")
    with pytest.raises(pyleasehold.LockLost) as raised, mutex, lock_world.unavailable():
        lock_world.advance(40)
    lock_world.advance(5)
    eventually(lambda: "store available again" in caplog.text)
    records = {fields["event"]: fields for fields in map(vars, caplog.records)}
    evidence = records["lock lost"]["evidence"]
    assert evidence.startswith("renewals failed for ") and str(raised.value).endswith(evidence)
    assert records["store available again"]["outage_ms"] > 30_000


def test_program_that_succeeds_prints_nothing(redis_url: str, name: str) -> None:
    """The server evicts, and has an outage between two holds."""
    before = f"""import redis
server = redis.Redis.from_url({redis_url!r})
server.config_set("maxmemory", "1gb")
server.config_set("maxmemory-policy", "volatile-ttl")"""
    code = """
        for replicas in (0, 1, 1, 1, 0):
            server.config_set("min-replicas-to-write", replicas)
            try:
                with locks.mutex(name):
                    print("held")
            except ConnectionError:
                print("down")
        server.config_set("maxmemory", 0)
    """
    assert printed(*program(redis_url, name, code, before)) == ["held", "down", "down", "down", "held"]
