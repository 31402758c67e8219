"""What a waiter is told when its store goes down."""

import select
import socket
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from urllib.parse import urlsplit

import pyleasehold
import pytest
from support import TIMEOUT, eventually, waiters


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
