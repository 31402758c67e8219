"""Postpones a task's cancellation until its work under a lock has ended. See docs/adr/0040-spawned-work.md."""

from __future__ import annotations

import _thread
import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from types import CoroutineType, FrameType
from typing import Any, TypeVar

from . import _cancellations, _entries, _loop, _native
from ._errands import queue_exception
from ._errors import LockLost
from ._held import FINISHING, Held
from ._modules import loaded
from ._record import exit_code
from ._waiting import bridge

_T = TypeVar("_T")
# The work's result, or its exception.
_Outcome = tuple[Any, BaseException | None]


async def finish(held: Held, work: Awaitable[_T]) -> _T:
    if not inspect.isawaitable(work):
        raise TypeError(
            f"finish_async() needs an awaitable, not {type(work).__name__}; write `finish_async(work())` for an "
            "`async def`, and use `asyncio.to_thread(work)` or Django's `sync_to_async` for blocking work"
        )
    call = _Call(held, work)
    try:
        call.start()
        await call.wait()
        result: _T = call.result()
        return result
    finally:
        call.close()


def _session_scope(work: object) -> object:
    """If `work` is a method of SQLAlchemy's `async_scoped_session`, the key of the session that it would use here."""
    scoping = loaded("sqlalchemy.ext.asyncio.scoping")
    if not scoping or not isinstance(work, CoroutineType) or not (frame := work.cr_frame):
        return None
    # By the module, because a subclass's own method may do all its work in the new task's session.
    session = frame.f_locals.get("self") if frame.f_globals is vars(scoping) else None
    return None if session is None else session.registry.scopefunc()


def _follows_cancellation(error: BaseException | None) -> bool:
    """Whether it is a cancellation, or was raised while one was handled, as by a rollback that fails."""
    seen = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, asyncio.CancelledError):
            return True
        seen.add(id(error))
        error = error.__context__
    return False


class _LossWatch(_loop.Watch):
    """Calls `stop_work` at a loss, instead of cancelling the current task."""

    def __init__(self, hold: _native.Hold, stop_work: Callable[[], None]) -> None:
        self._stop_work = stop_work
        super().__init__(bridge(), hold, _native.Share())

    def _on_loss(self) -> None:
        self._stop_work()


class _Call:
    """One call of `finish_async`. `_run` and `_await_work` run in the work's task."""

    def __init__(self, held: Held, work: Awaitable[object]) -> None:
        self._held, self._hold, self._work = held, held._hold, work
        self._share = _native.Share()
        self._is_in_block = self._hold.depth > 0
        self._caller: asyncio.Task[Any] | None = None
        self._task: asyncio.Task[_Outcome] | None = None
        # The one that is raised when the work has ended.
        self._cancellation: BaseException | None = None
        self._watch: _LossWatch | None = None
        self._has_begun = False
        # Whether a loss has cancelled the work.
        self._is_stopped = False
        # Whether the caller's next cancellation comes from a loss.
        self._is_loss_announced = False
        # The caller's `cancelling()` after its first cancellation, if that came from a scope of anyio.
        self._count_after_scope: int | None = None

    def start(self) -> None:
        self._held.check()
        self._caller = asyncio.current_task()
        scope = _session_scope(self._work)
        if self._is_in_block:
            # Now, because under `gather` the enclosing block can end before the work's first step.
            self._share.join(self._hold)
        self._task = asyncio.create_task(self._run(_entries.running_task(), list(_entries.stack()), scope))
        _loop.finishing[self._caller] = self._announce_loss

    async def _run(self, caller: object, frames: list[FrameType], scope: object) -> _Outcome:
        """Returns even a `SystemExit`, which a task would raise out of its loop, past the caller's blocks."""
        task = asyncio.current_task()
        assert task
        try:
            if _session_scope(self._work) != scope:
                raise TypeError(
                    "finish_async() runs its work in another task, where this async_scoped_session would use a new "
                    "session; get yours first, as in `finish_async(Session().commit())`"
                )
            # Otherwise a nested lock would wait for the caller, and no timeout could end that.
            _entries.callers[task] = caller, frames
            with self._held if self._is_in_block else nullcontext():
                if self._is_in_block:
                    self._entered(caller)
                return await self._await_work(task), None
        except asyncio.CancelledError, GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - the caller raises or logs it
            return None, error
        finally:
            _entries.callers.pop(task, None)

    def _entered(self, caller: object) -> None:
        """Keeps the `with` of `_run` from counting as a block of the program."""
        entries = _native.entries(self._held._keys[0], _thread.get_ident(), [caller])
        *outer, own = (it for it in entries if it.hold is self._hold)
        # Otherwise two gathered calls would both enter a reentrant lock.
        own.allows_reentry = any(it.allows_reentry for it in outer)
        FINISHING.set((*FINISHING.get(), (self._hold, self._share, own.share)))

    async def _await_work(self, task: asyncio.Task[Any]) -> object:
        """Keeps the hold from being released if the work is cut off. A release would allow this:

        1. the work sends a write, and all tasks are cancelled;
        2. the next holder reads the old state;
        3. the write arrives.
        """
        self._has_begun, is_cut_off = True, False
        if self._is_in_block:
            # From the start, because a program can also exit without cancelling its tasks.
            self._hold.begin_work()
        try:
            return await self._work
        except BaseException as error:
            is_cut_off = self._cuts_off(error, task)
            raise
        finally:
            if self._is_in_block and not is_cut_off:
                self._hold.end_work()
            # Without a block, the work may release the lock, as does a thread that is still inside `with held:`.
            if not self._is_in_block and is_cut_off and not self._hold.depth:
                self._hold.begin_work()

    def _cuts_off(self, error: BaseException, task: asyncio.Task[Any]) -> bool:
        """Whether `error` has ended the work from outside, and a lock is left that a late write would need."""
        if isinstance(error, Exception) and not (self._caller and self._caller.cancelling()):
            # The work's own timeout.
            return False
        if isinstance(error, Exception | asyncio.CancelledError):
            is_all_lost = self._is_stopped and len(self._held._keys) == 1 and bool(self._hold.loss())
            return not is_all_lost and task.cancelling() > 0 and _follows_cancellation(error)
        # Ctrl-C or a signal handler's `sys.exit`, which can also be raised just after a write was sent.
        return exit_code(error) is None

    async def wait(self) -> None:
        assert self._task
        while not self._task.done():
            try:
                with self._shield():
                    await asyncio.wait([self._task])
            except asyncio.CancelledError as error:
                self._postpone(error)

    def _shield(self) -> AbstractContextManager[object]:
        """A cancelled scope of anyio would cancel the wait again on every turn of the loop."""
        anyio = self._cancellation and loaded("anyio")
        return anyio.CancelScope(shield=True) if anyio else nullcontext()

    def _postpone(self, cancellation: asyncio.CancelledError) -> None:
        # The last one counts, because a scope of anyio swallows its own, and the later ones would vanish with it.
        # But that scope lets no other end there, so the block of a lost lock passes the earlier one on.
        if self._is_loss_announced:
            if self._cancellation is not None:
                _cancellations.displace(self._cancellation, by=cancellation)
        elif self._cancellation is None and self._caller and "cancel scope" in str(cancellation):
            self._count_after_scope = self._caller.cancelling()
        self._cancellation, self._is_loss_announced = cancellation, False
        if self._watch is None:
            try:
                self._watch = _LossWatch(self._hold, self._stop_work)
            except LockLost:
                # The work may also have released the lock.
                if self._hold.loss():
                    self._stop_work()

    def _announce_loss(self) -> None:
        self._is_loss_announced = True
        self._stop_work()

    def _stop_work(self) -> None:
        """Only once, so that the work can roll back."""
        if self._task and not self._is_stopped:
            self._is_stopped = True
            _loop.cancel_for_loss(self._task, "a lock was lost")

    def result(self) -> Any:
        assert self._task
        if self._cancellation is None:
            result, failure = self._task.result()
            if failure is not None:
                raise failure
            return result
        if not self._task.cancelled():
            _, failure = self._task.result()
            if isinstance(failure, Exception):
                name = self._hold.shown_name
                queue_exception(
                    f"the work under the lock {name} failed after its caller was cancelled", failure, name
                )
            elif failure is not None:
                raise failure
            _cancellations.postpone(self._cancellation)
        self._drop_scopes_request()
        raise self._cancellation

    def _drop_scopes_request(self) -> None:
        """Takes a scope's cancellation out of the caller's count, if that of a timeout may have replaced it.

        Otherwise an `asyncio.timeout` inside the scope takes its own for somebody else's, and ends the task. With any
        further request, the count must stay, or that timeout or a lost lock would swallow a real cancellation.
        """
        if self._count_after_scope is None or not self._caller or not self._cancellation:
            return
        # A timeout sends no message, unlike a scope or a loss.
        if self._caller.cancelling() == self._count_after_scope + 1 and not self._cancellation.args:
            self._caller.uncancel()

    def close(self) -> None:
        _loop.finishing.pop(self._caller, None)
        if self._watch:
            self._watch.stop(None)
        self._share.end()
        if not self._has_begun and (self._task is None or self._task.done()):
            if isinstance(self._work, Coroutine):
                self._work.close()
            elif asyncio.isfuture(self._work):
                # The tasks of a `gather` would run without the lock.
                self._work.cancel()
        # A traceback keeps this object.
        self._caller = self._task = self._cancellation = self._watch = None
