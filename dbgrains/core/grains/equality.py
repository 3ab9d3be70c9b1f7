"""A grain equals its references, unless the application has written an `__eq__` for its class.

Two activations of one grain stay unequal, so that a cache that is keyed by `self` never mixes them up.
"""

from collections.abc import Callable
from dataclasses import is_dataclass
from functools import partialmethod
from types import FunctionType

from dbgrains.core.grains.reference import GrainReference
from dbgrains.util.introspection import is_generated


def equals_references(cls: type[object]) -> bool:
    compare = next(vars(owner)["__eq__"] for owner in cls.__mro__ if "__eq__" in vars(owner))
    return compare is object.__eq__ or isinstance(compare, _FieldsOrIdentity) or _has_generated_eq(cls)


def extend_dataclass_eq(cls: type[object]) -> None:
    """Replace the `__eq__` that `@dataclass` has generated for `cls`, which would read the fields of a reference.

    That decorator runs after `__init_subclass__`, so this must wait until the class is hosted.
    """
    if _has_generated_eq(cls):
        cls.__eq__ = _FieldsOrIdentity(_compare, cls.__eq__)  # type: ignore[method-assign,assignment]


class _FieldsOrIdentity(partialmethod[bool]):
    """The `__eq__` of a dataclass grain."""


def _compare(grain: object, compare_fields: Callable[[object, object], bool], other: object) -> bool:
    if isinstance(other, GrainReference):
        return other.cluster_identity == getattr(grain, "cluster_identity", None)
    return compare_fields(grain, other)


def _has_generated_eq(cls: type[object]) -> bool:
    compare: object = cls.__eq__
    return is_dataclass(cls) and isinstance(compare, FunctionType) and is_generated(compare)
