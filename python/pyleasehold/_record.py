"""Records how a job that runs once has ended."""

from __future__ import annotations

import inspect
import signal
import threading
import traceback
from concurrent.futures import Future
from itertools import pairwise
from types import FrameType

from . import _green, _native, _process
from ._errors import LeaseholdError
from ._waiting import block


def _handles_signal(frame: FrameType) -> bool:
    """Whether it was given a signal's number and the frame that it interrupted, however it is registered by now."""
    given = inspect.getargvalues(frame)
    rest = given.locals.get(given.varargs or "")
    values = [*map(given.locals.get, given.args), *(rest if isinstance(rest, tuple) else ())]
    return any(type(number) is int and type(other) is FrameType for number, other in pairwise(values))


def exit_code(error: BaseException | None) -> int | None:
    """The exit code. An interrupted job has none, so the next caller runs it."""
    if not isinstance(error, SystemExit):
        return 0 if error is None else 1 if isinstance(error, Exception) else None
    # Servers such as gunicorn stop their workers with `sys.exit(0)` in a signal handler.
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    if any(
        frame.f_code in handlers or _handles_signal(frame)
        for frame, _ in traceback.walk_tb(error.__traceback__)
    ):
        return None
    code = error.code or 0
    return code if isinstance(code, int) and 0 <= code <= 255 else 1


def _recording(hold: _native.Hold, error: BaseException | None) -> _native.Call[None]:
    call = hold.release(exit_code(error))
    if _process.world is not None:
        _process.world._retries(call)
    return call


def record(hold: _native.Hold, error: BaseException | None) -> None:
    """Records the run and releases the lock. After an interruption, a thread finishes that.

    The main thread begins by itself, because a signal handler that raises can break `Thread.start`.
    """
    if _green.relay() or threading.current_thread() is not threading.main_thread():
        return record_on_thread(hold, error).result()
    bell = _native.Bell(False)
    call = _recording(hold, error)
    try:
        while call.poll(bell, 0) is None:
            bell.wait()
    except LeaseholdError:
        raise
    except BaseException:
        _on_thread(call)
        raise


def record_on_thread(hold: _native.Hold, error: BaseException | None) -> Future[None]:
    call = _recording(hold, error)
    try:
        return _on_thread(call)
    except BaseException:
        # Otherwise the traceback could keep a call that has not begun, and so the lock. A green thread
        # that is killed here has already spawned its successor.
        if not _green.relay():
            call.cancel()
        raise


def _on_thread(call: _native.Call[None]) -> Future[None]:
    """No cancellation stops the thread, and an exit waits for it."""
    result = Future[None]()
    result.set_running_or_notify_cancel()

    def finish() -> None:
        try:
            block(call)
        except Exception as failure:  # noqa: BLE001 - the waiter raises it
            result.set_exception(failure)
        else:
            result.set_result(None)

    try:
        threading.Thread(target=finish, name="pyleasehold-record", daemon=False).start()
    except RuntimeError:
        # The interpreter is shutting down, or has too many threads.
        finish()
    return result
