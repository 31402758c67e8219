"""Fills values into a lock's name and its other texts."""

import re
import string
from collections import deque
from collections.abc import Collection, Mapping, MappingView, Sequence
from enum import Enum
from typing import Any

from ._errors import InvalidArgument
from ._recipe import Recipe

# These decide who excludes whom, so every process must arrive at the same text.
_IDENTIFYING = ("name", "names", "slot")
# These can have braces for other reasons, such as JSON. They are templates only if all their fields are known.
_DESCRIBING = ("label", "owner")


class _Formatter(string.Formatter):
    def get_field(self, field_name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        value, key = super().get_field(field_name, args, kwargs)
        has_address = not isinstance(value, str | int) and re.search(r" at 0x[0-9a-fA-F]+>", str(value))
        if has_address or isinstance(value, set | frozenset | dict):
            raise TypeError(
                f"{{{field_name}}} is a {type(value).__name__}, whose {'address' if has_address else 'order'} "
                "differs between processes; use a part of it, such as {user.id} or {options[kind]}"
            )
        return value, key


_FORMATTER = _Formatter()


def _check_enums(text: str, values: Mapping[str, Any]) -> None:
    """Refuses a member that names another lock than its equal value. Correcting it would rename the lock silently."""
    for _, field, _, conversion in _FORMATTER.parse(text):
        if not field or conversion:
            continue
        member, _ = _FORMATTER.get_field(field, (), values)
        if not isinstance(member, Enum) or not isinstance(member, str | int | float):
            continue
        own, plain = format(member), format(member.value)
        if own != plain:
            keep = f"write {{{field}!s}}" if str(member) == own else "pass format(member)"
            raise TypeError(
                f"{{{field}}} would be {own!r} for this member of {type(member).__qualname__}, but {plain!r} for "
                f"its equal value, so such calls would not exclude each other; to keep {own!r}, {keep}; to lock "
                f"{plain!r}, pass the member's .value or use enum.StrEnum or IntEnum, in all processes at once"
            )


def _has_fields(template: str, known: Collection[str], source: str) -> bool:
    """Raises unless each field of the template is known."""
    try:
        fields = [field for _, field, _, _ in _FORMATTER.parse(template) if field is not None]
    except ValueError as error:
        raise InvalidArgument(f"invalid template {template!r}: {error}; write {{{{ for a brace") from None
    for field in fields:
        if re.split(r"[.\[]", field)[0] not in known:
            raise InvalidArgument(
                f"{{{field}}} in {template!r} is not {source}, which has {', '.join(known) or 'none'}; "
                "write {{ and }} for braces"
            )
    return bool(fields)


def _filled(text: object, values: Mapping[str, Any]) -> object:
    if isinstance(text, str):
        # The built-in formatter is several times as fast, and these values need no check.
        if "." not in text and "[" not in text and {str, int}.issuperset(map(type, values.values())):
            return text.format_map(values)
        _check_enums(text, values)
        return _FORMATTER.vformat(text, (), values)
    if isinstance(text, tuple):
        return [_filled(it, values) for it in text]
    return text


def _check_each_names_one(names: Any, values: Mapping[str, Any], starred: Collection[str]) -> None:
    """Raises if a name of `all` is given several values. A tuple can be one compound key, unless it is `*args`."""
    templates = [it for it in names if isinstance(it, str)]
    for field in (field for it in templates for _, field, _, _ in _FORMATTER.parse(it) if field):
        value, _ = _FORMATTER.get_field(field, (), values)
        if field in starred or isinstance(value, list | deque | range | MappingView):
            raise TypeError(
                f"{{{field}}} is a {type(value).__name__}, but a template names one lock; "
                "make the names inside the function, and use `with locks.all(names):`"
            )


class Template:
    """The texts of a recipe that filling changes. If they identify the lock, it can no longer be used unfilled."""

    def __init__(self, recipe: Recipe, known: Collection[str], source: str) -> None:
        """`known` are the names that will have values, and `source` describes one in an error."""
        self.has_fields = False
        self._identifying: dict[str, object] = {}
        self._describing: dict[str, str] = {}
        if recipe.braces == "text":
            return
        for key in _IDENTIFYING:
            given = recipe.arguments.get(key)
            for text in given if isinstance(given, tuple) else [given]:
                if isinstance(text, str) and ("{" in text or "}" in text):
                    self.has_fields |= _has_fields(text, known, source)
                    self._identifying[key] = given
        for key in _DESCRIBING:
            try:
                if (text := recipe.arguments.get(key)) and _has_fields(text, known, source):
                    self.has_fields, self._describing[key] = True, text
            except InvalidArgument:
                continue
        if self._identifying:
            recipe.braces = "fields"

    def fill(self, values: Mapping[str, Any], starred: Collection[str] = ()) -> dict[str, Any]:
        """The arguments that change. `starred` has the name of a function's `*args`."""
        if "names" in self._identifying:
            _check_each_names_one(self._identifying["names"], values, starred)
        changes = {key: _filled(text, values) for key, text in self._identifying.items()}
        for key, text in self._describing.items():
            # A mere description must not fail the call.
            try:
                changes[key] = text.format_map(values) or None
            except AttributeError, LookupError, TypeError, ValueError:
                changes[key] = text if key == "label" else None
        return changes


def format_recipe(recipe: Recipe, side: str | None, values: Mapping[str, Any]) -> Any:
    return recipe.make(side, Template(recipe, values, "an argument of format()").fill(values), "text")
