"""Recognizes callables and results whose work would run without the lock."""

import contextlib
import functools
import inspect
import itertools
import sys
import warnings
from collections.abc import AsyncGenerator, Awaitable, Coroutine, Generator, Iterable
from typing import Any, Literal, TypeVar

from ._errands import WARNING, log
from ._held import Held

_T = TypeVar("_T")

# How the tasks of Celery, Dramatiq, Huey and Taskiq are queued or run.
_TASK_METHODS = ("apply_async", "send_with_options", "call_local", "kiq")

_TRANSACTION_ADVICE = "and begin any transaction inside the function"
_GENERATOR_ADVICE = (
    "lock around the code that consumes it, such as in a FastAPI dependency; `with` inside it needs `max_hold`, "
    "because an abandoned generator keeps its lock"
)


def is_async(function: object) -> bool:
    while isinstance(function, functools.partial) and not inspect.iscoroutinefunction(function):
        function = function.func
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def check_callable(function: Any) -> None:
    """Raises unless calling `function` does its work."""
    if not callable(function) or inspect.isclass(function):
        raise TypeError(
            f"a lock needs a function, not {type(function).__name__}; put it directly above the `def`, "
            f"{_TRANSACTION_ADVICE}"
        )
    inner = inspect.unwrap(function)
    if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
        raise TypeError(f"a generator runs after its call has returned; {_GENERATOR_ADVICE}")


def check_not_task(function: object) -> None:
    # `__class__` sees through Celery's proxy.
    if any(hasattr(function.__class__, method) for method in _TASK_METHODS):
        raise TypeError(
            "workers would run this task without the lock; put the lock below the task's decorator, "
            f"{_TRANSACTION_ADVICE}; to call it in this process, lock `task.run`"
        )


def _blueprint_views(blueprint: Any) -> Iterable[object]:
    """Flask keeps them only in the closures that will add the routes to an application."""
    # A registered blueprint takes no more routes, so a lock cannot be above one.
    if getattr(blueprint, "_got_registered_once", False):
        return
    for add in getattr(blueprint, "deferred_functions", ()):
        if inspect.isfunction(add) and add.__code__.co_qualname.startswith("Blueprint.add_url_rule."):
            cells = zip(add.__code__.co_freevars, add.__closure__ or (), strict=True)
            yield from (cell.cell_contents for name, cell in cells if name == "view_func")


def _endpoints(app: Any) -> Iterable[object]:
    """The functions that an application, router or blueprint of FastAPI, Starlette or Flask calls."""
    # Only the class is safe to inspect: a module's other values can be proxies, such as Flask's `request`.
    modules = {base.__module__ for base in type(app).__mro__}
    if not modules.isdisjoint(("starlette.applications", "starlette.routing")):
        return [getattr(route, "endpoint", None) for route in getattr(app, "routes", ())]
    if "flask.blueprints" in modules:
        return _blueprint_views(app)
    return list(getattr(app, "view_functions", {}).values()) if "flask.app" in modules else ()


def _callers_variables() -> list[object]:
    """The local variables of the code that applies the lock, such as an application factory."""
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("pyleasehold."):
        frame = frame.f_back
    return list(frame.f_locals.values())


def check_not_route(function: object) -> None:
    """A route's decorator returns its function unchanged, so only the application knows of it."""
    if inspect.isfunction(function) and ("starlette" in sys.modules or "flask" in sys.modules):
        values = list(function.__globals__.values()) + _callers_variables()
        if any(endpoint is function for value in values for endpoint in _endpoints(value)):
            raise TypeError(
                f"requests would run {function.__name__} without the lock; put the lock below the route's "
                f"decorator, {_TRANSACTION_ADVICE}"
            )


@functools.lru_cache(256)
def _kind(of: type) -> Literal["deferred", "awaitable", "lazy"] | None:
    if issubclass(of, Coroutine | Generator | AsyncGenerator):
        return "deferred"
    if all(hasattr(of, method) for method in ("add_done_callback", "cancel", "done")):
        return "lazy"
    # Clients and pools are awaitable only in order to connect.
    if issubclass(of, Awaitable) and not hasattr(of, "__aenter__"):
        return "awaitable"
    if of in (map, filter, itertools.starmap) or issubclass(of, contextlib._GeneratorContextManagerBase):
        return "lazy"
    return None


def _warn_of(result: type, held: Held) -> None:
    message = (
        f"the {result.__name__} that the function returned may go on without the lock; "
        "return its result, or use `with` inside if that is intended"
    )
    try:
        warnings.warn(message, RuntimeWarning, stacklevel=4)
    except RuntimeWarning:
        # Even under `-W error`, a mere doubt must not fail work that has run.
        log(WARNING, message, {"event": "unfinished result", "lock": held._hold.shown_name})


def finished(result: _T, held: Held, was_awaited: bool, is_term: bool = False) -> _T:
    """Returns the result. By its type, raises if it is work that has not begun, and warns if it may be unfinished.

    A future is only warned of: it may be shared, it cannot always be stopped, and the lock may be meant for its
    submission alone. The result of a term may also be a generator expression over finished work.
    """
    value: Any = result
    of: type = type(value)
    kind = _kind(of)
    if kind is None:
        return result
    if kind == "deferred" and not (is_term and getattr(value, "__name__", None) == "<genexpr>"):
        advice = _GENERATOR_ADVICE
        if isinstance(value, Coroutine):
            value.close()
            advice = "put the lock directly on an `async def` that awaits it, or use `with` inside"
        if held._hold.is_job:
            # The job has not run, so nothing is recorded.
            held._hold.release_in_background()
        raise TypeError(
            f"the function returned a {type(value).__name__}, which would run without the lock; {advice}"
        )
    # An `async def` could have awaited its result, which may be an ORM's row.
    if kind != "awaitable" or not was_awaited:
        _warn_of(of, held)
    return result
