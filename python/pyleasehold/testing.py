"""Tests of your own locking code, without a server or a sleep.

    def test_report_is_skipped(lock_world):  # pytest's fixture; elsewhere, `with World() as lock_world:`
        with lock_world.busy("report"):
            assert app.send_report() is None

The real client runs, with its renewals. Only the store and the clock are simulated.
"""

from __future__ import annotations

import os
import re
import tempfile
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, Self
from urllib.parse import unquote

from . import _native, _process
from ._entries import running_task
from ._errors import Deadlock
from ._waiting import block, bridge

__all__ = ["World"]

_START = datetime(2026, 1, 1, tzinfo=UTC)


@cache
def _marker(process: int) -> Path:
    """A file that exists while this process has a World. Meanwhile, its descendants refuse to connect."""
    marker = Path(tempfile.gettempdir(), f"pyleasehold-world-{process}-{uuid.uuid4().hex}")
    os.environ["PYLEASEHOLD_WORLDS"] = f"{marker}{os.pathsep}{os.environ.get('PYLEASEHOLD_WORLDS', '')}"
    return marker


# Now, because a pool or a fork server can be older than the World.
# pytest imports this module even where there is no temporary directory.
with suppress(FileNotFoundError):
    _marker(os.getpid())


def _prefix(url: str, location: str) -> str:
    """What keeps the names of a URL apart from others on its server. The extension module calls it."""
    options = re.findall(r"[?&](?:prefix|keyPrefix|lock_schema)=([^&]*)", unquote(url))
    paths = re.findall(r"(?:etcd|consul|kubernetes)[^:/]*://[^/&]*/([^?&]*)", location)
    return " ".join(sorted({*options, *paths}))


class World:
    """Inside `with World():`, every `Locks` of this process uses an empty, private store: one for each prefix.

    Its clock stands still, except in `advance` and while a call waits with a limit. If the call waits because of
    `busy` or `unavailable`, its time passes at once; otherwise at about the usual speed. The timeout of
    `Held.wait_lost` stays in real time.

    Each world starts its fencing tokens again, so empty a real fence between tests.

    While a world is open, a Python child process that tries to connect raises `Unsupported`.
    """

    def __init__(self) -> None:
        self._opened: _native.World | None = None
        # For each lock in `busy`, the thread and the task that will free it.
        self._busy: dict[bytes, tuple[int, object]] = {}
        self._outages = 0

    def __enter__(self) -> Self:
        if _process.world is not None:
            raise RuntimeError("another World is open in this process")
        _marker(os.getpid()).touch()
        self._opened, _process.world = _native.World(), self
        return self

    def __exit__(self, *error: object) -> None:
        self._world.close()
        _marker(os.getpid()).unlink(missing_ok=True)
        self._opened = _process.world = None
        _process.flush_logs()

    @property
    def _world(self) -> _native.World:
        if self._opened is None:
            raise RuntimeError("a World works only inside `with World() as world:`")
        return self._opened

    @property
    def now(self) -> datetime:
        """The time of the store, which starts at 2026-01-01 00:00 UTC. Python's own clocks are not changed."""
        return _START + timedelta(seconds=self._world.elapsed)

    def advance(self, span: float | timedelta) -> None:
        """Moves the clock, with all renewals, expiries and ends of waits on the way."""
        if running_task():
            raise RuntimeError("tasks must run while the time passes; use `await world.advance_async(...)`")
        block(self._world.advance(span))
        _process.flush_logs()

    async def advance_async(self, span: float | timedelta) -> None:
        """Like `advance`, and lets other tasks react."""
        await bridge().wait(self._world.advance(span))
        _process.flush_logs()

    def lose(self, name: str | bytes) -> None:
        """Takes a lock from its holders. Those that renew it know on return, unless the store is unavailable.

        Raises `LookupError` if nobody holds it, so that a misspelled name does not pass the test.
        """
        [key] = _native.encode_names((name,))
        self._busy.pop(key, None)
        if not self._world.lose(key):
            raise LookupError(f"nobody holds the lock {name!r}")
        _process.flush_logs()

    @contextmanager
    def busy(self, name: str | bytes) -> Iterator[None]:
        """Inside the `with`, another process holds this lock, against readers and permits too."""
        [key] = _native.encode_names((name,))
        if not self._world.occupy(key):
            raise RuntimeError(f"the lock {name!r} is held; release it, or call lose() first")
        self._busy[key] = threading.get_ident(), running_task()
        try:
            yield
        finally:
            if key in self._busy:
                self.lose(key)

    @contextmanager
    def paused(self, name: str | bytes) -> Iterator[None]:
        """Inside the `with`, an operator has paused this job, for at most a year of the World's clock."""
        self._world.set_pause(name, True)
        try:
            yield
        finally:
            self._world.set_pause(name, False)

    @contextmanager
    def unavailable(self) -> Iterator[None]:
        """Inside the `with`, every request fails. Held locks are lost once their TTL has passed."""
        self._world.unavailable(True)
        self._outages += 1
        try:
            yield
        finally:
            self._outages -= 1
            self._world.unavailable(self._outages > 0)

    def _waits(
        self, call: _native.Call[Any], keys: list[bytes], has_limit: bool, is_job: bool, is_blocking: bool
    ) -> None:
        """Sees to it that a request for these locks does not wait for a clock that nobody moves."""
        rivals = [rival for key in keys if (rival := self._busy.get(key))]
        tasks = [task for thread, task in rivals if thread == threading.get_ident()]
        if not has_limit and not self._outages and tasks and (is_blocking or running_task() in tasks):
            raise Deadlock("this would wait for ever for a lock that the test keeps busy; give it a `wait`")
        if has_limit or is_job:
            self._world.run_clock_during(call, has_limit and bool(rivals or self._outages))

    def _retries(self, call: _native.Call[Any]) -> None:
        """The same for a request that is repeated until its lease ends."""
        self._world.run_clock_during(call, self._outages > 0)
