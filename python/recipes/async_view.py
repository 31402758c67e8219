"""An async Django view whose work keeps its lock when the client hangs up.

Django then cancels the view, but nothing can stop the thread of `sync_to_async`. A lock on the view would pass to the
client's retry while that thread still works. So the lock goes into the function that the thread runs.

With Django's connection pool, `book` may get another connection. Apply session settings inside it, such as `search_path`,
the role, or a tenant for row-level security. Create temporary tables there too.
"""

import os

import pyleasehold
from asgiref.sync import sync_to_async
from django.db import OperationalError, connection
from django.http import HttpRequest, HttpResponse

locks = pyleasehold.connect(os.environ["LEASEHOLD_STORE"])
# Well below the clients' timeout, so that a request that gets the lock still has time for its work.
WAIT = float(os.environ.get("LOCK_WAIT_SECONDS", "5"))


def book(account_id: int, held: pyleasehold.Held) -> None:
    """Your work, including its reads and its commit. A retry runs it again, so check whether it is done."""


def return_connection() -> None:
    """Gives the connection back to Django's pool, unless it has a transaction, advisory lock or cursor."""
    if not getattr(connection, "pool", None) or connection.connection is None:
        return
    if not connection.get_autocommit():
        return
    if connection.vendor == "postgresql":
        try:
            with connection.cursor() as cursor:
                cursor.execute(
                    "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid() "
                    "UNION ALL SELECT 1 FROM pg_cursors WHERE is_holdable"
                )
                if cursor.fetchone():
                    return
        except OperationalError:
            if connection.is_usable():  # a dead connection has lost its locks and cursors, and is replaced
                raise
    connection.close()


@sync_to_async
def book_alone(account_id: int) -> None:
    # Waiters that kept their connections could leave none in the pool for the holder.
    return_connection()
    # Under ASGI, Django starts a thread for each request, so 50 waiters take no threads from other requests.
    # A WSGI server has a fixed number of threads. There, keep `max_queue` below half of them.
    with locks.mutex(f"lock:account:{account_id}", wait=WAIT, max_queue=50) as held:
        book(account_id, held)


async def charge(request: HttpRequest, account_id: int) -> HttpResponse:
    try:
        await book_alone(account_id)
    except pyleasehold.Busy:
        return HttpResponse("the account is busy", status=409)
    return HttpResponse("charged")
