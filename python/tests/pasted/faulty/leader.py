"""One background loop among all replicas of a FastAPI application.

LEASEHOLD_STORE=redis://localhost uvicorn --workers 4 leader:app
"""

import asyncio
import logging
import os
from contextlib import asynccontextmanager, suppress

import pyleasehold
from fastapi import FastAPI

locks = pyleasehold.connect(os.environ["LEASEHOLD_STORE"])
# A leader that hangs stays the leader. To replace it, see "Replacing a leader that hangs" in the manual.
election = locks.election("cleaner", ttl=10)


async def clean(term):
    """Cancelled when the term is lost, and started again in the next one."""
    while True:
        print(f"worker {os.getpid()} cleans in term {term.fencing_token}", flush=True)
        await asyncio.sleep(60)


async def lead() -> None:
    """An exception ends `run_async`, and nobody looks at this task before the shutdown."""
    while True:
        try:
            await election.run_async(clean)
        except Exception:
            logging.getLogger(__name__).exception("the leader failed, and campaigns again")
        await asyncio.sleep(1)


@asynccontextmanager
async def lifespan(app):
    # Not `async with election`: a standby would never start serving, and a loss would stop no request.
    campaign = asyncio.create_task(lead())
    yield
    campaign.cancel()  # hands over to the next candidate
    with suppress(asyncio.CancelledError):
        await campaign
    # Waits until a standby has left the queue. After SIGTERM, uvicorn runs no exit handlers.
    await locks.close_async()


app = FastAPI(lifespan=lifespan)


@app.get("/leader")
async def leader():
    holder = await election.leader_async()
    return {"is_leader": election.is_leader, "leader": holder and holder.pid}
