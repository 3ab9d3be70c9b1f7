"""Replaces some parts of a state value by copies. All others keep their identity, because a method may hold them."""

from collections import deque
from collections.abc import Callable, Iterator, Set
from functools import partial
from typing import cast

import msgspec

from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.pydantic_api import is_model
from dbgrains.state.tracking.object_graph import find_reachable, frozen_fields, has_parts

type _Child = tuple[object, object, Callable[[object], None]]
"""A child, its counterpart in the copy, and the function that assigns another child in its place."""


def replace_parts[T](value: T, ids: Set[int], copy: T) -> T:
    """Mutate `value`, so that the objects with these `ids` give way to their counterparts in `copy`, an equal value.

    Returns `value`, or `copy` if `value` itself must go: it has one of the ids, or contains one and is immutable.
    """
    seen: set[int] = set()  # a validator may link a child to its parent

    def replaced(part: object, counterpart: object) -> object:
        cls: type = type(part)
        if not has_parts(cls) or id(part) in seen:
            return part
        if id(part) in ids:
            return counterpart
        if (children := _children(part, counterpart)) is None:
            return part if find_reachable([part], ids, or_protobuf=True) == set() else counterpart
        seen.add(id(part))
        for child, copied, assign in children:
            if (new := replaced(child, copied)) is not child:
                assign(new)
        return part

    return cast("T", replaced(value, copy))


def _children(part: object, copy: object) -> Iterator[_Child] | None:
    """None if `part` has no assignable children, or if loading has changed its shape."""
    cls: type = type(part)
    if isinstance(part, dict) and isinstance(copy, dict) and part.keys() == copy.keys():
        return ((part[key], copy[key], partial(part.__setitem__, key)) for key in copy)
    if isinstance(part, list | deque) and isinstance(copy, list | deque) and len(part) == len(copy):
        pairs = enumerate(zip(list(part), copy, strict=True))
        return ((child, copied, partial(part.__setitem__, index)) for index, (child, copied) in pairs)
    is_frozen = frozen_fields(cls) is not None or isinstance(part, tuple)
    if is_frozen or type(copy) is not type(part) or (names := field_names(cls)) is None:
        return None
    if is_model(cls):
        names = [*names, "__pydantic_extra__"]
    # A record's own `__setattr__` may validate or record the assignment.
    assign = partial(msgspec.structs.force_setattr, part) if isinstance(part, msgspec.Struct) else None
    assign = assign or partial(object.__setattr__, part)
    return ((getattr(part, name, None), getattr(copy, name, None), partial(assign, name)) for name in names)
