"""What each process does once: logging, and hooks for its forks and its exit."""

from __future__ import annotations

import atexit
import os
import sys
from weakref import ref

from . import _green, _native
from ._errands import deliver_logs
from ._modules import loaded

# Importing `typing`, `logging` or `asyncio` takes several times as long as importing this package.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from threading import Thread
    from typing import Any, Protocol

    class _World(Protocol):
        _busy: dict[bytes, tuple[int, object]]

        def _waits(
            self, call: _native.Call[Any], keys: list[bytes], has_limit: bool, is_job: bool, is_blocking: bool
        ) -> None: ...
        def _retries(self, call: _native.Call[Any]) -> None: ...


# The holds from `acquire`. Each reference removes itself, and without Python code; src/errands.rs says why.
holds: set[ref[_native.Hold]] = set()
stores: set[ref[_native.Store]] = set()
# The holds that are renewed although the program has no reference to them, such as those from a call of `__enter__`.
_kept: set[_native.Hold] = set()
# The size at which the ended ones are next removed.
_kept_limit = 0
# The open `testing.World`.
world: _World | None = None
_prepared_in = 0


def keep(hold: _native.Hold) -> None:
    """Saves a hold from the garbage collector until it is released or lost."""
    global _kept_limit
    _kept.add(hold)
    if len(_kept) > _kept_limit:
        _kept.difference_update([it for it in list(_kept) if not it.is_held])
        _kept_limit = 2 * len(_kept)


def flush_logs() -> None:
    if (relay := _green.relay()) and relay.runs_errands:
        deliver_logs()
    else:
        _native.flush_logs()


def forward_logs() -> None:
    logging = loaded("logging")
    _native.forward_logs(bool(logging and logging.getLogger("pyleasehold").isEnabledFor(logging.DEBUG)))
    # The main thread may connect, and leave the locking to others.
    _green.relay()


def _program() -> str:
    """The script, the module of `python -m`, or else the interpreter. A program can change `sys.argv`."""
    main = sys.modules.get("__main__")
    spec = getattr(main, "__spec__", None)
    if spec and spec.name != "__main__":
        return str(spec.name).removesuffix(".__main__")
    if (path := getattr(main, "__file__", None)) and path != "<stdin>":
        # A directory or a zip file has its code in `__main__.py`.
        return str(path).removesuffix(f"{os.sep}__main__.py")
    # The module's package is still being imported.
    if sys.orig_argv[1:2] == ["-m"]:
        return sys.orig_argv[2]
    return sys.executable or "python"


def prepare() -> None:
    """Runs before each request."""
    global _prepared_in
    if _prepared_in == _native.process_id():
        return
    _prepared_in = _native.process_id()
    _native.name_program(_program().encode(errors="replace"))
    forward_logs()
    # A child of `multiprocessing` can skip `atexit`, and forgets its parent's finalizers.
    multiprocessing = loaded("multiprocessing")
    if multiprocessing and multiprocessing.parent_process():
        from multiprocessing.util import Finalize

        Finalize(None, _at_exit, exitpriority=-100)
        # Other children, such as joblib's, exit like any program, and run the handler at the end of this file.
        if multiprocessing.get_start_method(allow_none=True) in ("fork", "forkserver"):
            Finalize(None, _withdraw_last, exitpriority=-101)


def _is_only_thread() -> bool:
    """Whether no other thread can be using a lock, including those that `threading` does not know."""
    return sum(it.f_code is not deliver_logs.__code__ for it in sys._current_frames().values()) == 1


def _at_exit() -> None:
    """Releases what is still held, unless another thread may be using it, and waits briefly for the store."""
    _native.stop_logs()
    flush_logs()
    if _is_only_thread():
        entered = [entry.hold for entry in _native.take_entries()]
        for hold in [*entered, *_kept, *(reference() for reference in list(holds))]:
            if hold:
                # A cancelled release goes on in the background.
                hold.release(None).cancel()
    for it in list(stores):
        if (store := it()) and (call := store.flush()):
            call.wait(False)


def _awaited_threads() -> list[Thread]:
    """The other threads that keep the process alive."""
    if not (threading := loaded("threading")):
        return []
    others = set(threading.enumerate()) - {threading.current_thread(), threading.main_thread()}
    return [thread for thread in others if not thread.daemon and thread.is_alive()]


def _withdraw_waits() -> None:
    """Leaves every queue, so that no lock is handed to a dead process."""
    if not _awaited_threads() and (call := _native.withdraw_waits()):
        call.wait(False)


def _withdraw_last() -> None:
    """Makes the withdrawal the last step of a forked child of `multiprocessing`.

    Any earlier, the child could join a thread whose wait will never end. Even a daemon thread is joined if it
    belongs to a pool.
    """
    # The threads have been joined, and `atexit` is running the finalizers among its handlers.
    atexit.register(_ExitHandler(called_in=os.getpid()))


class _ExitHandler:
    """Withdraws the waits when `atexit` drops its handlers, which it does after calling all of them.

    Any earlier, a handler that was registered before this one could join a thread whose wait will never end.
    """

    def __init__(self, called_in: int = 0) -> None:
        # A forked child may drop the handlers without calling them.
        self.called_in = called_in

    def __call__(self) -> None:
        self.called_in = os.getpid()
        _at_exit()

    def __del__(self) -> None:
        if self.called_in and self.called_in == os.getpid():
            _withdraw_waits()


atexit.register(_ExitHandler())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_native.before_fork, after_in_parent=_native.after_fork, after_in_child=_native.after_fork
    )
    os.register_at_fork(after_in_child=_native.take_entries)
