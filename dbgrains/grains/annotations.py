"""Annotations taken apart: which of their classes can be encoded, and which of those need more than msgspec.

Start with `unsupported`, which says why an annotation is refused.
"""

from __future__ import annotations

import typing
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from pathlib import PurePath
from typing import Any, Final

import msgspec

from dbgrains.grains.context import GrainBase
from dbgrains.remote.type_parts import is_json_value, parts_of

TEXTS: Final = (
    PurePath, Fraction, IPv4Address, IPv6Address, IPv4Network, IPv6Network, IPv4Interface, IPv6Interface,
)  # fmt: skip
"""Classes that msgspec doesn't know; their values are sent as text, and made of it again."""

SCALARS: Final = (str, int, float, bytes, Decimal)
"""Classes of which subclasses are sent as the plain value: `class Sku(str)`."""

COLLECTIONS: Final = (deque, OrderedDict, Counter, list, dict, set, frozenset)
"""Classes that are sent as an array or a map, and subclasses of them."""

QUALIFIERS: Final = (typing.Required, typing.NotRequired, typing.Final, typing.ClassVar)


def is_model(cls: Any) -> bool:
    """True if `cls` is a pydantic model, which checks itself."""
    return hasattr(cls, "model_validate") and hasattr(cls, "model_dump")


def is_grain_class(cls: Any) -> bool:
    """True if `cls` is a class of grains with methods. As an annotation it means a reference to such a grain."""
    return (
        isinstance(cls, type)
        and issubclass(cls, GrainBase)
        and hasattr(cls, "contract")
        and GrainBase not in cls.__bases__
    )


def knows_pydantic(cls: Any) -> bool:
    """True if pydantic can read and write values of `cls`, because the class tells it how."""
    return hasattr(cls, "__get_pydantic_core_schema__")


def is_only_annotation(cls: Any) -> bool:
    """True if `cls` tells pydantic how to check values of another class, as `EmailStr` does; it has no instances."""
    return (
        isinstance(cls, type)
        and knows_pydantic(cls)
        and not issubclass(cls, GrainBase)
        and (cls.__init__, cls.__new__) == (object.__init__, object.__new__)
        and not isinstance(cls, StandIn)
    )


class StandIn(type):
    """The class of classes that stand in annotations for a type that msgspec doesn't take: see `stand_ins`."""

    stands_for: Any = None
    """The class in whose place it is; None when pydantic reads the values."""
    reader: Any = None
    """Makes the values of what msgspec has read."""

    def __instancecheck__(cls, value: object) -> bool:
        return True  # it was checked when it was read

    @property
    def __dbgrains_parts__(cls) -> tuple[Any, ...]:
        """The types within the values, for `type_parts`."""
        return () if cls.reader is None else tuple(cls.reader.parts)


def meaning(annotation: Any) -> Any:
    """The type that a NewType, a type alias, a stand-in, or a qualifier such as `NotRequired` stands for."""
    if isinstance(annotation, StandIn):
        return annotation.stands_for or annotation
    if is_json_value(annotation):
        return Any
    named = getattr(annotation, "__supertype__", None) or getattr(annotation, "__value__", None)
    if named is not None and not isinstance(annotation, type):
        return meaning(named)
    if typing.get_origin(annotation) in QUALIFIERS:
        return meaning(typing.get_args(annotation)[0])
    return annotation


def unsupported(annotation: Any) -> str:
    """The part of `annotation` that cannot be encoded; empty when all can."""
    try:
        for cls in custom_classes(annotation):
            if not _is_supported(cls):
                return name_of(cls)
    except (TypeError, NameError, RecursionError) as error:
        return f"{name_of(annotation)} ({error})"
    return ""


@lru_cache(maxsize=4096)
def can_be_encoded(annotation: Any) -> bool:
    return not unsupported(annotation)


def refers_to_grains(annotation: Any, within: tuple[Any, ...] = ()) -> bool:
    """True if values of `annotation` may hold references to grains. `within` are the models around it."""
    try:
        classes = list(custom_classes(annotation))
    except (TypeError, NameError, RecursionError):  # a type that only pydantic knows
        return any(refers_to_grains(argument, within) for argument in typing.get_args(annotation))
    return any(
        is_grain_class(cls)
        or (
            is_model(cls)
            and cls not in within
            and (
                not cls.__pydantic_complete__  # a field names a class that is defined later, perhaps a grain's
                or any(refers_to_grains(field.annotation, (*within, cls)) for field in cls.model_fields.values())
            )
        )
        for cls in classes
    )


def custom_classes(annotation: Any) -> Iterator[Any]:
    """The classes in `annotation` that msgspec leaves to us. TypeError when it refuses the annotation."""
    return (part.cls for part in parts_of(annotation) if isinstance(part, msgspec.inspect.CustomType))


def name_of(annotation: Any) -> str:
    """The name of a class, or the text of another annotation, for errors."""
    return annotation.__qualname__ if isinstance(annotation, type) else str(annotation)


def _is_supported(cls: Any) -> bool:
    return (
        isinstance(cls, StandIn)
        or (is_model(cls) and cls.__base__ is not object)  # not BaseModel itself
        or is_grain_class(cls)
        or (knows_pydantic(cls) and not (is_model(cls) or is_only_annotation(cls) or issubclass(cls, GrainBase)))
        or (
            isinstance(cls, type)
            and issubclass(cls, (*TEXTS, *SCALARS, *COLLECTIONS))
            and not issubclass(cls, defaultdict)
        )
    )
