"""Runs a function under a lock whose name can depend on its arguments."""

import functools
import inspect
from annotationlib import Format
from collections.abc import Callable
from types import CodeType, FunctionType, MethodType
from typing import Any

# As modules, so that cloudpickle, which copies a wrapper's globals, refers to them by name.
from . import _held, _work
from ._errors import LeaseholdError
from ._scope import Scope
from ._template import Template


def _unannotated(function: Any) -> Any:
    """Returns a callable with the same parameters, and without its deferred annotations.

    `inspect.signature` runs those in every `annotation_format`. They may name what is not defined yet, or start a
    lazy import.
    """
    function = inspect.unwrap(function, stop=lambda it: hasattr(it, "__signature__") or inspect.ismethod(it))
    if isinstance(function, MethodType):
        return MethodType(_unannotated(function.__func__), function.__self__)
    if getattr(function, "__signature__", None) is not None:
        return function
    if isinstance(function, functools.partial):
        return functools.partial(_unannotated(function.func), *function.args, **function.keywords)
    # Like `inspect`, go by the attributes and not the type, because a decorator object can forward them.
    if isinstance(getattr(function, "__code__", None), CodeType):
        if not getattr(function, "__annotate__", None):
            return function
        copy = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
        copy.__kwdefaults__ = function.__kwdefaults__
        return copy
    if getattr(function, "__text_signature__", None):
        return function
    if inspect.isfunction(inspect.getattr_static(type(function), "__call__", None)):
        return MethodType(_unannotated(type(function).__call__), function)
    return function


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    # The format is for unusual callables that keep their annotations, such as a `partialmethod`.
    return inspect.signature(_unannotated(function), annotation_format=Format.FORWARDREF)


def _scopes(function: Callable[..., Any], scope: Scope, changes: dict[str, Any]) -> Callable[..., Scope]:
    """Returns a function from the `args` and `kwargs` of a call to its lock."""
    try:
        signature = _signature(function)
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
    _work.check_not_route(function)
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
