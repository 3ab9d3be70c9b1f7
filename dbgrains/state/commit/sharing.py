"""Detects mutable objects that a state value shares with another one, or with the application.

A transaction snapshots only the values that it uses. If one of them shared an object with another value, a mutation
of that object would survive the rollback there. So a commit gives such a value its own copy.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Hashable, Iterable, Mapping
from functools import lru_cache
from itertools import islice
from typing import Final, Protocol

import msgspec
from google.protobuf.message import Message

from dbgrains.core.grains.protobuf import is_repeated
from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.protobuf import submessages
from dbgrains.serialization.pydantic_api import config_of, is_model
from dbgrains.state.commit.value_in_memory import is_mutable

_COLLECTIONS: Final = (list, dict, set, frozenset, tuple, deque, bytearray)
_RECORD_MARKERS: Final = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "__pydantic_validator__")


def shares_objects(value: object, others: Iterable[object]) -> bool:
    """True if a mutable object is part of both `value` and one of `others`, at any depth."""
    return shares_parts(value, _parts(list(others)))


def shares_parts(value: object, parts: Mapping[int, object]) -> bool:
    """True if `value` contains a mutable one of `parts`, which are by id."""
    shared = parts.keys() & _parts([value]).keys() if parts else ()
    return any(not isinstance(parts[key], tuple | frozenset) for key in shared)


def parts_near(values: Iterable[object], references_max: int) -> dict[int, object]:
    """The collections and records in `values` by id, the nearest first, until `references_max` have been followed.

    A collection that would exceed the limit is included without its items, so it does not hide its smaller neighbors.
    """
    parts: dict[int, object] = {}
    found = list(islice(values, references_max))
    for one in found:  # grows during the loop
        cls: type = type(one)
        if _has_parts(cls) and id(one) not in parts:
            parts[id(one)] = one
            if len(found) + (len(one) if isinstance(one, _COLLECTIONS) else 1) <= references_max:
                found += gc.get_referents(one)
    return parts


def _parts(level: list[object]) -> dict[int, object]:
    """The collections and records in these values, by id. Other objects, such as grain references, are leaves.

    This runs at a commit, also for values that were only read. So it handles a whole level of nesting at a time, and
    examines each class once.
    """
    seen: dict[int, object] = {}
    while classes := set(filter(_has_parts, set(map(type, level)))):
        found = [one for one in level if type(one) in classes]
        parts = dict(zip(map(id, found), found, strict=True))
        for key in parts.keys() & seen.keys():
            del parts[key]
        seen |= parts
        level = gc.get_referents(*parts.values())
        for cls in classes:
            if issubclass(cls, Message):
                level += [inner for one in parts.values() if type(one) is cls for inner in submessages(one)]
    return seen


class Holder(Protocol):
    @property
    def value(self) -> object: ...


def is_referenced_elsewhere(holder: Holder) -> bool:
    """True if anything but `holder` refers to its value, or to a part through which the value could be mutated.

    Lists and dicts support no weak references. So this does what the garbage collector does: it subtracts the
    references within the value from each part's reference count.
    """
    parts, inner_counts = _count_inner_references(holder.value)
    if any(map(_has_hidden_parts, parts)):
        return True
    parts.append([])  # shows how many references this function itself adds, which depends on the Python version
    *counts, own = map(sys.getrefcount, parts)
    return any(count - own > inner for count, inner in zip(counts, inner_counts, strict=True))


def _has_hidden_parts(part: object) -> bool:
    """True for a Protobuf message with mutable fields. No reference count shows whether the application holds one."""
    return isinstance(part, Message) and any(one.message_type or is_repeated(one) for one in part.DESCRIPTOR.fields)


def _count_inner_references(value: object) -> tuple[list[object], list[int]]:
    """The mutable parts of `value`, and the number of references to each from the others or from its holder."""
    parts, counts = [value], {id(value): 1}
    for part in parts:  # grows during the loop
        for child in _children_of(part):
            cls: type = type(child)
            if id(child) in counts:
                counts[id(child)] += 1
            elif (_has_parts(cls) or not isinstance(child, Hashable)) and not is_frozen(child):
                parts.append(child)
                counts[id(child)] = 1
    return parts, list(counts.values())


def _children_of(part: object) -> Iterable[object]:
    if isinstance(part, msgspec.Struct):  # it may be hidden from the garbage collector
        return msgspec.structs.astuple(part)
    cls: type = type(part)
    return gc.get_referents(part) if _has_parts(cls) else ()


def is_frozen(value: object) -> bool:
    """True for a tuple or a frozen record that contains nothing mutable, such as a default that many values share."""
    cls: type = type(value)
    if isinstance(value, tuple | frozenset):
        fields: Iterable[object] = value
    elif (names := frozen_fields(cls)) is not None:
        fields = [getattr(value, name, None) for name in names]
    else:
        return False
    return all(not is_mutable(field) or is_frozen(field) for field in fields)


@lru_cache(maxsize=1024)
def frozen_fields(cls: type) -> tuple[str, ...] | None:
    """The field names of a frozen dataclass, struct or pydantic model. None for any other class."""
    names = tuple(field_names(cls) or ())
    if is_model(cls):
        return (*names, "model_extra") if config_of(cls).get("frozen") else None
    config = getattr(cls, "__struct_config__", None) or getattr(cls, "__dataclass_params__", None)
    return names if config is not None and config.frozen else None


@lru_cache(maxsize=1024)
def _has_parts(cls: type) -> bool:
    return issubclass(cls, (*_COLLECTIONS, Message)) or any(hasattr(cls, marker) for marker in _RECORD_MARKERS)
