"""Detects mutable objects that two state values share.

A transaction snapshots only the values that it uses. If one of them shared an object with another value, a mutation
of that object would survive the rollback there. So a commit gives such a value its own copy.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

_COLLECTIONS: Final = (list, dict, set, frozenset, tuple, deque, bytearray)
_RECORD_MARKERS: Final = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "__pydantic_validator__")
_SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})


def shares_objects(value: object, others: Iterable[object]) -> bool:
    """True if a mutable object is part of both `value` and one of `others`, at any depth."""
    theirs = _mutable_parts(others)
    return bool(theirs) and not theirs.isdisjoint(_mutable_parts([value]))


def _mutable_parts(values: Iterable[object]) -> set[int]:
    """The ids of the collections and records in `values`. Other objects, such as grain references, are leaves."""
    seen: dict[int, object] = {}
    level: Iterable[Any] = values
    while parts := {
        id(one): one for one in level if type(one) not in _SCALARS and id(one) not in seen and _has_parts(one.__class__)
    }:
        seen |= parts
        level = gc.get_referents(*parts.values())
    return {key for key, part in seen.items() if not isinstance(part, tuple | frozenset)}


@lru_cache(maxsize=1024)
def _has_parts(cls: type) -> bool:
    return issubclass(cls, _COLLECTIONS) or any(hasattr(cls, marker) for marker in _RECORD_MARKERS)
