"""Annotations taken apart: which of their classes can be encoded, and which of those need more than msgspec.

Start with `unsupported`, which says why an annotation is refused.
"""

from __future__ import annotations

import types
import typing
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from pathlib import PurePath
from typing import Any, Final

import msgspec

from dbgrains.grains.context import GrainBase
from dbgrains.remote.type_parts import parts_of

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


def is_json_value(annotation: Any) -> bool:
    return getattr(annotation, "__name__", "") == "JsonValue" and annotation.__module__ == "pydantic.types"


def named_by(annotation: Any) -> Any:
    """The type that a NewType or a type alias names, with the arguments of the alias.

    None for other types, and for an alias that can't be written out: it names itself or something that is not defined,
    or it takes any number of arguments.
    """
    if isinstance(annotation, typing.NewType):
        return annotation.__supertype__
    alias = typing.get_origin(annotation) or annotation
    if not _is_alias(alias) or _is_endless(alias):
        return None
    if not all(isinstance(one, typing.TypeVar) for one in alias.__type_params__):
        return None
    given = dict(zip(alias.__type_params__, typing.get_args(annotation), strict=False))
    return _filled(alias.__value__, given) if given else alias.__value__


def _filled(annotation: Any, given: dict[Any, Any]) -> Any:
    """`annotation` with the `given` types for its type variables, also in `Page[T]` of a model, unlike `typing`."""
    if isinstance(annotation, typing.TypeVar):
        return given.get(annotation, annotation)
    if variables := getattr(annotation, "__pydantic_generic_metadata__", {}).get("parameters"):
        return annotation[tuple(given.get(one, one) for one in variables)]
    return with_parts(annotation, lambda part: _filled(part, given))


def with_parts(annotation: Any, change: Callable[[Any], Any]) -> Any:
    """`annotation` with other types as its arguments: those that `change` returns for them."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is None or origin is typing.Literal or origin is Callable:
        return annotation
    if origin is typing.Annotated:
        inner = change(arguments[0])
        return annotation if inner is arguments[0] else typing.Annotated[(inner, *arguments[1:])]
    made = tuple(map(change, arguments))
    if all(new is old for new, old in zip(made, arguments, strict=True)):
        return annotation
    if origin in (typing.Union, types.UnionType):
        return typing.Union[made]  # noqa: UP007
    return origin[made[0]] if len(made) == 1 else origin[made]


def _is_alias(annotation: Any) -> bool:
    return type(annotation).__name__ == "TypeAliasType"  # of `typing` or of `typing_extensions`


def _is_endless(annotation: Any, within: tuple[Any, ...] = ()) -> bool:
    alias = typing.get_origin(annotation) or annotation
    try:
        if _is_alias(alias) and (alias in within or _is_endless(alias.__value__, (*within, alias))):
            return True
    except NameError:
        return True
    return any(_is_endless(argument, within) for argument in typing.get_args(annotation))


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


def arguments_of(annotation: Any) -> tuple[Any, ...]:
    """The type arguments of a collection, or of the one that its class inherits, as in `class Tags(list[str])`."""
    arguments = typing.get_args(annotation)
    if arguments:
        return arguments
    for cls in getattr(annotation, "__mro__", ()):
        for base in vars(cls).get("__orig_bases__", ()):
            arguments = typing.get_args(base)
            if arguments and not any(isinstance(argument, typing.TypeVar) for argument in arguments):
                return arguments
    return ()
