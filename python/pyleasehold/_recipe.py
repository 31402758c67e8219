"""The arguments that a lock was made from, to make it again: with its templates filled in, or in another process."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Literal


class Recipe:
    """A call of a method of `Locks`. The two sides of a read-write lock share one."""

    __slots__ = ("arguments", "braces", "locks", "method")

    def __init__(self, locks: Any, method: str, arguments: dict[str, Any]) -> None:
        self.locks, self.method, self.arguments = locks, method, arguments
        # Braces can be a Redis hash tag, so only their use tells what they are.
        self.braces: Literal["undecided", "fields", "text"] = "undecided"

    @classmethod
    def of(cls, method: str, variables: dict[str, Any]) -> Recipe:
        """From the method's `locals()` on entry."""
        arguments = variables.copy()
        return cls(arguments.pop("self"), method, arguments)

    def make(self, side: str | None, changes: dict[str, Any], braces: str) -> Any:
        """Repeats the call with some other arguments, and returns the result or its attribute `side`."""
        made = getattr(self.locks, self.method)(**self.arguments | changes)
        made._recipe.braces = braces
        return made if side is None else getattr(made, side)
