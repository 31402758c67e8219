"""Records how a job that runs once has ended."""

import inspect
import signal
import threading
import traceback
from concurrent.futures import Future
from itertools import pairwise
from types import FrameType

from . import _native, _process
from ._waiting import block


def _handles_signal(frame: FrameType) -> bool:
    """Whether it was given a signal's number and the frame that it interrupted, however it is registered by now."""
    given = inspect.getargvalues(frame)
    rest = given.locals.get(given.varargs or "")
    values = [*map(given.locals.get, given.args), *(rest if isinstance(rest, tuple) else ())]
    return any(type(number) is int and type(other) is FrameType for number, other in pairwise(values))


def _code(error: BaseException | None) -> int | None:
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


def record(hold: _native.Hold, error: BaseException | None) -> Future[None]:
    """Records the run and releases the lock, on a thread that no cancellation stops and that an exit waits for."""
    result = Future[None]()
    result.set_running_or_notify_cancel()

    def finish() -> None:
        try:
            block(call)
        except Exception as failure:  # noqa: BLE001 - the waiter raises it
            result.set_exception(failure)
        else:
            result.set_result(None)

    thread = threading.Thread(target=finish, name="pyleasehold-record", daemon=False)
    call = hold.release(_code(error))
    try:
        if _process.world is not None:
            _process.world._retries(call)
        try:
            thread.start()
        except RuntimeError:
            # The interpreter is shutting down, or has too many threads.
            finish()
    except BaseException:
        if thread.ident is None:
            # Otherwise the traceback would keep the lock.
            call.cancel()
        raise
    return result
