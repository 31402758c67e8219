"""Logs where the work under a lost lock is. Nothing here runs before a loss.

The lines go through the library's queue of events, so no caller waits for a log handler.
"""

from __future__ import annotations

import sys
from weakref import ref

from . import _native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from types import FrameType
    from typing import Any

    from ._entries import Entry

_MAX_FRAMES = 12
# `inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR`
_GENERATOR = 0x220
# Weak in the way of `_process.holds`.
_reported: set[ref[_native.Hold]] = set()


def report_hold(hold: _native.Hold) -> None:
    """Like `report`, for each of the tasks that a lost hold is about to cancel."""
    if ref(hold) not in _reported:
        report([hold.token])
        _reported.add(ref(hold, _reported.discard))


def report(tokens: Iterable[int]) -> None:
    """Logs each open `with` of the lost holds that have these fencing tokens, unless that has been done."""
    try:
        listed = dict.fromkeys(it for token in set(tokens) for it in _native.entries_of_grant(token))
        lost = list(filter(_is_due, listed))
        if not lost:
            return
        # Without the GIL, it is not safe to follow the frames of another thread.
        has_gil = sys._is_gil_enabled()
        threads = sys._current_frames() if has_gil else {}
        for entry in lost:
            place = _describe(entry, _frames(entry, threads.get(entry.thread)) if has_gil else [])
            # A loop and the logging thread race for this. The loop cancels only afterwards, so the winner has read
            # the frames before they unwind.
            if vars(entry).setdefault("report", mark := object()) is mark:
                entry.hold.log_unfinished(place)
    except Exception:  # noqa: BLE001 - a diagnostic must not stop the cancellation, or the other events
        return


def _is_due(entry: Entry) -> bool:
    """`finish_async` has a `with` of its own, whose frames are reported with those of the enclosing block."""
    return (
        "report" not in vars(entry)
        and entry.hold.loss() is not None
        and _module(entry.anchor) != "pyleasehold._finish"
    )


def _frames(entry: Entry, innermost: FrameType | None) -> list[FrameType]:
    """From the `with` inwards. Empty if the work can't be followed, as in a suspended generator or a greenlet."""
    running = []
    while innermost is not None:
        running.append(innermost)
        innermost = innermost.f_back
    running.reverse()
    frames = _awaiting(entry.task)
    # A task that is blocked in a call awaits nothing. The rest of it is on its thread's stack.
    if frames and frames[-1] in running:
        frames[-1:] = running[running.index(frames[-1]) :]
    for candidates in (frames, running):
        if entry.anchor in candidates:
            return candidates[candidates.index(entry.anchor) :]
    # The function that entered the lock may have returned, as with a dependency of FastAPI. The task is the work.
    return [] if entry.anchor.f_code.co_flags & _GENERATOR else frames


def _awaiting(task: Any) -> list[FrameType]:
    """The frames of a task's coroutines, outermost first, including the work that it awaits in `finish_async`."""
    frames = []
    step = task and task.get_coro()
    while frame := getattr(step, "cr_frame", None):
        frames.append(frame)
        step = step.cr_await
        if _module(frame) == "pyleasehold._finish" and frame.f_code.co_name == "wait":
            step = frame.f_locals["self"]._task.get_coro()
    return frames


def _describe(entry: Entry, frames: list[FrameType]) -> str:
    places = [(frame, frame.f_lineno) for frame in frames]
    if not places:
        lines = entry.anchor.f_code.co_lines()
        places = [(entry.anchor, line) for start, end, line in lines if start <= entry.position < end]
    steps = [
        f"{_plain(_module(frame))}.{_plain(frame.f_code.co_name)}:{line}"
        for frame, line in places
        if not _module(frame).startswith("pyleasehold.")
    ]
    if len(steps) > _MAX_FRAMES:
        half = _MAX_FRAMES // 2
        steps[half:-half] = [".."]
    return " > ".join(steps) or "unknown"


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "?"))


def _plain(name: str) -> str:
    """A loader or a template engine may name its code after a path."""
    return name if all(it.isalnum() or it in "._<>" for it in name) else "?"
