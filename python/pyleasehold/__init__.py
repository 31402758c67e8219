"""Distributed locks with fencing tokens, and jobs that run once per period.

    import pyleasehold

    locks = pyleasehold.connect("redis://localhost")  # or postgres://, etcd://, consul://, kubernetes:, sqlite:

    with locks.mutex("report") as held:  # waits its turn; renewed in the background
        write_report(held.fencing_token)

    @locks.once("invoices", per="1day", time_zone="UTC")
    def send_invoices(): ...  # runs once a day, however many workers call it

Everything works with `async with` and `async def` too. Events go to the logger "pyleasehold".
"""

from ._errors import (
    AlreadyRan,
    Busy,
    Deadlock,
    InvalidArgument,
    LeaseholdError,
    LockLost,
    OutcomeUnknown,
    Paused,
    QueueFull,
    Rejected,
    Unavailable,
    Unsupported,
)
from ._held import Held, current
from ._locks import Election, Lock, Locks, Once, Recorded, RwLock, connect
from ._native import VERSION as _VERSION
from ._reports import History, Holder, JobList, JobStatus, Run

__version__: str = _VERSION
__all__ = [
    "AlreadyRan",
    "Busy",
    "Deadlock",
    "Election",
    "Held",
    "History",
    "Holder",
    "InvalidArgument",
    "JobList",
    "JobStatus",
    "LeaseholdError",
    "Lock",
    "LockLost",
    "Locks",
    "Once",
    "OutcomeUnknown",
    "Paused",
    "QueueFull",
    "Recorded",
    "Rejected",
    "Run",
    "RwLock",
    "Unavailable",
    "Unsupported",
    "connect",
    "current",
]
