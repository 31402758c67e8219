"""A load balancer and its customers, for the programs that serve HTTP."""

import http.client
import itertools
import signal
import socket
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from events import failures
from support import TIMEOUT, eventually

# How many requests must succeed before an event, and again after it.
REQUESTS = 40


def request(port, method, path):
    """Returns None, or what went wrong."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as client:
        client.request(method, path)
        reply = client.getresponse()
        body = reply.read().decode()
    return None if reply.status == 200 else f"{reply.status} {body[:200]}"


def serve(start, arguments, page):
    """Starts a Python server on the socket `{fd}`, and waits until it serves `page`."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, port = listener.fileno(), listener.getsockname()[1]
        process = start(sys.executable, "-m", *arguments.format(fd=fd).split(), pass_fds=[fd], stdout=None)
    assert request(port, "GET", page) is None
    return process, port


class Site:
    """Replicas that `launch` starts. A subclass says what the customers ask for, and checks the rows."""

    customers = 4

    def __init__(self, store, database, launch, replicas):
        self.store, self.database, self.launch = store, database, launch
        self.replicas = [launch() for _ in range(replicas)]
        self.numbers, self.routing, self.in_flight = itertools.count(), threading.Lock(), Counter()

    def deploy(self):
        """Replaces one replica after the other. Each has answered its requests before it gets SIGTERM."""
        for index, (process, port) in enumerate(self.replicas):
            successor = self.launch()
            with self.routing:
                self.replicas[index] = successor
            eventually(lambda port=port: not self.in_flight[port])
            process.terminate()
            # uvicorn raises the signal again after its shutdown.
            assert process.wait(TIMEOUT) in (0, -signal.SIGTERM)

    def call(self):
        with self.routing:
            number = next(self.numbers)
            _, port = self.replicas[number % len(self.replicas)]
            self.in_flight[port] += 1
        began, (method, path) = time.monotonic(), self.request(number)
        error = request(port, method, path)
        with self.routing:
            self.in_flight[port] -= 1
        return {"began": began, "ended": time.monotonic(), "error": error, "method": method, "path": path}

    def work_through(self, event):
        calls, is_over = [], threading.Event()

        def customer():
            while not is_over.wait(0.1):
                calls.append(self.call())

        def serve_some():
            now = time.monotonic()

            def have_succeeded():
                for crashed in filter(lambda it: it.done(), customers):
                    crashed.result()
                return sum(it["began"] > now and it["method"] == "POST" and not it["error"] for it in calls)

            eventually(lambda: have_succeeded() >= REQUESTS)

        with ThreadPoolExecutor(self.customers) as pool:
            customers = [pool.submit(customer) for _ in range(self.customers)]
            try:
                serve_some()
                event()
                self.restock()
                serve_some()
            finally:
                is_over.set()
        for it in customers:
            it.result()
        pages = [it for it in calls if it["method"] == "GET"]
        faults = Counter({"pages without a lock failed": sum(bool(it["error"]) for it in pages)})
        posts = [it for it in calls if it["method"] == "POST"]
        return faults + failures(self.store, posts) + self.wrong_rows(posts)

    def restock(self):
        """Called after each event."""


class Shop(Site):
    """Customers pay each order twice, as with a double click. Every third request is for a page without a lock."""

    def __init__(self, store, database, launch, replicas, payment, page):
        # It has no constraint, so only the lock prevents a second row.
        database.execute("CREATE TABLE payments (order_id integer NOT NULL)")
        super().__init__(store, database, launch, replicas)
        self.payment, self.page = payment, page

    def request(self, number):
        order_id, step = divmod(number, 3)
        return ("GET", self.page) if step == 2 else ("POST", self.payment.format(order_id))

    def wrong_rows(self, calls):
        rows = Counter(self.payment.format(it) for [it] in self.database.execute("SELECT * FROM payments"))
        asked, paid = {it["path"] for it in calls}, {it["path"] for it in calls if not it["error"]}
        protected = asked - {it["path"] for it in calls if self.store.was_flushed_during(it)}
        repeated, missing = sum(rows[it] > 1 for it in protected), len(paid - set(rows))
        return Counter({"orders paid twice": repeated, "payments without a row": missing})
