"""A FastAPI dependency that lets one request at a time work on an account.

LEASEHOLD_STORE=redis://localhost uvicorn --workers 4 dependency:app
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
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


# Async even for a `def` endpoint: waiters in a plain `def` would take all 40 threads, leaving the holder none.
async def lock_account(account_id: int) -> AsyncIterator[pyleasehold.Held]:
    try:
        async with locks.mutex(f"lock:account:{account_id}", wait=WAIT, max_queue=50) as held:
            yield held
    except pyleasehold.Busy as error:
        raise HTTPException(409, "the account is busy") from error
    except (pyleasehold.LockLost, pyleasehold.Unavailable, pyleasehold.OutcomeUnknown) as error:
        raise HTTPException(503, "the account's lock is unavailable or was lost") from error


# With this scope, the lock ends before the response is sent, so that the client learns of a loss.
Account = Annotated[pyleasehold.Held, Depends(lock_account, scope="function")]


def book(account_id: int, held: pyleasehold.Held) -> None:
    """Your work. A loss cannot stop a thread, so call `held.check()` between its steps."""


@app.post("/accounts/{account_id}/charge")
def charge(account_id: int, held: Account) -> int:
    book(account_id, held)
    return held.fencing_token
