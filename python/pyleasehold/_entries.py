"""The open `with` statements, and which of them enclose the running code."""

from __future__ import annotations

import _thread
import os
import sys
from contextvars import ContextVar
from weakref import ref

from . import _native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import CodeType, FrameType
    from typing import Any

    from ._loop import Watch

# `inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR`
_GENERATOR = 0x220
_EXIT_STACK = frozenset({"enter_context", "enter_async_context"})
# The functions that enter a lock for their caller.
_WRAPPERS = _EXIT_STACK | {"__enter__", "__aenter__"}

# By the name of the lock and the thread, which alone adds to its list.
OPEN: dict[tuple[bytes, int], list[ref[Entry]]] = {}
# The entries that wrappers have made for this context.
_INDIRECT: ContextVar[tuple[ref[Entry], ...]] = ContextVar("pyleasehold.entries", default=())


def running_task() -> Any:
    asyncio = sys.modules.get("asyncio")
    return asyncio and asyncio._get_running_loop() and asyncio.current_task()


def site_of(frame: FrameType) -> object:
    """What an entry and its exit have in common: the frame of the `with` statement, or the `ExitStack`."""
    return frame.f_locals.get("self", frame) if frame.f_globals.get("__name__") == "contextlib" else frame


def _anchor_of(frame: FrameType) -> FrameType:
    """The frame of the `with` statement, behind any context managers that wrap the lock."""
    while (back := frame.f_back) and (
        frame.f_code.co_name in _WRAPPERS
        or (frame.f_code.co_flags & _GENERATOR and back.f_code.co_name in _WRAPPERS)
    ):
        frame = back
    return frame


def _enters_for_itself(code: CodeType, position: int) -> bool:
    """Tells `with` and an `ExitStack` from a pool's worker, which calls whatever it is sent, even `__enter__`.

    Behind a wrapper, both have the same thread, context and frames. Only the instruction differs.
    """
    from opcode import opname

    names = (opname[it] for it in code.co_code[position::-2] if opname[it] != "CACHE")
    # From Python 3.14 on, `with` compiles to LOAD_SPECIAL and a call.
    is_statement = "CALL" not in next(names) or next(names) == "LOAD_SPECIAL"
    return is_statement or not _EXIT_STACK.isdisjoint(code.co_names)


def _stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


class Entry(_native.Share):
    """One pass through a `with` statement, which owns it. After a call of `__enter__` by hand, the lock does."""

    __slots__ = (
        "__weakref__",
        "_ref",
        "anchor",
        "hold",
        "is_direct",
        "keys",
        "position",
        "siblings",
        "site",
        "statement",
        "store",
        "task",
        "thread",
        "watch",
    )

    # Whoever makes an entry sets these three, because an `__init__` would slow every lock down.
    statement: tuple[int, int, int] | None  # the ids of its lock and its frame, and its line
    watch: Watch | None
    siblings: dict[ref[Entry], Entry | None] | None

    def open(
        self,
        hold: _native.Hold,
        store: object,
        keys: list[bytes],
        frame: FrameType,
        siblings: dict[ref[Entry], Entry | None],
    ) -> None:
        self.hold, self.store, self.keys = hold, store, keys
        self.task, self.thread, self._ref = running_task(), _thread.get_ident(), ref(self)
        anchor = frame
        if (code := frame.f_code).co_flags & _GENERATOR or code.co_name in _WRAPPERS:
            anchor = _anchor_of(frame)
        # The function that the lock is held for.
        self.anchor: FrameType | None = anchor
        self.is_direct, self.position = anchor is frame, anchor.f_lasti
        self.site = frame if anchor is frame else site_of(frame)
        if anchor is not frame:
            _INDIRECT.set((*(it for it in _INDIRECT.get() if it()), self._ref))
        self.siblings = siblings
        siblings[self._ref] = None if self.statement else self
        for key in keys:
            OPEN.setdefault((key, self.thread), []).append(self._ref)

    def close(self) -> None:
        """Undoes `open`. It can be repeated, and can follow an interruption of either."""
        if self.watch:
            self.watch.stop(None)
        self.anchor = self.site = self.task = self.watch = None
        if self.siblings is None:
            return
        self.siblings.pop(self._ref, None)
        for key in self.keys:
            place = key, self.thread
            # A fork empties the table.
            if self._ref in (entries := OPEN.get(place, [])):
                entries.remove(self._ref)
            if not entries:
                OPEN.pop(place, None)

    def encloses_caller(self) -> bool:
        """Whether the running code is inside this statement.

        Having its thread is not enough: a pool's thread can enter a generator for one request, and then serve another.
        """
        if not self.is_direct and self._ref not in _INDIRECT.get():
            return False
        return any(it is self.anchor and _enters_for_itself(it.f_code, self.position) for it in _stack())


def blocked_by_wait(store: object, key: bytes, is_blocking: bool) -> list[Entry]:
    """The entries of a lock that cannot end while the running code waits."""
    task = running_task()
    loop = task and sys.modules["asyncio"].get_running_loop()
    return [
        entry
        for it in OPEN.get((key, _thread.get_ident()), [])[:]
        if (entry := it())
        and entry.store == store
        and (
            entry.encloses_caller()
            if entry.task is None or entry.task is task
            # A blocking wait stops all tasks of its loop.
            else is_blocking and entry.task.get_loop() is loop
        )
    ]


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=OPEN.clear)
