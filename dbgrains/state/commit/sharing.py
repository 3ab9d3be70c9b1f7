"""Detects mutable objects that two state values share.

A transaction snapshots only the values that it uses. If one of them shared an object with another value, a mutation
of that object would survive the rollback there. So a commit gives such a value its own copy.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

_COLLECTIONS: Final = (list, dict, set, frozenset, tuple, deque, bytearray)
_RECORD_MARKERS: Final = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "__pydantic_validator__")


def shares_objects(value: object, others: Iterable[object]) -> bool:
    """True if a mutable object is part of both `value` and one of `others`, at any depth."""
    theirs = _parts(list(others))
    shared = theirs.keys() & _parts([value]).keys() if theirs else ()
    return any(not isinstance(theirs[key], tuple | frozenset) for key in shared)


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
    return seen


@lru_cache(maxsize=1024)
def _has_parts(cls: type) -> bool:
    return issubclass(cls, _COLLECTIONS) or any(hasattr(cls, marker) for marker in _RECORD_MARKERS)
