"""What the library's threads need from Python. Each call gets a Python thread or a greenlet of its own."""

from __future__ import annotations

import _thread

from . import _native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

INFO, WARNING = 20, 30
# For the extension module, while no hub runs the errands. It must start a real thread, in spite of any monkey-patch.
start_thread = _thread.start_new_thread


def log(level: int, message: str, fields: Mapping[str, object] | None = None) -> None:
    """The fields become attributes of the record, except those that it already has."""
    import logging

    logger = logging.getLogger("pyleasehold")
    if logger.isEnabledFor(level):
        record = logger.makeRecord(logger.name, level, __file__, 0, "%s", (message,), None)
        for name, value in (fields or {}).items():
            vars(record).setdefault(name, value)
        logger.handle(record)


def deliver_logs() -> None:
    failure = None
    while events := _native.take_logs():
        for event in events:
            try:
                log(*event)
            except BaseException as error:  # noqa: BLE001 - nobody else would deliver the rest
                failure = error
    if failure:
        raise failure


def log_in(credentials: Callable[[str], object], location: str, login: _native.Login) -> None:
    try:
        login.answer(credentials(location))
    except BaseException as error:  # noqa: BLE001 - the login raises it
        login.fail(f"{type(error).__name__}: {error}")
