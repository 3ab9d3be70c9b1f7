"""ObjectGraph: the collections and records that a state value consists of. Other objects are leaves."""

from __future__ import annotations

import ctypes
import gc
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import is_dataclass
from enum import Enum
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple, cast

import msgspec
from google.protobuf.message import Message

from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.protobuf import submessages
from dbgrains.serialization.pydantic_api import config_of, is_model

_COLLECTIONS: Final = (list, dict, set, frozenset, tuple, deque, bytearray)
_RECORD_MARKERS: Final = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "__pydantic_validator__")


class Links(NamedTuple):
    """Objects of one class, and the objects that they referred to when they were examined."""

    cls: type
    parents: Sequence[object]
    children: tuple[object, ...]

    @property
    def are_intact(self) -> bool:
        """False if a child has been replaced, even by an equal object."""
        return _addresses(_children_of(self.cls, self.parents)) == _addresses(self.children)


class ObjectGraph:
    """This is built at a commit, so it handles all sibling objects of one class at a time."""

    def __init__(self, values: Iterable[object]) -> None:
        self.mutable: dict[int, object] = {}
        """The mutable collections and records, by id."""
        self.links: list[Links] = []
        """The references between collections and records that an assignment could replace."""
        todo = [Links(tuple, (), tuple(values))]
        for links in todo:  # grows during the loop
            classes: set[type] = set(map(type, links.children))
            part_classes = [cls for cls in classes if has_parts(cls)]
            # A Protobuf message copies what is assigned to it.
            if part_classes and not (_is_frozen_class(links.cls) or issubclass(links.cls, Message)):
                self.links.append(links)
            for cls in part_classes:
                found: Sequence[object] = links.children
                if len(classes) > 1:
                    found = [one for one in found if type(one) is cls]
                if not _is_frozen_class(cls):  # every cycle passes through a mutable object
                    parts = dict(zip(map(id, found), found, strict=True))
                    for key in parts.keys() & self.mutable.keys():
                        del parts[key]
                    self.mutable |= parts
                    found = list(map(vars, parts.values()) if _has_fixed_dict(cls) else parts.values())
                todo.append(Links(cls, found, _children_of(cls, found)))


def parts_near(values: Iterable[object], references_max: int) -> dict[int, object]:
    """The collections and records in `values` by id, the nearest first, until `references_max` have been followed.

    A collection that would exceed the limit is included without its items, so it does not hide its smaller neighbors.
    """
    parts: dict[int, object] = {}
    found = list(islice(values, references_max))
    for one in found:  # grows during the loop
        cls: type = type(one)
        if has_parts(cls) and id(one) not in parts:
            parts[id(one)] = one
            if len(found) + (len(one) if isinstance(one, _COLLECTIONS) else 1) <= references_max:
                found += gc.get_referents(one)
    return parts


def referents_of(part: object) -> Iterable[object]:
    """The objects whose reference counts include a reference from this collection or record."""
    if isinstance(part, msgspec.Struct):  # it may be hidden from the garbage collector
        return msgspec.structs.astuple(part)
    cls: type = type(part)
    return gc.get_referents(part) if has_parts(cls) else ()


def _children_of(cls: type, parents: Sequence[object]) -> tuple[object, ...]:
    if (names := _fields_to_read(cls)) is not None:
        return tuple([getattr(one, name, None) for name in names for one in parents])
    if issubclass(cls, Message):
        return tuple(inner for one in parents for inner in submessages(cast("Message", one)))
    return tuple(gc.get_referents(*parents))


@lru_cache(maxsize=1024)
def _fields_to_read(cls: type) -> Sequence[str] | None:
    """None if the garbage collector finds the right children.

    It cannot see into a Struct with `gc=False`, and it finds the `__dict__` of a frozen record, which seems mutable.
    """
    is_hidden = not getattr(getattr(cls, "__struct_config__", None), "gc", True)
    return field_names(cls) if is_hidden else frozen_fields(cls)


@lru_cache(maxsize=1024)
def _has_fixed_dict(cls: type) -> bool:
    """True if an object's `__dict__` can stand for it, which saves a level. pydantic replaces that dict."""
    if _is_frozen_class(cls) or issubclass(cls, _COLLECTIONS) or hasattr(cls, "__pydantic_validator__"):
        return False
    has_slots = any(vars(base).get("__slots__") for base in cls.__mro__)
    return cls.__dictoffset__ != 0 and not has_slots and is_dataclass(cls)


def _addresses(objects: tuple[object, ...]) -> bytes:
    """The tuple's array of pointers. Comparing its items with `is` would take longer than encoding the value."""
    return ctypes.string_at(id(objects) + tuple.__basicsize__, len(objects) * tuple.__itemsize__)


@lru_cache(maxsize=1024)
def _is_frozen_class(cls: type) -> bool:
    return frozen_fields(cls) is not None or issubclass(cls, tuple | frozenset)


@lru_cache(maxsize=1024)
def frozen_fields(cls: type) -> tuple[str, ...] | None:
    """The field names of a frozen dataclass, struct or pydantic model. None for any other class."""
    names = tuple(field_names(cls) or ())
    if is_model(cls):
        return (*names, "model_extra") if config_of(cls).get("frozen") else None
    config = getattr(cls, "__struct_config__", None) or getattr(cls, "__dataclass_params__", None)
    return names if config is not None and config.frozen else None


@lru_cache(maxsize=1024)
def has_parts(cls: type) -> bool:
    """True for a collection or a record."""
    if issubclass(cls, Enum | type):  # constants, although a member may be a tuple, and a class lists its fields
        return False
    return issubclass(cls, (*_COLLECTIONS, Message)) or any(hasattr(cls, marker) for marker in _RECORD_MARKERS)
