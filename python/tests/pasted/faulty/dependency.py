"""A FastAPI dependency that lets one request at a time work on an account.

LEASEHOLD_STORE=redis://localhost uvicorn --workers 4 dependency:app

A session that commits after its own `yield` does so after this lock is released. With a database, replace `Account`
in your handlers with `LockedSession` from "Lock around a transaction" in the manual, which commits under the lock.

A lost lock does not cancel the handler, not even an `async def`. The client gets a 503, but the work may have finished.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

import pyleasehold
from fastapi import Depends, FastAPI, HTTPException

locks = pyleasehold.connect(os.environ["LEASEHOLD_STORE"])
# Well below the clients' timeout, so that a request that gets the lock still has time for its work.
WAIT = float(os.environ.get("LOCK_WAIT_SECONDS", "5"))


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    yield
    # Finishes the releases of cancelled requests. After SIGTERM, uvicorn runs no exit handlers.
    await locks.close_async()


app = FastAPI(lifespan=lifespan)


@asynccontextmanager
async def locked(name: str) -> AsyncIterator[pyleasehold.Held]:
    """Holds a lock for a dependency, and turns its errors into responses."""
    try:
        # A lock's own `async with` cancels the request after a loss. That can roll a session back while a `def`
        # handler still uses it, and the handler would then commit only the rest of its transaction.
        held = await locks.mutex(name, wait=WAIT, max_queue=50).acquire_async()
        try:
            yield held
        except BaseException:
            with suppress(pyleasehold.LeaseholdError):  # keeps the handler's own error
                await held.release_async()
            raise
        else:
            with suppress(ConnectionError, pyleasehold.Rejected):  # the release is retried in the background
                await held.release_async()
    except pyleasehold.Busy as error:
        raise HTTPException(409, "the resource is busy") from error
    except (pyleasehold.LockLost, pyleasehold.Unavailable, pyleasehold.OutcomeUnknown) as error:
        raise HTTPException(503, "the lock is unavailable or was lost") from error


# Async even for a `def` endpoint: waiters in a plain `def` would take all 40 threads, leaving the holder none.
async def lock_account(account_id: int) -> AsyncIterator[pyleasehold.Held]:
    async with locked(f"lock:account:{account_id}") as held:
        yield held


# With this scope, the lock ends before the response is sent, so that the client learns of a loss.
Account = Annotated[pyleasehold.Held, Depends(lock_account, scope="function")]


def book(account_id: int, held: pyleasehold.Held) -> None:
    """Your work. A loss does not stop it, so call `held.check()` between its steps."""


@app.post("/accounts/{account_id}/charge")
def charge(account_id: int, held: Account) -> int:
    book(account_id, held)
    return held.fencing_token
