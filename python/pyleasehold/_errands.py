"""What the library's threads need from Python. Each call gets a Python thread or a greenlet of its own."""

from __future__ import annotations

import _thread
import os
import sys

from . import _native
from ._modules import loaded

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

INFO, WARNING = 20, 30
# For the extension module, while no hub runs the errands. It must start a real thread, in spite of any monkey-patch.
start_thread = _thread.start_new_thread


def log(level: int, message: str, fields: Mapping[str, object] | None = None) -> None:
    """Runs the log's handlers in the caller's thread. A filter or handler that raises does not fail the caller."""
    try:
        _handle(level, message, fields)
    except Exception:  # noqa: BLE001 - the message still reaches somebody
        _print(message)


def queue_warning(message: str, event: str, lock: str | None, error: str | None = None) -> None:
    """For the path of a cancellation, which must not wait for the log's handlers."""
    if not _native.queue_warning(message, event, lock, error):
        # As in an exit handler that runs after ours.
        _print(message)


def queue_exception(message: str, error: Exception, lock: str | None) -> None:
    """Warns of an exception that a cancellation replaces."""
    import traceback

    try:
        shown, trace = repr(error), "".join(traceback.format_exception(error)).rstrip()
    except Exception:  # noqa: BLE001 - the exception's own methods can fail
        shown = trace = type(error).__name__
    queue_warning(f"{message}:\n{trace}", "exception replaced", lock, shown)


def _handle(level: int, message: str, fields: Mapping[str, object] | None) -> None:
    """The fields become attributes of the record, except those that it already has."""
    logging = loaded("logging")
    if logging is None:
        # Nothing has configured it, and by default it prints only warnings and errors.
        if level >= WARNING:
            _print(message)
        return
    logger = logging.getLogger("pyleasehold")
    if logger.isEnabledFor(level):
        record = logger.makeRecord(logger.name, level, __file__, 0, "%s", (message,), None)
        for name, value in (fields or {}).items():
            vars(record).setdefault(name, value)
        logger.handle(record)


def _print(message: str) -> None:
    stream = sys.stderr
    is_original = stream is sys.__stderr__
    if stream is None:
        return
    try:
        if is_original and hasattr(os, "fork"):
            # A child that is forked during `stream.write` finds the stream's buffer locked forever.
            os.write(stream.fileno(), f"{message}\n".encode(stream.encoding, "backslashreplace"))
        else:
            stream.write(f"{message}\n")
            stream.flush()
    except Exception:  # noqa: BLE001 - as in `logging`, a closed or incomplete stream does not fail the caller
        return


def _report_unfinished(tokens: list[int]) -> None:
    try:
        from ._unfinished import report
    except Exception:  # noqa: BLE001 - as while the interpreter exits; the other events must still be delivered
        return
    report(tokens)


def deliver_logs() -> None:
    failure = None
    # Unlike a call, `iter` gives Python no chance to switch threads between the last, empty batch and the end of
    # this thread. An exit that has waited for that batch would see another thread, and release nothing.
    for events in iter(_native.take_logs, []):
        # Before any handler runs, because one that is slow would let the work move on.
        if lost := [fields["token"] for _, _, fields in events if fields["event"] == "lock lost"]:
            _report_unfinished(lost)
        for event in events:
            try:
                _handle(*event)
            except BaseException as error:  # noqa: BLE001 - nobody else would deliver the rest
                failure = error
    if failure:
        raise failure


def log_in(credentials: Callable[[str], object], location: str, login: _native.Login) -> None:
    try:
        login.answer(credentials(location))
    except BaseException as error:  # noqa: BLE001 - the login raises it
        login.fail(f"{type(error).__name__}: {error}")
