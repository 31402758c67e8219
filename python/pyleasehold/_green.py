"""Waits under gevent and eventlet. Each hub watches one bell, for all its greenlets and for the library's errands."""

from __future__ import annotations

import itertools
import os
import sys

from . import _native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, TypeVar

    _T = TypeVar("_T")


class Relay:
    """Wakes the greenlets of one hub."""

    def __init__(self, library: Any, hub: Any) -> None:
        self.process, self.runs_errands = os.getpid(), False
        self.bell, self._spawn = _native.Bell(True), library.spawn
        # The number 0 is for errands.
        self._numbers = itertools.count(1)
        self._waiters: dict[int, Any] = {}
        self._watcher: Any = None
        if library.__name__ == "gevent":
            self._semaphore = __import__("gevent.lock").lock.Semaphore
            self._watcher = hub.loop.io(self.bell.fileno(), 1)
            self._watcher.start(self._read)
            self._stop = self._watcher.stop
            self._keep_hub_alive()
        else:
            self._semaphore = library.Semaphore
            hub.mark_as_reopened(self.bell.fileno())
            listener = hub.add(hub.READ, self.bell.fileno(), self._read, lambda _: None, lambda: None)
            self._stop = lambda: hub.remove(listener)

    def _keep_hub_alive(self) -> None:
        """Only while somebody waits, or `gevent.wait()` would never return."""
        if self._watcher is not None:
            self._watcher.ref = bool(self._waiters)

    def _read(self, *_: object) -> None:
        if self.process != os.getpid():
            self._stop()
        for number in self.bell.take():
            if number in self._waiters:
                self._waiters[number].release()
            elif number == 0:
                for function, arguments in _native.take_errands():
                    self._spawn(function, *arguments)

    def wait(self, call: _native.Call[_T]) -> _T:
        number = next(self._numbers)
        try:
            woken = self._waiters[number] = self._semaphore(0)
            self._keep_hub_alive()
            while (done := call.poll(self.bell, number)) is None:
                woken.acquire()
            return done[0]
        finally:
            call.cancel()
            self._waiters.pop(number, None)
            self._keep_hub_alive()


def _relay_of(library: Any, hub: Any, is_patched: bool) -> Relay:
    found: Relay | None = getattr(hub, "_pyleasehold", None)
    if found is None or found.process != os.getpid():
        found = hub._pyleasehold = Relay(library, hub)
    if is_patched and not found.runs_errands:
        _native.ring_for_errands(found.bell)
        found.runs_errands = True
    return found


def relay() -> Relay | None:
    """That of this thread's hub, if gevent or eventlet has patched the process or runs the caller."""
    if gevent := sys.modules.get("gevent"):
        monkey = sys.modules.get("gevent.monkey")
        is_patched = monkey is not None and any(map(monkey.is_module_patched, ("socket", "threading")))
        if is_patched or isinstance(gevent.getcurrent(), gevent.Greenlet):
            return _relay_of(gevent, gevent.get_hub(), is_patched)
    if eventlet := sys.modules.get("eventlet"):
        is_patched = any(map(eventlet.patcher.is_monkey_patched, ("socket", "thread")))
        if is_patched or isinstance(eventlet.getcurrent(), eventlet.greenthread.GreenThread):
            return _relay_of(eventlet, eventlet.hubs.get_hub(), is_patched)
    return None
