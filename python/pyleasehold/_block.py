"""The beginning and the end of a `with` block, for an object that threads and tasks share."""

from __future__ import annotations

import _thread
import sys
import time
from opcode import opmap

from . import _cancellations, _native
from ._entries import Entry, offer_to_wrapper, running_task, site_of
from ._errands import WARNING, log, queue_exception, queue_warning
from ._errors import LeaseholdError, LockLost
from ._waiting import block, bridge

TYPE_CHECKING = False
if TYPE_CHECKING:
    from functools import partial
    from types import FrameType, TracebackType
    from typing import Any

    from ._held import Held
else:
    # `functools` is slow to import.
    from _functools import partial

# The seconds between warnings of cancelled work.
_WARNING_INTERVAL = 60
_next_warning = 0.0
# The instructions by which `with` and `async with`, and nothing else, look their exit up.
_WITH = {opmap.get(it) for it in ("BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL")}


def log_replaced(error: object, hold: _native.Hold | None = None) -> None:
    """Logs the body's exception, because what has interrupted the end of the block replaces it.

    A cancelled scope of anyio interrupts every wait, and then swallows the cancellation with its context.
    """
    if not isinstance(error, Exception):
        return
    name = None if hold is None else hold.shown_name
    step = "closing the connection" if name is None else f"releasing the lock {name}"
    queue_exception(f"a cancellation or interrupt while {step} replaced this exception", error, name)


def _raise_if_only_loss(group: BaseExceptionGroup[BaseException], hold: _native.Hold) -> None:
    """Raises a plain `LockLost` if the group, as from a `TaskGroup`, contains nothing but the loss of this hold."""
    _, others = group.split(lambda it: isinstance(it, LockLost) and it._hold_id == id(hold))
    if others is not None:
        return
    first: BaseException = group
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    raise LockLost(*first.args)._of(hold) from group


class _OwningExit:
    """Gives a statement an exit that owns its entry, and anyone else the plain method. See src/exit.rs."""

    def __init__(self, plain: Any, is_async: bool) -> None:
        # `unittest.mock` follows `__wrapped__` to learn whether a method is async.
        self.__wrapped__, self._is_async = plain, is_async

    def __get__(self, lock: Block | None, kind: type | None = None) -> object:
        frame = sys._getframe(1)
        if lock is None or frame.f_code.co_code[frame.f_lasti] not in _WITH:
            return self.__wrapped__.__get__(lock, kind)
        entry = Entry()
        entry.share = share = _native.Share()
        method: Any
        if self._is_async:
            method = partial(
                _native.Owner.outlive, share.offer(entry, lock, frame), Block._aexit, lock, entry
            )
            is_wrapped = type(lock).__aenter__ is not _PLAIN_AENTER
        else:
            method = partial(Block._exit, lock, entry)
            method.owner = share.offer(entry, lock, frame)
            is_wrapped = type(lock).__enter__ is not _PLAIN_ENTER
        if is_wrapped:
            offer_to_wrapper(method, lock, frame)
        return method


class Block:
    """Releases a hold when the last statement that uses it ends. Subclasses supply the hold."""

    __slots__ = ("_entries", "_keys", "_store_id")

    # Those made by hand, as an ordered set, which threads can change and copy without a mutex.
    _entries: dict[Entry, None]
    # The names as bytes.
    _keys: list[bytes]
    # Equal for connections to one store.
    _store_id: object
    # Whether the exit records a run.
    _is_job = False
    _is_reentrant: bool

    if TYPE_CHECKING:

        def _enclosing(self) -> _native.Hold | None: ...
        def _waiting(self, is_blocking: bool) -> _native.Call[_native.Hold]: ...
        def _held(self, hold: _native.Hold) -> Held: ...

    def __enter__(self) -> Held:
        """Waits for the lock. The body does not run if `wait` runs out (`Busy`) or the hold has ended (`LockLost`)."""
        frame = sys._getframe(1)
        entry = _native.offered(self, frame) or Entry.for_call(self)
        try:
            if hold := self._is_reentrant and self._enclosing():
                entry.share.join(hold)
            else:
                call = self._waiting(True)
                call.grant_to(entry.share)
                hold = block(call)
            entry.open(self, hold, frame)
            return self._held(hold)
        except BaseException:
            entry.share.end()
            self._entries.pop(entry, None)
            raise

    async def __aenter__(self) -> Held:
        """Like `with`, but a loss of the lock cancels the body, and is raised as `LockLost`."""
        frame, loop = sys._getframe(1), bridge()
        entry = _native.offered(self, frame) or Entry.for_call(self)
        try:
            if hold := self._is_reentrant and self._enclosing():
                entry.share.join(hold)
            else:
                call = self._waiting(False)
                call.grant_to(entry.share)
                hold = await loop.wait(call)
            entry.open(self, hold, frame)
            entry.watch = loop.watch(hold, entry.share)
            return self._held(hold)
        except BaseException:
            entry.share.end()
            self._entries.pop(entry, None)
            raise

    def _take(self, frame: FrameType) -> Entry:
        """The entry for a call of `__exit__` by hand. A wrapper's methods usually stay in their thread or task."""
        site, own = site_of(frame), _native.entries(self._keys[0], _thread.get_ident(), [running_task()])
        found = [it for it in own if it.lock == id(self) and it.site is site] or self._search(site)
        if not found:
            raise RuntimeError(f"{self!r} was not entered here; use acquire() and release() instead")
        self._entries.pop(found[-1], None)
        return found[-1]

    def _search(self, site: object) -> list[Entry]:
        """The entries of all threads and tasks that an exit from `site` can mean."""
        # A fork or the garbage collector can take an entry off the first list.
        known = dict.fromkeys(_native.entries(self._keys[0], None)) | self._entries
        entries = [it for it in known if it.lock == id(self)]
        if len(entries) == 1:
            return entries
        caller = running_task() or _thread.get_ident()
        from_site = [it for it in entries if it.site is site]
        return from_site or [it for it in entries if (it.task or it.thread) == caller]

    def _successor(self, entry: Entry) -> Entry:
        """For a body that has left by hand: the entry with which it came back, or else the old one."""
        caller = running_task() or _thread.get_ident()
        for later in reversed(list(self._entries)):
            if (later.task or later.thread) == caller:
                self._entries.pop(later, None)
                return later
        return entry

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

    def _cancelled(self, hold: _native.Hold, error: BaseException) -> None:
        global _next_warning
        hold.record_cancelled_work()
        if _cancellations.was_postponed(error):
            return
        if (now := time.monotonic()) >= _next_warning:
            _next_warning = now + _WARNING_INTERVAL
            message = (
                f"work under the lock {hold.shown_name} was cancelled; if it awaited a thread, that goes on without "
                "the lock, so lock inside that thread (logged at most once a minute)"
            )
            queue_warning(message, "work cancelled", hold.shown_name)

    def _release_failed(
        self, hold: _native.Hold, failure: LeaseholdError, error: BaseException | None
    ) -> None:
        """Raises `failure` if the caller must know, and unless it would hide the body's own error."""
        if isinstance(failure, LockLost):
            failure._of(hold)
        if error is None and (self._is_job or isinstance(failure, LockLost)):
            raise failure
        if isinstance(failure, LockLost):
            return
        event = "could not record the run" if self._is_job else "could not release the lock yet"
        if error is None or isinstance(error, Exception):
            fields = {"event": event, "lock": hold.shown_name, "error": str(failure)}
            log(WARNING, f"{event}: {failure}", fields)
        else:
            queue_warning(f"{event}: {failure}", event, hold.shown_name, str(failure))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Releases the lock. Raises `LockLost` if it was lost and the body raised nothing.

        If the store does not answer a lock's release, this only logs a warning. The release is retried in the
        background.
        """
        self._exit(self._take(sys._getframe(1)), kind, error, traceback)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Releases the lock. A cancellation from outside takes precedence over a loss."""
        await self._aexit(self._take(sys._getframe(1)), kind, error, traceback)

    if not TYPE_CHECKING:
        __exit__, __aexit__ = _OwningExit(__exit__, False), _OwningExit(__aexit__, True)

    def _exit(self, entry: Entry, kind: object, error: BaseException | None, traceback: object) -> None:
        if not entry.share and not (entry := self._successor(entry)).share:
            return
        hold, is_last, entry.task = entry.hold, entry.share.leave(), None
        try:
            if is_last:
                self._end(hold, error)
            elif loss := hold.loss():
                raise LockLost(f"the lock {hold.shown_name} was lost: {loss}")
        except LeaseholdError as failure:
            self._release_failed(hold, failure, error)
        except BaseException:
            log_replaced(error, hold)
            raise
        if isinstance(error, BaseExceptionGroup):
            _raise_if_only_loss(error, hold)

    async def _aexit(
        self, entry: Entry, kind: object, error: BaseException | None, traceback: object
    ) -> None:
        if not entry.share and not (entry := self._successor(entry)).share:
            return
        hold = entry.hold
        was_cancelled_by_loss = entry.watch is not None and entry.watch.stop(error)
        loss, is_last = hold.loss(), entry.share.leave()
        entry.task = entry.watch = None
        if loss or was_cancelled_by_loss or isinstance(error, GeneratorExit):
            if is_last:
                # The store may be unreachable, and a coroutine that is being closed cannot wait.
                hold.release_in_background()
            if error is None or was_cancelled_by_loss:
                message = f"the lock {hold.shown_name} was lost: {loss or 'see the log'}"
                raise LockLost(message)._of(hold) from error
            if earlier := _cancellations.take_displaced(error):
                # `finish_async` was cancelled from outside this block before the loss.
                raise earlier
        elif is_last:
            if isinstance(error, sys.modules["asyncio"].CancelledError) and hold.is_held:
                self._cancelled(hold, error)
            try:
                await self._end_async(hold, error)
            except LeaseholdError as failure:
                self._release_failed(hold, failure, error)
            except BaseException:
                log_replaced(error, hold)
                raise
        if isinstance(error, BaseExceptionGroup):
            _raise_if_only_loss(error, hold)


_PLAIN_ENTER, _PLAIN_AENTER = Block.__enter__, Block.__aenter__
