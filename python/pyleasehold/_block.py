"""The beginning and the end of a `with` block, for an object that threads and tasks share."""

from __future__ import annotations

import _thread
import sys
import time

from . import _native
from ._entries import Entry, running_task, site_of
from ._errands import WARNING, log
from ._errors import LeaseholdError, LockLost
from ._waiting import block, bridge

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType, TracebackType
    from typing import TypeVar
    from weakref import ref

    from ._loop import Bridge

    _F = TypeVar("_F")

# The seconds between warnings of cancelled work.
_WARNING_INTERVAL = 60
_next_warning = 0.0
# Its `entry` belongs to the `__exit__` that this thread has just looked up.
_offered = _thread._local()


class _OwningExit:
    """Binds `__exit__` to a new entry, which ends when the statement drops that method. See src/exit.rs."""

    def __init__(self, function: object) -> None:
        self._function = function

    def __get__(self, block: Block | None, _: object = None) -> object:
        if block is None:
            return self._function
        frame = sys._getframe(1)
        entry = Entry()
        entry.statement = id(block), id(frame), frame.f_lineno
        entry.watch = entry.siblings = None
        _offered.entry = entry
        return _native.Exit(self._function, block, entry)


def _owning(function: _F) -> _F:
    return _OwningExit(function)  # type: ignore[return-value]


class Block:
    """Releases a hold when the last statement that uses it ends. Subclasses supply the hold."""

    __slots__ = ("_entries", "_keys", "_store_id")

    # In order. Threads can change and copy it without a mutex. A value keeps an entry that no statement owns.
    _entries: dict[ref[Entry], Entry | None]
    # The names as bytes.
    _keys: list[bytes]
    # Equal for connections to one store.
    _store_id: object
    # Whether the exit records a run.
    _is_job = False

    def _entry(self, frame: FrameType) -> Entry:
        """The entry of the statement that is entering, or else a new one."""
        entry: Entry | None = _offered.__dict__.pop("entry", None)
        if entry and entry.statement == (id(self), id(frame), frame.f_lineno) and not entry.has_ended:
            return entry
        entry = Entry()
        entry.statement = entry.watch = entry.siblings = None
        return entry

    def _begin(self, entry: Entry, hold: _native.Hold, frame: FrameType, loop: Bridge | None) -> None:
        """With a `loop`, a loss cancels the running task."""
        if loss := hold.obstacle():
            raise LockLost(f"the lock {hold.shown_name} was lost before the work could begin: {loss}")
        if loop is not None:
            entry.watch = loop.watch(hold)
        entry.open(hold, self._store_id, self._keys, frame, self._entries)

    def _find(self, frame: FrameType) -> Entry:
        """The entry for a call of `__exit__` by hand. A wrapper's methods usually stay in their thread or task."""
        found = entries = [entry for it in list(self._entries) if (entry := it())]
        if len(entries) != 1:
            site = site_of(frame)
            found = [entry for entry in entries if entry.site is site]
            if not found:
                caller = running_task() or _thread.get_ident()
                found = [entry for entry in entries if (entry.task or entry.thread) == caller]
            if not found:
                raise RuntimeError(f"{self!r} was not entered here; use acquire() and release() instead")
        return found[-1]

    def _end(self, hold: _native.Hold, error: BaseException | None) -> None:
        call = hold.release(None)
        try:
            block(call, is_prepared=True)
        except BaseException:
            # Otherwise the traceback would keep a release that has not begun, and so the lock.
            call.cancel()
            raise

    async def _end_async(self, hold: _native.Hold, error: BaseException | None) -> None:
        call = hold.release(None)
        try:
            await bridge().wait(call)
        except BaseException:
            call.cancel()
            raise

    def _cancelled(self, hold: _native.Hold) -> None:
        global _next_warning
        if (now := time.monotonic()) >= _next_warning:
            _next_warning = now + _WARNING_INTERVAL
            message = (
                f"work under the lock {hold.shown_name} was cancelled; a thread that it awaited goes on without the "
                "lock, so lock inside that thread (logged at most once a minute)"
            )
            log(WARNING, message, {"event": "work cancelled", "lock": hold.shown_name})

    def _release_failed(
        self, hold: _native.Hold, failure: LeaseholdError, error: BaseException | None
    ) -> None:
        """Raises `failure` if the caller must know, and unless it would hide the body's own error."""
        if error is None and (self._is_job or isinstance(failure, LockLost)):
            raise failure
        if not isinstance(failure, LockLost):
            event = "could not record the run" if self._is_job else "could not release the lock yet"
            fields = {"event": event, "lock": hold.shown_name, "error": str(failure)}
            log(WARNING, f"{event}: {failure}", fields)

    @_owning
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        _own: Entry | None = None,
    ) -> None:
        """Releases the lock. Raises `LockLost` if it was lost and the body raised nothing."""
        entry = _own or self._find(sys._getframe(1))
        entry.close()
        hold = entry.hold
        try:
            if entry.leave():
                self._end(hold, error)
            elif loss := hold.loss():
                raise LockLost(f"the lock {hold.shown_name} was lost: {loss}")
        except LeaseholdError as failure:
            self._release_failed(hold, failure, error)

    @_owning
    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        _own: Entry | None = None,
    ) -> None:
        """Releases the lock. A cancellation from outside takes precedence over a loss."""
        entry = _own or self._find(sys._getframe(1))
        hold = entry.hold
        was_cancelled_by_loss = entry.watch is not None and entry.watch.stop(error)
        entry.watch = None
        entry.close()
        loss, is_last = hold.loss(), entry.leave()
        if loss or was_cancelled_by_loss or isinstance(error, GeneratorExit):
            if is_last:
                # The store may be unreachable, and a coroutine that is being closed cannot wait.
                hold.release_in_background()
            if error is None or was_cancelled_by_loss:
                raise LockLost(f"the lock {hold.shown_name} was lost: {loss or 'see the log'}") from error
        elif is_last:
            if isinstance(error, sys.modules["asyncio"].CancelledError) and hold.is_held:
                self._cancelled(hold)
            try:
                await self._end_async(hold, error)
            except LeaseholdError as failure:
                self._release_failed(hold, failure, error)
