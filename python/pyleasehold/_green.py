"""Waits under gevent and eventlet. Each hub watches one bell for all its greenlets."""

from __future__ import annotations

import itertools
import os

from . import _errands, _native
from ._modules import loaded

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, TypeVar

    _T = TypeVar("_T")


class Relay:
    """Wakes the greenlets of one hub.

    Only the main thread's runs errands and keeps its bell between waits: any other hub can stop without notice.
    """

    def __init__(self, library: Any, hub: Any, is_main: bool) -> None:
        self.process, self.runs_errands = os.getpid(), False
        self._library, self._hub, self._is_main = library, hub, is_main
        self._is_gevent = library.__name__ == "gevent"
        self._semaphore = (__import__("gevent.lock").lock if self._is_gevent else library).Semaphore
        # The number 0 is for errands.
        self._numbers = itertools.count(1)
        self._waiters: dict[int, Any] = {}
        self._bell: _native.Bell | None = None

    def listen(self) -> _native.Bell:
        if self._bell is None:
            hub, bell = self._hub, _native.Bell(True)
            if self._is_gevent:
                self._watcher = hub.loop.io(bell.fileno(), 1)
                self._watcher.start(self._read)
            else:
                hub.mark_as_reopened(bell.fileno())
                self._watcher = hub.add(hub.READ, bell.fileno(), self._read, lambda _: None, lambda: None)
            self._bell = bell
        if self._is_gevent:
            # Only while somebody waits, or `gevent.wait()` would never return.
            self._watcher.ref = bool(self._waiters)
        return self._bell

    def _close(self) -> None:
        if self._bell and self._is_gevent:
            self._watcher.stop()
            self._watcher.close()
        elif self._bell:
            self._hub.remove(self._watcher)
        self._bell = None

    def _read(self, *_: object) -> None:
        if self.process != os.getpid():
            self._close()
        for number in self._bell.take() if self._bell else ():
            if number in self._waiters:
                self._waiters[number].release()
            elif number == 0:
                for function, arguments in _native.take_errands():
                    self._library.spawn(function, *arguments)

    def wait(self, call: _native.Call[_T]) -> _T:
        number = next(self._numbers)
        try:
            woken = self._waiters[number] = self._semaphore(0)
            while (done := call.poll(self.listen(), number)) is None:
                woken.acquire()
            return done[0]
        finally:
            call.cancel()
            self._waiters.pop(number, None)
            if self._is_main or self._waiters:
                self.listen()
            else:
                self._close()


def _relay_of(library: Any, hub: Any, is_main: bool, has_green_threads: bool) -> Relay | None:
    if hub is None:
        # This thread has no greenlet to block, and a new hub would outlive it.
        return None
    found: Relay | None = getattr(hub, "_pyleasehold", None)
    if found is None or found.process != os.getpid():
        found = hub._pyleasehold = Relay(library, hub, is_main)
    # Among real threads, the main one can wait for another without running its hub.
    if is_main and has_green_threads and not found.runs_errands:
        _native.ring_for_errands(found.listen())
        found.runs_errands = True
    return found


def relay() -> Relay | None:
    """That of this thread's hub, if gevent or eventlet has patched the process or runs the caller."""
    if gevent := loaded("gevent"):
        monkey = loaded("gevent.monkey")
        patched = [it for it in ("socket", "threading") if monkey and monkey.is_module_patched(it)]
        if patched or isinstance(gevent.getcurrent(), gevent.Greenlet):
            is_main = gevent.hub.get_thread_ident() == gevent.hub.MAIN_THREAD_IDENT
            if patched and not is_main:
                _errands.start_thread = monkey.get_original("_thread", "start_new_thread")
            hub = gevent.get_hub() if is_main else gevent.hub._get_hub()
            return _relay_of(gevent, hub, is_main, "threading" in patched)
    if eventlet := loaded("eventlet"):
        patched = [it for it in ("socket", "thread") if eventlet.patcher.is_monkey_patched(it)]
        if patched or isinstance(eventlet.getcurrent(), eventlet.greenthread.GreenThread):
            threading = eventlet.patcher.original("threading")
            if not (is_main := threading.get_ident() == threading.main_thread().ident):
                _errands.start_thread = eventlet.patcher.original("_thread").start_new_thread
            hub = eventlet.hubs.get_hub() if is_main else getattr(eventlet.hubs._threadlocal, "hub", None)
            return _relay_of(eventlet, hub, is_main, "thread" in patched)
    return None
