"""Runs a function under a lock whose name can depend on its arguments."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

# As modules, so that cloudpickle, which copies a wrapper's globals, refers to them by name.
from . import _held, _work
from ._errors import LeaseholdError
from ._scope import Scope
from ._template import Template


def _scopes(function: Callable[..., Any], scope: Scope, changes: dict[str, Any]) -> Callable[..., Scope]:
    """Returns a function from the `args` and `kwargs` of a call to its lock."""
    try:
        signature = inspect.signature(function)
    except ValueError:
        # Some built-in functions have none.
        signature = inspect.Signature()
    template = Template(scope._recipe, signature.parameters, "a parameter of the function")
    if not template.has_fields:
        changes = changes | template.fill({})
        fixed = scope._changed(changes) if changes else scope
        return lambda args, kwargs: fixed
    starred = [it.name for it in signature.parameters.values() if it.kind is it.VAR_POSITIONAL]

    def filled(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Scope:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return scope._changed(changes | template.fill(bound.arguments, starred))

    return filled


def decorate(
    function: Any, scope: Scope, changes: dict[str, Any], skipping: tuple[type[LeaseholdError], ...]
) -> Any:
    """Wraps `function` in the filled scope, with `changes` to its options. If entering raises `skipping`, it returns None."""
    if isinstance(function, staticmethod | classmethod):
        return type(function)(decorate(function.__func__, scope, changes, skipping))
    _work.check_not_task(function)
    _work.check_callable(function)
    _work.warn_if_route(function)
    scope_for = _scopes(function, scope, changes)

    @functools.wraps(function)
    def blocking(*args: Any, **kwargs: Any) -> Any:
        filled, held = scope_for(args, kwargs)._for_call(scope, skipping), None
        try:
            with filled as held:
                outer = _held.CURRENT.get(None)
                try:
                    _held.CURRENT.set(held)
                    return _work.finished(function(*args, **kwargs), held, False)
                finally:
                    _held.CURRENT.set(outer)
        except skipping as error:
            if held is not None:
                raise
            return filled._skipped(error)

    @functools.wraps(function)
    async def awaiting(*args: Any, **kwargs: Any) -> Any:
        filled, held = scope_for(args, kwargs)._for_call(scope, skipping), None
        try:
            async with filled as held:
                outer = _held.CURRENT.get(None)
                try:
                    _held.CURRENT.set(held)
                    return _work.finished(await function(*args, **kwargs), held, True)
                finally:
                    _held.CURRENT.set(outer)
        except skipping as error:
            if held is not None:
                raise
            return filled._skipped(error)

    return awaiting if _work.is_async(function) else blocking
