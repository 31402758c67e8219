"""What `finish_async` tells the enclosing blocks about the cancellations that it raises.

It has to raise the very exception that it caught, because timeouts and anyio's scopes recognise theirs.
"""

from __future__ import annotations

from contextvars import ContextVar
from weakref import WeakKeyDictionary, WeakValueDictionary

# Those that waited until the work had ended. They can reach a block in another task, which awaits the caller's.
# By id, because a program's exception need not be hashable.
_postponed: WeakValueDictionary[int, BaseException] = WeakValueDictionary()

# For each cancellation by a loss, the one that was already postponed. Each task has its own table, because the
# traceback of a value can refer to its key, and a global table would then keep both for ever.
_displaced: ContextVar[WeakKeyDictionary[BaseException, BaseException]] = ContextVar("displaced")


def postpone(cancellation: BaseException) -> None:
    """Notes that `cancellation` is raised only now that the work has ended."""
    _postponed[id(cancellation)] = cancellation


def was_postponed(cancellation: BaseException) -> bool:
    return _postponed.get(id(cancellation)) is cancellation


def displace(earlier: BaseException, *, by: BaseException) -> None:
    """Notes that the current task will raise `by`, the cancellation by a loss, in place of `earlier`."""
    table = WeakKeyDictionary(_displaced.get({}))
    table[by] = earlier
    _displaced.set(table)


def take_displaced(error: BaseException) -> BaseException | None:
    """The cancellation that `error` has displaced in the current task, if any."""
    table = _displaced.get(None)
    return table.pop(error) if table and any(it is error for it in table) else None
