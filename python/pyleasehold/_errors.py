"""The exceptions. The extension module looks them up by name."""


class LeaseholdError(Exception):
    """The base of this package's exceptions. Their messages never contain a password."""

    grace_left: float | None = None
    """The seconds that remain of the store's grace period, if that is why it refused."""


class Unavailable(LeaseholdError, ConnectionError):
    """The store could not be reached, and the request had no effect."""


class OutcomeUnknown(LeaseholdError, ConnectionError):
    """The store did not reply, so the request may or may not have had an effect.

    After acquiring or releasing, act as if the lock is not held. It is released in the background, or expires if
    the store stays unreachable. After `extend`, rely only on the earlier lease: see `Held.remaining`.
    """


class InvalidArgument(LeaseholdError, ValueError):
    """A URL, name or option is invalid."""


class Busy(LeaseholdError, TimeoutError):
    """The lock was still held when `wait` ran out.

    With `wait=0` in the default grace period, it means that another call of this process is waiting for the lock.
    """


class QueueFull(Busy):
    """The call did not wait, because `max_queue` others were already waiting."""


class LockLost(LeaseholdError):
    """The lock was lost, so another holder may have overlapped the work."""

    # The `id` of the hold that was lost. The hold itself could not be pickled.
    _hold_id: int | None = None

    def _of(self, hold: object) -> LockLost:
        self._hold_id = id(hold)
        return self


class Rejected(LeaseholdError):
    """The store refused, for example because of permissions. Retrying does not help."""


class Unsupported(LeaseholdError):
    """The store cannot do this."""


class Deadlock(LeaseholdError):
    """The wait would never end: the caller holds the lock itself, or locks with an `owner` wait in a cycle."""


class Paused(LeaseholdError):
    """The job is paused, so a slot or a `recorded` call did not run."""


class AlreadyRan(LeaseholdError):
    """The job has run in this period, so the body of `with locks.once(...)` does not."""

    host: str = ""
    """Where it ran."""
    code: int = 0
    """Zero if it succeeded; 1 if it raised an exception, or the exit code of a command."""
    started: float | None = None
    """When it got the lock, as Unix time."""
    paused: bool = False
    """Whether the tick was skipped for a pause instead. Nothing ran then."""


for _class in (LeaseholdError, QueueFull, *LeaseholdError.__subclasses__()):
    # Tracebacks and pickles then use the public name.
    _class.__module__ = "pyleasehold"
