"""A Django transaction that a holder whose lock has passed on cannot commit.

with fenced(locks.mutex("billing")):
    Account.objects.update(due=F("due") + 10)

Read the rows inside the block. If `fenced` raises `LockLost`, nothing was committed, so you can start over. Callbacks of
`on_commit` run after the commit, so do not let them raise that error.

With Django's connection pool, the block may get another connection. Apply session settings inside it, such as `search_path`,
the role, or a tenant for row-level security. Create temporary tables there too.

The locks are in the application's own PostgreSQL database, or `leasehold schema` has been run there.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import pyleasehold
from django.db import DatabaseError, OperationalError, connection, transaction

STALE_TOKEN = "LH001"


def raise_fence(held: pyleasehold.Held) -> None:
    """Call it first in a transaction. It raises `LockLost` if a later holder has committed."""
    try:
        with connection.cursor() as cursor:
            cursor.execute("SELECT leasehold.raise_fence(%s::text, %s)", [held.name, held.fencing_token])
    except DatabaseError as error:
        # Both psycopg and psycopg2 have `diag`.
        diagnostics = getattr(error.__cause__, "diag", None)
        if diagnostics and diagnostics.sqlstate == STALE_TOKEN:
            raise pyleasehold.LockLost(f"a later holder of {held.name!r} has committed") from error
        raise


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


@contextmanager
def fenced(lock: AbstractContextManager[pyleasehold.Held]) -> Iterator[pyleasehold.Held]:
    # Waiters that kept their connections could leave none in the pool for the holder.
    return_connection()
    committed = False
    try:
        with lock as held:
            # `durable` refuses an enclosing transaction, which would commit after the release.
            with transaction.atomic(durable=True):
                raise_fence(held)
                yield held
            committed = True
    except pyleasehold.LockLost:
        # After a commit, the loss did no harm: the fence made the next holder wait for this transaction.
        if not committed:
            raise
