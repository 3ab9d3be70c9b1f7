"""Private fields of attrs classes: msgspec reads those that begin with an underscore, but does not write them.

Private fields that are no arguments of the class (`init=False`) do not belong to the value: they are caches, locks and
the like.
"""

from __future__ import annotations

import copy
import dataclasses
import enum
from collections import OrderedDict, deque
from collections.abc import Callable, Collection
from typing import Any

import msgspec

from dbgrains.actor.message_copy import FIXED
from dbgrains.remote.type_parts import classes_in


def has_private_fields(annotation: Any) -> bool:
    """True if values of `annotation` may hold objects with private fields.

    Not those of a class with a stand-in: older releases refuse them there. `read_back` warns of their loss.
    """
    classes = set(classes_in(annotation))
    classes -= {getattr(cls, "stands_for", None) for cls in classes}
    return any(name.startswith("_") for cls in classes for name in _attrs_fields(cls))


def field_names(value: Any) -> Collection[str]:
    """The names of the fields of a Struct, a dataclass or an attrs object; empty for other values."""
    if isinstance(value, msgspec.Struct):
        return value.__struct_fields__
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    return _attrs_fields(type(value))


def with_private_fields(value: Any) -> Any:
    """`value` in a form of which msgspec writes all fields: attrs objects are dicts, and what holds them is copied."""
    if isinstance(value, dict):
        return {key: with_private_fields(item) for key, item in value.items()}
    if isinstance(value, deque):
        return deque(map(with_private_fields, value), value.maxlen)
    if isinstance(value, list | tuple | set | frozenset):
        return [with_private_fields(item) for item in value]
    parts = {name: getattr(value, name) for name in field_names(value)}
    if not parts:
        return value
    changed = {name: with_private_fields(part) for name, part in parts.items()}
    if hasattr(type(value), "__attrs_attrs__"):
        return changed
    made = copy.copy(value)
    for name, part in changed.items():
        if part is not parts[name]:
            set_field(made, name, part)
    return made


def with_dicts_in_order(value: Any) -> Any:
    """`value` with plain dicts for its OrderedDicts, whose order msgspec would not keep."""
    return with_replaced(OrderedDict, lambda one: {key: with_dicts_in_order(item) for key, item in one.items()}, value)


def with_replaced(cls: type, replace: Callable[[Any], Any], value: Any, *, in_models: bool = False) -> Any:
    """`value` with what `replace` returns for its parts of the class `cls`. What holds them is copied."""

    def replaced(part: Any) -> Any:
        if part.__class__ in FIXED or isinstance(part, enum.Enum):
            return part
        if isinstance(part, cls):
            return replace(part)
        if isinstance(part, dict):
            return {replaced(key): replaced(item) for key, item in part.items()}
        if isinstance(part, deque):
            return deque(map(replaced, part), part.maxlen)
        if isinstance(part, list | tuple):
            items = list(map(replaced, part))
            return getattr(part, "_make", tuple)(items) if isinstance(part, tuple) else items
        if part.__class__ in (set, frozenset):
            return part.__class__(map(replaced, part))
        made = part
        for name in (in_models and getattr(type(part), "model_fields", None)) or field_names(part):
            if (new := replaced(field := getattr(part, name, None))) is not field:
                made = copy.copy(part) if made is part else made
                set_field(made, name, new)
        return made

    return replaced(value)


def _attrs_fields(cls: Any) -> list[str]:
    fields = getattr(cls, "__attrs_attrs__", ())
    return [field.name for field in fields if field.init or not field.name.startswith("_")]


def set_field(made: Any, name: str, value: Any) -> None:
    """Set a field, also of a frozen object."""
    if isinstance(made, msgspec.Struct):
        msgspec.structs.force_setattr(made, name, value)
    else:
        object.__setattr__(made, name, value)
