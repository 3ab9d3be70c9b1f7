"""Snapshot: the content of a value and of all objects within it, to put it back into the same objects.

A copy would not do: code that has kept one of these objects would then change something that is never saved.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from operator import is_
from typing import Any, Final, NamedTuple

import msgspec

from dbgrains.actor.message_copy import FIXED

_MISSING: Final = object()


class Snapshot:
    """Follows collections, protobuf messages, and the fields of dataclasses, attrs classes, Structs and models."""

    def __init__(self, value: object) -> None:
        self.value: Any = value
        self._objects: dict[int, tuple[object, _Access, Sequence[Any]]] = {}
        rest = [value]
        while rest:
            one = rest.pop()
            cls: Any = type(one)
            if (access := _access_to(cls)) is not None and id(one) not in self._objects:
                parts = access.read(one)
                self._objects[id(one)] = one, access, parts
                if not FIXED.issuperset(map(type, parts)):
                    rest += [part for part in parts if type(part) not in FIXED]

    @property
    def has_changed(self) -> bool:
        return not all(_are_same(access.read(one), parts) for one, access, parts in self._objects.values())

    def restore(self) -> None:
        for one, access, parts in self._objects.values():
            if not _are_same(access.read(one), parts):
                access.write(one, parts)


def _are_same(now: Sequence[Any], before: Sequence[Any]) -> bool:
    """Compare the parts with `is`: their `==` may be slow, or raise."""
    return len(now) == len(before) and (now == before if type(now) is bytes else all(map(is_, now, before)))


class _Access(NamedTuple):
    """Functions that get and set the parts of an object."""

    read: Callable[[Any], Sequence[Any]]
    write: Callable[[Any, Any], object]


@lru_cache(maxsize=1024)
def _access_to(cls: Any) -> _Access | None:
    if issubclass(cls, dict):
        return _Access(lambda one: (*one, *one.values()), _write_dict)
    if issubclass(cls, list | deque | set | bytearray | tuple):
        return _Access(bytes if cls is bytearray else tuple, _write_items)
    if hasattr(cls, "SerializePartialToString"):
        return _Access(lambda one: one.SerializePartialToString(deterministic=True), cls.ParseFromString)
    if names := _field_names(cls):
        return _Access(lambda one: [getattr(one, name, _MISSING) for name in names], partial(_write_fields, names))
    return None


def _field_names(cls: Any) -> Sequence[str]:
    if hasattr(cls, "model_fields"):
        return [*cls.model_fields, "__pydantic_fields_set__", "__pydantic_extra__"]
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else getattr(cls, "__attrs_attrs__", ())
    return [field.name for field in fields] or [*getattr(cls, "__struct_fields__", ())]


def _write_dict(one: dict[Any, Any], parts: Sequence[Any]) -> None:
    count = len(parts) // 2
    one.clear()
    one.update(dict(zip(parts[:count], parts[count:], strict=True)))


def _write_items(one: Any, parts: Sequence[Any]) -> None:
    one.clear()
    (one.update if isinstance(one, set) else one.extend)(parts)


def _write_fields(names: Sequence[str], one: object, parts: Sequence[Any]) -> None:
    write: Any = setattr if isinstance(one, msgspec.Struct) else object.__setattr__  # no validator runs again
    for name, part in zip(names, parts, strict=True):
        if part is not _MISSING and getattr(one, name, _MISSING) is not part:
            write(one, name, part)
