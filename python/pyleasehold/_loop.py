"""Polls calls from an asyncio loop. Their wakers only ring a bell that the loop watches."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import math
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from heapq import heapify, heappop, heappush, heapreplace
from typing import Any, TypeVar

from . import _native, _unfinished
from ._errors import LockLost

_T = TypeVar("_T")
# The least number of seconds between two checks for the end of a lease.
_MIN_CHECK_INTERVAL = 0.01
# The heap of lease ends is rebuilt when it has this many entries more than twice the watched leases.
_HEAP_SLACK = 64
# For each task that waits in `finish_async`: what to call before a loss cancels it.
finishing: dict[object, Callable[[], None]] = {}


def cancel_for_loss(task: asyncio.Task[Any], message: str) -> bool:
    """Cancels the task, and also the work for which `finish_async` would postpone that."""
    if announce_loss := finishing.get(task):
        announce_loss()
    return task.cancel(message)


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class Bridge:
    """The calls of one loop. It has no reference to the loop while there are none."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.process = _native.process_id()
        self.numbers = itertools.count()
        self.callbacks: dict[int, Callable[[], object]] = {}
        # The last known end of each watched lease, and when they are next checked, by the loop's clock.
        self.lease_ends: dict[int, float] = {}
        self._next_check = math.inf
        # A heap of ends and numbers. Each watched lease has an entry that is no later than its end.
        self._by_end: list[tuple[float, int]] = []
        self.bell = _native.Bell(os.name == "posix")
        try:
            if os.name != "posix":
                raise NotImplementedError
            # In an empty context, or the loop would keep the first caller's for good.
            contextvars.Context().run(loop.add_reader, self.bell.fileno(), self._read)
        except NotImplementedError:
            # As with the default loop on Windows.
            self.bell = _native.Bell(False)
            threading.Thread(target=self._relay, args=[weakref.ref(loop)], daemon=True).start()

    def _read(self) -> None:
        self._notify(self.bell.take())

    def _relay(self, reference: weakref.ref[asyncio.AbstractEventLoop]) -> None:
        while True:
            numbers, loop = self.bell.wait(), reference()
            if loop is None or loop.is_closed():
                return
            if numbers:
                # The loop may have been closed just now.
                with suppress(RuntimeError):
                    loop.call_soon_threadsafe(self._notify, numbers)
            del loop

    def _notify(self, numbers: list[int]) -> None:
        for number in numbers:
            if callback := self.callbacks.pop(number, None):
                callback()

    def notify_at_lease_end(self, loop: asyncio.AbstractEventLoop, number: int, remaining: float) -> None:
        """Backs up the bell. After a freeze, the loop runs before the thread that would ring it.

        All watches share one timer, because a timer for each would slow a free lock by a tenth.
        """
        earlier = self.lease_ends.get(number, math.inf)
        self.lease_ends[number] = end = loop.time() + remaining
        if end >= earlier:
            # The lease was renewed. Its entry is moved when it reaches the top of the heap.
            return
        heappush(self._by_end, (end, number))
        if len(self._by_end) > 2 * len(self.lease_ends) + _HEAP_SLACK:
            # From a copy, because the garbage collector can stop a watch at any time.
            self._by_end = [(known, watch) for watch, known in self.lease_ends.copy().items()]
            heapify(self._by_end)
        if end < self._next_check:
            self._check_at(loop, end)

    def _check_at(self, loop: asyncio.AbstractEventLoop, due: float) -> None:
        self._next_check = due
        delay = max(due - loop.time(), _MIN_CHECK_INTERVAL)
        loop.call_later(delay, self._check_leases, loop, due, context=contextvars.Context())

    def _check_leases(self, loop: asyncio.AbstractEventLoop, due: float) -> None:
        if due != self._next_check:
            # An earlier timer has replaced this one.
            return
        self._notify(self._take_due(loop.time()))
        self._next_check = math.inf
        if self._by_end:
            self._check_at(loop, self._by_end[0][0])

    def _take_due(self, now: float) -> list[int]:
        """Takes the leases that have ended, and leaves the next one to end at the top of the heap."""
        numbers = []
        while self._by_end:
            listed, number = self._by_end[0]
            end = self.lease_ends.get(number)
            if end is None:
                heappop(self._by_end)
            elif end <= now:
                self.lease_ends.pop(number, None)
                numbers.append(number)
            elif end > listed:
                heapreplace(self._by_end, (end, number))
            else:
                break
        return numbers

    async def wait(self, call: _native.Call[_T]) -> _T:
        """Polls in the caller's task, so that a cancellation cannot come between a grant and its receiver."""
        number = next(self.numbers)
        try:
            while (done := call.poll(self.bell, number)) is None:
                woken = asyncio.get_running_loop().create_future()
                self.callbacks[number] = partial(_wake, woken)
                await woken
            return done[0]
        finally:
            call.cancel()
            self.callbacks.pop(number, None)

    def watch(self, hold: _native.Hold, share: _native.Share) -> Watch:
        return Watch(self, hold, share)


class Watch:
    """Cancels the current task if a lock is lost, as `asyncio.timeout` does when its time is up."""

    __slots__ = ("_bridge", "_call", "_cancelling", "_has_cancelled", "_hold", "_number", "_share", "_task")

    def __init__(self, bridge: Bridge, hold: _native.Hold, share: _native.Share) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("`async with` on a lock needs an asyncio task")
        self._bridge, self._call, self._number = bridge, hold.lost(None), next(bridge.numbers)
        self._hold, self._share = hold, share
        self._task, self._cancelling, self._has_cancelled = task, task.cancelling(), False
        if self._call.poll(bridge.bell, self._number) is None:
            self._arm()
        else:
            raise LockLost(f"the lock {hold.shown_name} was lost before the work could begin")._of(hold)

    def _arm(self) -> None:
        self._bridge.callbacks[self._number] = self._poll
        self._bridge.notify_at_lease_end(self._task.get_loop(), self._number, self._hold.remaining)

    def _poll(self) -> None:
        done = self._call.poll(self._bridge.bell, self._number)
        if done is None:
            self._arm()
            return
        self._bridge.lease_ends.pop(self._number, None)
        if done[0]:
            try:
                _unfinished.report_hold(self._hold)
            finally:
                self._on_loss()

    def _on_loss(self) -> None:
        if self._share:
            self._has_cancelled = cancel_for_loss(self._task, f"the lock {self._hold.shown_name} was lost")

    def stop(self, error: BaseException | None) -> bool:
        """Returns whether `error` is the cancellation by this watch, and by nobody else."""
        self._bridge.lease_ends.pop(self._number, None)
        self._bridge.callbacks.pop(self._number, None)
        self._call.cancel()
        if not self._has_cancelled:
            return False
        self._has_cancelled = False
        return self._task.uncancel() <= self._cancelling and isinstance(error, asyncio.CancelledError)


_bridges: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Bridge] = weakref.WeakKeyDictionary()


def running() -> Bridge:
    loop = asyncio.get_running_loop()
    bridge = _bridges.get(loop)
    if bridge is None or bridge.process != _native.process_id():
        bridge = _bridges[loop] = Bridge(loop)
    return bridge
