"""What each process does once: logging, and hooks for its forks and its exit."""

from __future__ import annotations

import atexit
import os
import sys
from weakref import WeakSet, ref

from . import _native
from ._entries import OPEN

# Importing `typing`, `logging` or `asyncio` takes several times as long as importing this package.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any, Protocol

    class _World(Protocol):
        _busy: dict[bytes, tuple[int, object]]

        def _waits(
            self, call: _native.Call[Any], keys: list[bytes], has_limit: bool, is_job: bool, is_blocking: bool
        ) -> None: ...
        def _retries(self, call: _native.Call[Any]) -> None: ...


INFO, WARNING = 20, 30

# The holds from `acquire`. Each reference removes itself.
holds: set[ref[_native.Hold]] = set()
stores: WeakSet[_native.Store] = WeakSet()
# The open `testing.World`.
world: _World | None = None
_prepared_in = 0


def log(level: int, message: str, fields: Mapping[str, object] | None = None) -> None:
    """The fields become attributes of the record, except those that it already has."""
    import logging

    logger = logging.getLogger("pyleasehold")
    if logger.isEnabledFor(level):
        record = logger.makeRecord(logger.name, level, __file__, 0, "%s", (message,), None)
        for name, value in (fields or {}).items():
            vars(record).setdefault(name, value)
        logger.handle(record)


def forward_logs() -> None:
    logging = sys.modules.get("logging")
    _native.forward_logs(bool(logging and logging.getLogger("pyleasehold").isEnabledFor(logging.DEBUG)))


def prepare() -> None:
    """Runs before each request."""
    global _prepared_in
    if _prepared_in == os.getpid():
        return
    _prepared_in = os.getpid()
    forward_logs()
    # A child of `multiprocessing` skips `atexit`, and forgets its parent's finalizers.
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing and multiprocessing.parent_process():
        from multiprocessing.util import Finalize

        Finalize(None, _at_exit, exitpriority=-100)


def _at_exit() -> None:
    """Releases what is still held, unless another thread may be using it, and waits briefly for the store."""
    _native.stop_logs()
    if len(sys._current_frames()) == 1:
        entered = [entry.hold for entries in list(OPEN.values()) for entry in entries]
        for hold in [*entered, *(reference() for reference in list(holds))]:
            if hold:
                # A cancelled release goes on in the background.
                hold.release(None).cancel()
    for store in list(stores):
        if call := store.flush():
            call.wait()


atexit.register(_at_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_native.before_fork, after_in_parent=_native.after_fork, after_in_child=_native.after_fork
    )
