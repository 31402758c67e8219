"""Waits for a call of the extension module: on a thread, in a greenlet or in a task."""

from __future__ import annotations

import sys

from . import _green, _native, _process
from ._modules import loaded

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import TypeVar

    from ._loop import Bridge

    _T = TypeVar("_T")


def block(call: _native.Call[_T], is_prepared: bool = False) -> _T:
    """Blocks this thread, or under gevent and eventlet only this greenlet."""
    if not is_prepared:
        _process.prepare()
    if "greenlet" in sys.modules and (relay := _green.relay()):
        return relay.wait(call)
    try:
        done = call.wait(True)
        while done is None:
            threading = loaded("threading")
            # Other threads get no signals, and keep their place in a queue better without asking for the GIL.
            done = call.wait(threading is None or threading.get_ident() == threading.main_thread().ident)
        return done[0]
    except BaseException:
        call.cancel()
        raise


def bridge() -> Bridge:
    """The bridge to the running loop."""
    _process.prepare()
    if "greenlet" in sys.modules:
        # A hub beneath the loop runs the errands.
        _green.relay()
    return _running()


def _running() -> Bridge:
    """Replaces itself, because even a repeated import is slow."""
    global _running
    from ._loop import running as _running

    return _running()
