"""Detects mutable objects that a state value shares with the application. `draft.unshare` separates state values."""

from __future__ import annotations

import sys
from collections.abc import Hashable, Iterable, Mapping
from typing import Protocol

from google.protobuf.message import Message

from dbgrains.core.grains.protobuf import is_repeated
from dbgrains.state.commit.object_graph import ObjectGraph, frozen_fields, has_parts, referents_of
from dbgrains.state.commit.value_in_memory import is_mutable


def shares_objects(value: object, others: Iterable[object]) -> bool:
    """True if a mutable object is part of both `value` and one of `others`, at any depth."""
    return shares_parts(value, ObjectGraph(others).mutable)


def shares_parts(value: object, parts: Mapping[int, object]) -> bool:
    """True if `value` contains a mutable one of `parts`, which are by id."""
    return bool(parts) and not parts.keys().isdisjoint(ObjectGraph([value]).mutable.keys())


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
        for child in referents_of(part):
            cls: type = type(child)
            if id(child) in counts:
                counts[id(child)] += 1
            elif (has_parts(cls) or not isinstance(child, Hashable)) and not is_frozen(child):
                parts.append(child)
                counts[id(child)] = 1
    return parts, list(counts.values())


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
