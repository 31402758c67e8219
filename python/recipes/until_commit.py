"""Django locks that are taken inside a transaction, and held until it commits or rolls back.

with atomic():  # or @atomic() on a view, in place of ATOMIC_REQUESTS
    lock_until_commit("lock:account:7")
    account = Account.objects.get(pk=7)  # after the lock, and from the primary

An object that was loaded before the lock may be out of date, so call its `refresh_from_db()`. That is enough at READ
COMMITTED, Django's default. At REPEATABLE READ, take all locks before the transaction's first query.

A plain `with lock:` would end before the commit, so the next holder would read old rows. A release in
`transaction.on_commit` would never run after a rollback.

Set `REQUEST_THREADS` to the number of request threads in all your processes. With the default of 8, only three requests
can wait for one lock, and the next gets `Busy` at once.

A waiter keeps its database connection. With Django's pool, take the lock this way everywhere, or the waiters can leave
no connection for a holder that has yet to get one.

Unlike a row lock, this lock outlives its database session: `idle_in_transaction_session_timeout` does not free it if
the view hangs. Give every call in the transaction a timeout.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar

import pyleasehold
from django.db import transaction

locks = pyleasehold.connect(os.environ["LEASEHOLD_STORE"])
# Well below the clients' timeout, so that a request that gets the lock still has time for its work.
WAIT = float(os.environ.get("LOCK_WAIT_SECONDS", "5"))
# The request threads of all your processes, such as 8 for `gunicorn --workers 2 --threads 4`.
THREADS = int(os.environ.get("REQUEST_THREADS", "8"))
_transaction: ContextVar[tuple[ExitStack, dict[str, pyleasehold.Held]]] = ContextVar("until_commit.atomic")


@contextmanager
def atomic() -> Iterator[None]:
    holds: dict[str, pyleasehold.Held] = {}
    # `durable` refuses an enclosing transaction, which would commit after the release.
    with ExitStack() as stack, transaction.atomic(durable=True):
        token = _transaction.set((stack, holds))
        try:
            yield
        finally:
            _transaction.reset(token)
        for held in holds.values():
            held.check()  # rolls back after a known loss; fenced.py covers the others


def lock_until_commit(name: str) -> pyleasehold.Held:
    """Raises `LookupError` outside `atomic()`."""
    stack, holds = _transaction.get()
    if name not in holds:
        # With a limit, because the database cannot see a deadlock between its row locks and this one.
        # Each waiter occupies a thread, so fewer than half of your threads may wait for one lock.
        holds[name] = stack.enter_context(locks.mutex(name, wait=WAIT, max_queue=(THREADS - 1) // 2))
    return holds[name]
