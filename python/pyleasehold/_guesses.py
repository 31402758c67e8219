"""Points out likely mistakes, such as passing the arguments of `threading.Lock` or redis-py."""

from __future__ import annotations

from ._errands import WARNING, log

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any, TypeVar

    _F = TypeVar("_F", bound=Callable[..., Any])

_warned: dict[object, object] = {}


def warn_once(key: object, message: str, fields: Mapping[str, object]) -> None:
    """Logs only the first warning with this key, even if several threads come at once."""
    mark = object()
    if _warned.setdefault(key, mark) is mark:
        log(WARNING, message, fields)


def _wrong_arguments(is_async: bool) -> TypeError:
    # `blocking` must stay an error: `if lock.acquire(blocking=False):` would drop the hold, and so never release it.
    lock, suffix = ("await lock", "_async") if is_async else ("lock", "")
    return TypeError(
        f"acquire{suffix}() takes only the keyword argument `wait`. To wait up to 5 s and then raise Busy, write "
        f"`held = {lock}.acquire{suffix}(wait=5)`. To try once, write `if held := {lock}.try_acquire{suffix}():`. "
        "Keep `held` until you release it."
    )


def takes_only_wait(method: _F) -> _F:
    """Decorates `acquire` or `acquire_async`. Type checkers and `help` still see the method's own signature."""
    is_async = method.__name__.endswith("_async")

    def blocking(self: object, *arguments: object, **keywords: object) -> Any:
        if arguments or keywords.keys() - {"wait"}:
            raise _wrong_arguments(is_async)
        return method(self, **keywords)

    async def awaiting(self: object, *arguments: object, **keywords: object) -> Any:
        return await blocking(self, *arguments, **keywords)

    wrapper: Any = awaiting if is_async else blocking
    # As `functools.wraps` does, which is slow to import.
    for name in ("__module__", "__name__", "__qualname__", "__doc__", "__annotations__"):
        setattr(wrapper, name, getattr(method, name))
    wrapper.__wrapped__ = method
    decorated: _F = wrapper
    return decorated


def check_url(url: object) -> None:
    if not isinstance(url, str):
        # Only the type is named, because the value may contain a password.
        raise TypeError(
            f"url must be a str, not {type(url).__name__}. Leasehold opens its own connections, so pass "
            'the address of the store, as in `connect("redis://host:6379/0")`.'
        )
