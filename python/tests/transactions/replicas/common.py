"""The work and the server that the Python replicas share."""

import asyncio
import gc
import os
import re
import signal
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from wsgiref.simple_server import make_server

import pyleasehold
import uvicorn

DOCS = Path(__file__).parents[4] / "docs"
POOL_SIZE = 2
WAIT = 60
# Lets 50 requests wait, which is more than any burst has.
THREADS = 101


def printed(page: str, part: str) -> str:
    """The one code block of a page that contains `part`."""
    blocks: list[str] = re.findall(r"```\w+\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    [block] = [block for block in blocks if part in block]
    return block


def from_guide(part: str, **names: object) -> dict[str, Any]:
    """Runs a block of the guide with these names, and returns what it defines."""
    names |= {"WAIT": WAIT, "THREADS": THREADS, "asyncio": asyncio, "pyleasehold": pyleasehold}
    exec(printed("guides/transactions.md", part), names)  # noqa: S102 - the manual's own code
    return names


def work(order: Any, sql: Callable[[str], Any]) -> None:
    """Books a fee, pays the order unless it is paid, and issues a coupon unless there are ten."""
    order_id, is_paid, balance = order.id, order.paid, order.balance
    [coupons] = sql(f"SELECT count(*) FROM coupons WHERE order_id = {order_id}").fetchone()
    sql("SELECT 'has read'")
    sql(f"UPDATE orders SET paid = true, balance = {balance - 1} WHERE id = {order_id}")
    sql(f"INSERT INTO debits VALUES ({order_id})")
    sql("SELECT 'halfway'")
    sql(f"INSERT INTO credits VALUES ({order_id})")
    if not is_paid:
        sql(f"INSERT INTO payments VALUES ({order_id})")
    if coupons < 10:
        sql(f"INSERT INTO coupons VALUES ({order_id})")


def renew_on_request() -> None:
    """Renews all locks for each line of input, so that a test need not wait until a loss is noticed."""
    for _ in sys.stdin:
        for held in gc.get_objects():
            if issubclass(type(held), pyleasehold.Held) and held.status == "held":
                with suppress(pyleasehold.LockLost):
                    held.extend(30)
        print("renewed", flush=True)
    os._exit(0)


def serve(app: Any) -> None:
    threading.Thread(target=renew_on_request, daemon=True).start()
    listener = socket.create_server(("127.0.0.1", 0))
    print("port", listener.getsockname()[1], flush=True)
    uvicorn.Server(uvicorn.Config(app, log_level="critical")).run([listener])


def serve_like_celery(app: Any) -> None:
    """Works on the main thread, with the signal handler that Celery's worker processes have for the soft time limit."""
    from billiard.pool import SIG_SOFT_TIMEOUT, soft_timeout_sighandler

    signal.signal(SIG_SOFT_TIMEOUT, soft_timeout_sighandler)
    threading.Thread(target=renew_on_request, daemon=True).start()
    with make_server("127.0.0.1", 0, app) as server:
        print("port", server.server_port, flush=True)
        server.serve_forever()
