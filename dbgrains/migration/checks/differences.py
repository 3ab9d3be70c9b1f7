"""Compares a stored value with the same value after it was loaded and encoded again. Both are plain data."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any, Literal, NamedTuple

from dbgrains.migration.schemas.schema import ANY, ITEM, Field, Type
from dbgrains.migration.schemas.types import choice_text
from dbgrains.serialization.models import DEFAULTS, METADATA


class Difference(NamedTuple):
    """A field is `filled` or `generated` if it is not stored, and `moved` if it is stored under another key."""

    what: Literal["changed", "removed", "filled", "generated", "moved"]
    path: str
    successors: tuple[str, ...] = ()
    """For a removed field: the keys of its object that are not stored, and have a similar type."""


def differences(current: Type, stored: object, loaded: object) -> set[Difference]:
    return set(_Comparison().compare(current, stored, loaded, ""))


class _Comparison:
    def __init__(self) -> None:
        self._types_by_path: dict[str, Type] = {}

    def compare(self, declared: Type, stored: Any, loaded: Any, path: str) -> Iterator[Difference]:
        if stored == loaded:
            return
        self._types_by_path[path] = declared
        one = _member_for(declared, loaded)
        if one.name == "recursive":
            path = one.ancestor
            one = _member_for(self._types_by_path.get(path, ANY), loaded)
        if one.is_positional and type(stored) is type(loaded) is list and len(stored) <= len(one.fields):
            keys = [field.keys[0] for field in one.fields]
            stored, loaded = dict(zip(keys, stored, strict=False)), dict(zip(keys, loaded, strict=False))
        if one.name == "object" and type(stored) is type(loaded) is dict:
            yield from self._of_object(one, _with_defaults(stored), _with_defaults(loaded), path)
        elif (pairs := _paired_items(one, stored, loaded)) is not None:
            for pair in pairs:
                yield from self.compare(one.parts[-1] if one.parts else ANY, *pair, path + ITEM)
        elif not _is_same_number(stored, loaded):
            yield Difference("changed", path)

    def _of_object(self, one: Type, stored: dict[Any, Any], loaded: dict[Any, Any], path: str) -> Iterator[Difference]:
        unread = {key: value for key, value in stored.items() if key not in loaded}
        filled = {}
        for field in one.fields:
            at, stored_key, key = f"{path}.{field.name}", _key_in(stored, field), _key_in(loaded, field)
            unread.pop(stored_key, None)
            if key is None:
                continue
            if stored_key is None:
                filled[key] = loaded[key]
                yield Difference("generated" if field.default and field.default.is_generated else "filled", at)
                continue
            if stored_key != key:
                yield Difference("moved", at)
            yield from self.compare(field.type, stored[stored_key], loaded[key], at)
        for key, value in unread.items():
            successors = tuple(
                new for new, default in filled.items() if default is None or type(default) is type(value)
            )
            is_carried_over = any(filled[new] == value for new in successors)  # as by a validator
            yield Difference("moved" if is_carried_over else "removed", f"{path}.{key}", successors)


def _key_in(plain: dict[Any, Any], field: Field) -> str | None:
    return next((key for key in field.keys if key in plain), None)


def _with_defaults(plain: dict[Any, Any]) -> dict[Any, Any]:
    return {key: value for key, value in (plain.get(DEFAULTS, {}) | plain).items() if key not in METADATA}


def _paired_items(one: Type, stored: Any, loaded: Any) -> Iterator[tuple[object, object]] | None:
    """None unless both are collections of the same size."""
    if type(stored) is not type(loaded) or type(stored) not in (list, dict) or len(stored) != len(loaded):
        return None
    if isinstance(stored, dict):
        return ((stored[key], loaded[key]) for key in stored) if stored.keys() == loaded.keys() else None
    if one.name == "set":
        shared = [key for key in stored[0] if key in loaded[0]] if type(stored[0]) is type(loaded[0]) is dict else []

        def order(item: object) -> str:
            return repr([item.get(key) for key in shared] if isinstance(item, dict) else item)

        stored, loaded = sorted(stored, key=order), sorted(loaded, key=order)
    return zip(stored, loaded, strict=True)


def _member_for(declared: Type, loaded: object) -> Type:
    """The member of a union that has written `loaded`."""

    def rank(one: Type) -> int:
        if one.name == "recursive":
            return 1
        if not isinstance(loaded, dict):
            return 2 * (one.is_positional or one.name in ("list", "set"))
        plain = _with_defaults(loaded)
        tags = (field for field in one.fields if field.type.name == "choice" and field.keys[0] in plain)
        has_tags = all(choice_text(plain[field.keys[0]]) in field.type.choices.values() for field in tags)
        has_keys = plain.keys() <= {key for field in one.fields for key in field.keys}
        return 3 * (has_tags and has_keys) + 1 if one.name == "object" else 2 * (one.name == "dict")

    return max(declared.parts, key=rank) if declared.name == "union" else declared


def _is_same_number(stored: object, loaded: object) -> bool:
    """True for two NaNs, and for a number that has become a Decimal, which is written as a string."""
    with suppress(ArithmeticError):
        return type(stored) in (int, float) and str(Decimal(str(stored))) == str(Decimal(str(loaded)))
    return False
