"""A held lock."""

from __future__ import annotations

import sys
from contextvars import ContextVar

from . import _discarded, _native, _process
from ._block import Block
from ._errands import queue_warning
from ._errors import LeaseholdError, LockLost
from ._waiting import block, bridge

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Awaitable
    from datetime import datetime, timedelta
    from typing import Any, Literal, NoReturn, Self, TypeVar

    _T = TypeVar("_T")

CURRENT: ContextVar[Held | None] = ContextVar("pyleasehold.current")
# For each `finish_async` in a block whose work runs in this context: its hold, and the shares of its caller and its work.
FINISHING: ContextVar[tuple[tuple[_native.Hold, _native.Share, _native.Share], ...]] = ContextVar(
    "pyleasehold.finishing", default=()
)


def current() -> Held:
    """The lock that a decorator holds for the running function; the innermost, if there are several.

    Raises `LookupError` outside of such a function.
    """
    held = CURRENT.get(None)
    if held is None:
        raise LookupError("current() works only inside a function that a lock or `once` decorates")
    return held


class Held(Block):
    """A held lock, renewed in the background until it is released. Any thread or task can use it.

    `with held:` and `async with held:` release it at their end. If you test it for truth and then drop it, as in
    `if not lock.try_acquire():`, it stays held until the exit or `max_hold`. If the calling line discards it, as a
    bare `lock.acquire()` does, it is renewed until that function returns, or at module level until the exit. Any
    other hold that is garbage-collected, and any with `renew=False`, is renewed one last time, and expires after its
    TTL. In a forked child it counts as lost, and releasing it does nothing.

    If the lease runs out, the hold counts as lost before the store can grant the lock again. If the store loses the
    lock, as when Redis evicts it, the next renewal finds out, and another holder may have started by then. See
    docs/concepts/guarantees.md in Leasehold's repository.
    """

    __slots__ = ("__weakref__", "_hold", "_names")

    _is_reentrant = True

    def __init__(
        self, hold: _native.Hold, names: tuple[str | bytes, ...], keys: list[bytes], store_id: object
    ) -> None:
        self._hold, self._names = hold, names
        self._keys, self._store_id, self._entries = keys, store_id, {}

    @property
    def name(self) -> str | bytes:
        """The name of the lock, with a decorator's template filled in; the first, if there are several."""
        return self._names[0]

    @property
    def fencing_token(self) -> int:
        """A number that grows with every grant. Have your resource reject writes with a smaller one.

        A loss of data or a server's clock that goes back can break the order: see docs/reference/limits.md#tokens.
        On etcd, `Lock.take_over` keeps the token.
        """
        if len(self._names) > 1:
            raise TypeError("each of several locks has its own token; use fencing_tokens[name]")
        return self._hold.fencing_token(self._keys[0])

    @property
    def fencing_tokens(self) -> dict[str | bytes, int]:
        """The token of each lock of `Locks.all`, by name."""
        return dict(zip(self._names, map(self._hold.fencing_token, self._keys), strict=True))

    @property
    def tick(self) -> datetime | None:
        """For `once`: the tick that it runs for, or the start of its period, with the offset of its zone.

        After a wait for the lock, that can be long ago. It is None for a slot, and for any other lock.
        """
        from datetime import datetime

        text = self._hold.tick
        return None if text is None else datetime.fromisoformat(text)

    @property
    def status(self) -> Literal["held", "unsure", "lost", "released"]:
        """What is known, without I/O.

        "unsure" means that the lease is valid, but its last renewal failed, or the machine seems to have been paused.
        A "lost" hold cannot get its lock back. After a release or a hand-over, the status is "released", even if the
        lock had been lost.
        """
        return self._hold.status

    @property
    def remaining(self) -> float:
        """The seconds left on the lease that the store has confirmed.

        Even if no renewal succeeds, the lock lasts that long, unless it is broken or the store loses it; see `Held`.
        """
        return self._hold.remaining

    def check(self) -> None:
        """Raises `LockLost` if the lock is released or known to be lost. No I/O.

        Call it between the steps of long work. The lock can still be lost right after the check, or have been removed
        since its last renewal. Only a resource that checks `fencing_token` rejects a late write.
        """
        if loss := self._hold.loss():
            raise LockLost(f"the lock {self._hold.shown_name} was lost: {loss}")._of(self._hold)
        if self._hold.status == "released":
            raise LockLost(f"the lock {self._hold.shown_name} was released")

    async def finish_async(self, work: Awaitable[_T]) -> _T:
        """Awaits `work`, and postpones any cancellation of the caller until it has ended.

        The lock lasts as long, and so does whatever the caller has open, such as its request's session. The
        cancellation is then raised: the work's result is dropped, and its exception is logged. A timeout around
        this call does not stop the work, so give it timeouts of its own, or set `max_hold`.

        A loss cancels the work under `async with`, and otherwise only while a cancellation is waiting. If the lock
        is already lost or released, this raises `LockLost`, and a coroutine never begins.

        The work runs in a new task, with a copy of the context. If that task is cancelled too, as at the end of
        `asyncio.run`, a write may be on its way, so the lock is left to expire instead of being released.
        """
        from ._finish import finish

        return await finish(self, work)

    def wait_lost(self, timeout: float | timedelta | None = None) -> bool:
        """Waits until the lock is known to be lost, and returns true. Returns false after `timeout` or the release."""
        return block(self._hold.lost(timeout))

    async def wait_lost_async(self, timeout: float | timedelta | None = None) -> bool:
        """Like `wait_lost`."""
        return await bridge().wait(self._hold.lost(timeout))

    def extend(self, ttl: float | timedelta) -> float:
        """Makes the lease last at least `ttl` from now, within `max_hold`. Returns `remaining`, or raises `LockLost`."""
        try:
            return block(self._hold.extend(ttl))
        except LockLost as loss:
            loss._of(self._hold)
            raise

    async def extend_async(self, ttl: float | timedelta) -> float:
        """Like `extend`."""
        try:
            return await bridge().wait(self._hold.extend(ttl))
        except LockLost as loss:
            loss._of(self._hold)
            raise

    def hand_over(self, ttl: float | timedelta | None = None) -> str:
        """Gives the lock up without freeing it, and returns a text that another process passes to `Lock.take_over`.

        Nobody renews it meanwhile: it expires after the lock's TTL, or after `ttl` if that is longer. Here it then
        counts as released. It first extends the lease, and an error there leaves the lock held. A later error, a
        cancellation or an interrupt releases it; `status` tells.
        """
        self._check_can_end()
        call: _native.Call[Any] = self._hold.prepare_hand_over(ttl)
        try:
            block(call)
            return block(call := self._hold.hand_over())
        except BaseException as error:
            self._abandon(call, error)
            raise

    async def hand_over_async(self, ttl: float | timedelta | None = None) -> str:
        """Like `hand_over`."""
        self._check_can_end()
        call: _native.Call[Any] = self._hold.prepare_hand_over(ttl)
        try:
            await bridge().wait(call)
            return await bridge().wait(call := self._hold.hand_over())
        except BaseException as error:
            self._abandon(call, error)
            raise

    def _abandon(self, call: _native.Call[Any], error: BaseException) -> None:
        call.cancel()
        if isinstance(error, LockLost):
            error._of(self._hold)
        elif not isinstance(error, LeaseholdError):
            # Nobody gets a handle, and the lease may already be long.
            self._hold.release(None, self._own_work()).cancel()

    def release(self) -> None:
        """Releases the lock. A second call does nothing.

        Raises `LockLost` if it had been lost. After a `ConnectionError`, the release is retried in the background.
        """
        try:
            block(self._releasing())
        except LockLost as loss:
            loss._of(self._hold)
            raise

    async def release_async(self) -> None:
        """Like `release`. If it is cancelled while it waits, the release goes on in the background."""
        try:
            await bridge().wait(self._releasing())
        except LockLost as loss:
            loss._of(self._hold)
            raise

    def _releasing(self) -> _native.Call[None]:
        self._check_can_end()
        return self._hold.release(None, self._own_work())

    def _own_work(self) -> int:
        """The number of calls of `finish_async` on this hold that wait for the running code."""
        return sum(hold is self._hold and bool(work) for hold, _, work in FINISHING.get())

    def _check_can_end(self) -> None:
        if self._hold.is_job:
            raise RuntimeError(
                "the lock of `once` is released when the job ends, after its result is recorded"
            )
        own = sum(bool(caller) + bool(work) for hold, caller, work in FINISHING.get() if hold is self._hold)
        if self._hold.depth - own > 1:
            raise RuntimeError("an enclosing `with` relies on this lock, and releases it at its end")

    def _enclosing(self) -> _native.Hold:
        return self._hold

    def _held(self, hold: _native.Hold) -> Self:
        return self

    def __copy__(self) -> Self:
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError("a held lock belongs to its process; send the text from hand_over() instead")

    def __repr__(self) -> str:
        tokens = ", ".join(map(str, self.fencing_tokens.values()))
        return f"<Held {self._hold.shown_name}, token {tokens}, {self.status}>"


class Acquired(Held):
    """A hold that no `with` statement keeps alive."""

    __slots__ = ("_is_renewed", "_site", "_was_tested")

    def __init__(
        self, hold: _native.Hold, names: tuple[str | bytes, ...], keys: list[bytes], store_id: object
    ) -> None:
        self._is_renewed, self._was_tested = True, False
        self._site: _discarded.Site | None = None
        super().__init__(hold, names, keys, store_id)

    def __bool__(self) -> bool:
        self._was_tested = True
        return True

    def __del__(self) -> None:
        if not self._hold.is_held or self._hold.depth or sys.is_finalizing():
            return
        name = self._hold.shown_name
        advice = "write `if held := lock.try_acquire():` and then `with held:`"
        # A program that has tested the result relies on the lock. Any other may never have seen it.
        if self._was_tested and self._is_renewed:
            _process.keep(self._hold)
            message = f"the lock stays held until this process exits, because its hold was dropped; {advice}"
            queue_warning(message, "dropped hold", name)
            return
        dropper, until = sys._getframe().f_back, None
        if self._is_renewed and dropper and _discarded.is_discarding(dropper, self._site):
            until = _discarded.keep(self._hold, self._store_id, self._keys, dropper)
        import warnings

        fate = f"is renewed until {until}" if until else "is no longer renewed"
        message = f"the lock {name} {fate}, because the result of acquiring it was dropped; {advice}"
        warnings.warn(message, RuntimeWarning, stacklevel=2)
