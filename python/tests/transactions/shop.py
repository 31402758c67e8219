"""Two replicas of a shop, their clients, and the audit of their rows."""

import http.client
import itertools
import socket
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

import redis
from proxy import Pause, Proxy, Step
from support import TIMEOUT, eventually, line, waiters

SCHEMA = [
    "CREATE TABLE orders (id integer PRIMARY KEY, paid boolean NOT NULL, balance integer NOT NULL)",
    *(
        f"CREATE TABLE {it} (order_id integer)"
        for it in ("coupons", "payments", "debits", "credits", "logins")
    ),
]
ORDER_IDS = itertools.count(1)


class Fault(Enum):
    NOT_PAID = auto()
    PAID_TWICE = auto()
    NOT_TEN_COUPONS = auto()
    LOST_UPDATE = auto()
    HALF_COMMITTED = auto()


@dataclass(frozen=True)
class Form:
    """One way to combine a lock and a transaction: a route of a program in replicas/."""

    route: str
    program: str
    databases: tuple[str, ...] = ("postgres", "mariadb")
    locks_account: bool = False
    is_fenced: bool = False
    # Whether a lost lock cancels the request.
    cancels: bool = False


@dataclass
class Database:
    execute: Callable[[str], Any]
    proxy: Proxy
    # The address of the proxy.
    url: str


@dataclass
class Replica:
    process: subprocess.Popen[bytes]
    port: int


class Request:
    def __init__(self, replica: Replica, path: str) -> None:
        self.connection = http.client.HTTPConnection("127.0.0.1", replica.port, timeout=TIMEOUT)
        self.connection.request("POST", path)
        self._reply: tuple[int, str] | None = None

    def reply(self) -> tuple[int, str]:
        if not self._reply:
            response = self.connection.getresponse()
            self._reply = response.status, response.read().decode()
            print(*self._reply)
        return self._reply

    def status(self) -> int:
        return self.reply()[0]

    def hang_up(self) -> None:
        """Returns once the server has noticed."""
        self.connection.sock.shutdown(socket.SHUT_WR)
        assert self.connection.sock.recv(1) == b""


class Shop:
    """A new order with a balance of 100, for which nine coupons have been issued."""

    def __init__(self, form: Form, database: Database, replicas: list[Replica], store: str) -> None:
        self.form, self.database, self.replicas, self.store = form, database, replicas, store
        self.order = next(ORDER_IDS)
        self.lock = f"lock:{'account' if form.locks_account else 'order'}:{self.order}"
        self._requests: list[Request] = []
        self._pauses: list[Pause] = []
        database.proxy.reset()
        database.execute(f"INSERT INTO orders (id, paid, balance) VALUES ({self.order}, false, 100)")
        database.execute("INSERT INTO coupons VALUES " + ", ".join([f"({self.order})"] * 9))

    def close(self) -> None:
        for pause in self._pauses:
            pause.resume()
        for request in self._requests:
            request.connection.close()

    def pay(self, variant: str = "") -> Request:
        """Sends a request to each replica in turn."""
        account = f"/accounts/{self.order}" if self.form.locks_account else ""
        replica = self.replicas[len(self._requests) % len(self.replicas)]
        self._requests.append(
            Request(replica, f"/{self.form.route}{variant}{account}/orders/{self.order}/pay")
        )
        return self._requests[-1]

    def pay_until(self, step: Step) -> tuple[Request, Pause]:
        pause = self.database.proxy.pause_next(step)
        self._pauses.append(pause)
        request = self.pay()
        assert pause.reached.wait(TIMEOUT), request.reply()
        return request, pause

    def waiters(self) -> int:
        return int(waiters(self.store, self.lock))

    def both_reached(self, step: Step) -> bool:
        return self.database.proxy.seen[step] >= 2

    def await_rival(self) -> None:
        """Waits until the second request has either queued for the lock or read the rows."""
        eventually(lambda: self.both_reached(Step.HAS_READ) or self.waiters())

    def lose_lock(self) -> None:
        with redis.Redis.from_url(self.store) as server:
            assert server.delete(self.lock)

    def await_known_loss(self) -> None:
        """Waits until the first request's replica knows that its lock is lost."""
        if self.form.program != "sqlx":
            process = self.replicas[0].process
            assert process.stdin
            process.stdin.write(b"\n")
            assert line(process) == "renewed"
        if self.form.cancels:
            assert self._requests[0].status() == 503

    def count(self, table: str) -> int:
        query = f"SELECT count(*) FROM {table} WHERE order_id = {self.order}"
        return int(self.database.execute(query).fetchone()[0])

    def faults(self) -> set[Fault]:
        # `FOR UPDATE` waits for a commit that follows its request's response.
        query = f"SELECT balance FROM orders WHERE id = {self.order} FOR UPDATE"
        [balance] = self.database.execute(query).fetchone()
        checks = {
            Fault.NOT_PAID: self.count("payments") == 0,
            Fault.PAID_TWICE: self.count("payments") > 1,
            Fault.NOT_TEN_COUPONS: self.count("coupons") != 10,
            Fault.LOST_UPDATE: balance + self.count("debits") != 100,
            Fault.HALF_COMMITTED: self.count("debits") != self.count("credits"),
        }
        return {fault for fault, is_found in checks.items() if is_found}
