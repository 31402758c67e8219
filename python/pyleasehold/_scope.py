"""What all kinds of locks share: a name, options, and acquiring on entry to `with`."""

from __future__ import annotations

import _thread

from . import _discarded, _native, _process
from ._block import Block
from ._entries import blocked_by_wait, running_task
from ._errands import INFO, log
from ._errors import Deadlock, InvalidArgument, LeaseholdError
from ._held import Held
from ._recipe import Recipe

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Self


class Scope(Block):
    """Acquires on entry and releases on exit. Each pass has a hold of its own, unless it is reentrant."""

    __slots__ = ("_is_reentrant", "_name", "_names", "_options", "_recipe", "_side", "_store")

    def __init__(
        self,
        recipe: Recipe,
        names: tuple[str | bytes, ...],
        options: _native.Options,
        is_reentrant: bool = False,
        side: str | None = None,
    ) -> None:
        self._keys, self._entries = _native.encode_names(names), {}
        self._store: _native.Store = recipe.locks._store
        self._store_id, self._recipe, self._side = recipe.locks._store_id, recipe, side
        self._names, self._name = names, names[0]
        self._options, self._is_reentrant = options, is_reentrant

    @property
    def name(self) -> str | bytes:
        """The name of the lock; the first, if there are several."""
        return self._name

    @property
    def _shown_name(self) -> str:
        return _native.show_name(self._name)

    def format(self, /, **values: object) -> Self:
        """The lock that a decorated function would take for these arguments: `with invoice.format(user_id=7):`."""
        from ._template import format_recipe

        filled: Self = format_recipe(self._recipe, self._side, values)
        return filled

    def _changed(self, changes: dict[str, Any]) -> Self:
        """The same with other arguments, which are not templates."""
        changed: Self = self._recipe.make(self._side, changes, "text")
        return changed

    def _for_call(self, template: Scope, skipping: tuple[type[LeaseholdError], ...]) -> Self:
        """Prepares the lock that a decorator has filled in from `template`."""
        return self

    def _skipped(self, error: LeaseholdError) -> None:
        """Reports why a decorated function returns None."""
        log(INFO, f"skipped: {error}", {"event": "skipped", "lock": self._shown_name})

    def _filled_store(self) -> _native.Store:
        """The store, for a request about this lock. Raises if this is a template, which names no lock."""
        if self._recipe.braces == "fields":
            raise InvalidArgument(
                f"{self!r} has served as a template, so it is not the lock that its functions take; "
                "fill it in with .format(field=value)"
            )
        return self._store

    def _acquiring(self) -> _native.Call[_native.Hold]:
        return self._filled_store().acquire(self._names, self._options)

    def _waiting(self, is_blocking: bool) -> _native.Call[_native.Hold]:
        """The request for the lock, unless it would wait for its own caller for ever."""
        for key in self._keys:
            if _native.has_entries(key, _thread.get_ident()) and not self._options.has_limit:
                self._check_self_wait(key, is_blocking)
        call = self._acquiring()
        if _discarded.owners and not self._options.has_limit:
            _discarded.let_expire(self._store_id, self._keys, self._options, is_blocking)
        if _process.world is not None:
            _process.world._waits(call, self._keys, self._options.has_limit, self._is_job, is_blocking)
        return call

    def _check_self_wait(self, key: bytes, is_blocking: bool) -> None:
        entries = blocked_by_wait(self._store_id, key, is_blocking)
        if self._options.can_join(list({entry.hold for entry in entries})):
            return
        if any(entry.task not in (None, running_task()) for entry in entries):
            why = "a task of the loop that this wait would block; use `async with`"
        elif not all(entry.allows_reentry for entry in entries):
            why = (
                "a block of another task, for which `finish_async` runs this code; to enter a reentrant lock again, "
                "await `finish_async` directly in that block, and not through `gather` or a new task"
            )
        else:
            why = (
                "an enclosing `with` or decorator of this code; release it first, or, to enter the same lock "
                "again in one thread or task, make it with reentrant=True and use `with`, not acquire()"
            )
        raise Deadlock(f"the lock {_native.show_name(key)} is held by {why}")

    def _enclosing(self) -> _native.Hold | None:
        """The caller's own hold, if it has all the access that this lock asks for."""
        self._filled_store()
        for entry in blocked_by_wait(self._store_id, self._keys[0], False):
            has_names = set(entry.keys).issuperset(self._keys)
            is_own = entry.task is running_task() and entry.allows_reentry and entry.encloses_caller()
            if has_names and is_own and self._options.is_covered_by(entry.hold):
                return entry.hold
        return None

    def _held(self, hold: _native.Hold, kind: type[Held] = Held) -> Held:
        return kind(hold, self._names, self._keys, self._store_id)

    def __reduce__(self) -> tuple[Any, ...]:
        return Recipe.make, (self._recipe, self._side, {}, self._recipe.braces)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {', '.join(map(repr, self._names))} on {self._store.location}>"
