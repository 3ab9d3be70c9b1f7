"""Descriptions of annotations, in which to find their open places and moments. Start with `has_open_places`.

They are those of `msgspec.inspect`. But msgspec refuses unions with models, and forgets what a deque holds: such types
are described here, in the same form.
"""

from __future__ import annotations

import datetime
import types
import typing
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from msgspec import inspect

from dbgrains.grains.annotations import StandIn, knows_pydantic, meaning, name_of
from dbgrains.grains.stand_ins import with_self
from dbgrains.remote.type_parts import (
    arguments_of,
    fields_of,
    is_json_value,
    is_open,
    is_typed_dict,
    named_by,
    parts_within,
)

_FORGOTTEN: Final = (deque, OrderedDict, defaultdict, Counter)
"""Classes that msgspec describes without their arguments."""

_PYDANTIC_MOMENTS: Final = ("AwareDatetime", "PastDatetime", "FutureDatetime")


def has_open_places(annotation: Any, wide: Collection[Any] = ()) -> bool:
    """True if `annotation` names no type for some values: it has `Any`, a plain `dict` or a `wide` model."""
    return has_open_part(described(annotation), wide)


def has_open_part(info: inspect.Type, wide: Collection[Any]) -> bool:
    """`has_open_places` for a described type."""
    return any(is_open(part) or is_wide(part, wide) for part in places_within(info))


def is_wide(part: Any, wide: Collection[Any]) -> bool:
    """True if a described type is one of the `wide` classes of models: see `pydantic_models.wide_models`."""
    return isinstance(cls := getattr(part, "cls", None), type) and cls in wide


def holds_moments(annotation: Any) -> bool:
    """True if `annotation` names moments, which can be sent as text with their offsets."""
    parts = list(places_within(described(annotation)))
    unions = [part.types for part in parts if isinstance(part, inspect.UnionType)]
    would_stay_text = any(inspect.StrType() in members and any(map(_is_moment, members)) for members in unions)
    return any(map(_is_moment, parts)) and not would_stay_text


def _is_moment(part: Any) -> bool:
    cls = getattr(part, "cls", None)
    return (
        isinstance(part, inspect.DateTimeType | inspect.TimeType)
        or datetime.datetime in getattr(cls, "__mro__", ())
        or name_of(cls) in _PYDANTIC_MOMENTS
    )


def places_within(info: inspect.Type) -> Iterator[Any]:
    """The parts of a described type, with those in the `content_of` its unknown classes."""
    todo, seen = [info], []
    while todo:
        with suppress(TypeError, NameError, RecursionError):  # a stand-in with a type that only pydantic knows
            for part in parts_within(todo.pop()):
                yield part
                if isinstance(part, inspect.CustomType) and part.cls not in seen:
                    seen.append(part.cls)
                    if (content := content_of(part.cls)) is not None:
                        todo.append(content)


def described(annotation: Any) -> inspect.Type:
    """The description of `annotation`. A type that msgspec can't describe is unknown there: it may contain itself."""
    if annotation in _FORGOTTEN:
        return described(list if annotation is deque else dict)
    with suppress(TypeError, NameError, RecursionError):
        info = inspect.type_info(annotation)
        if not any(getattr(part, "cls", None) in _FORGOTTEN for part in parts_within(info)):
            return info
    return inspect.CustomType(annotation)


def content_of(annotation: Any) -> inspect.Type | None:
    """Our description of a union, a collection, a class with fields, or a name for one; None for other types."""
    origin, arguments = typing.get_origin(annotation) or annotation, arguments_of(annotation)
    if isinstance(annotation, StandIn):
        return described(annotation.stands_for or getattr(annotation, "of", None))
    if origin is typing.Annotated:
        return described(arguments[0])
    if origin in (typing.Union, types.UnionType):
        return inspect.UnionType(tuple(map(described, arguments)))
    if (named := named_by(annotation)) is not None:
        return described(named)
    if not isinstance(origin, type):
        is_name = not arguments and not is_json_value(annotation) and meaning(annotation) is not annotation
        return described(meaning(annotation)) if is_name else None
    if fields_of(origin):
        return _with_fields(origin, fields_of(annotation))
    if knows_pydantic(origin):
        return None
    if issubclass(origin, Mapping):
        arguments = (*arguments, int) if issubclass(origin, Counter) else arguments
        return inspect.DictType(described(arguments[0]), described(arguments[1])) if len(arguments) == 2 else None
    if origin is tuple and ... not in arguments:
        return inspect.TupleType(tuple(map(described, arguments)))
    return inspect.ListType(described(arguments[0])) if issubclass(origin, Collection) and arguments else None


def _with_fields(cls: Any, hints: Mapping[str, Any]) -> inspect.Type:
    hints = {name: with_self(hint, cls) for name, hint in hints.items()}
    fields = tuple(
        inspect.Field(name, name, described(named_by(hint) or meaning(hint))) for name, hint in hints.items()
    )
    if is_typed_dict(cls):
        return inspect.TypedDictType(cls, fields)
    return (inspect.NamedTupleType if issubclass(cls, tuple) else inspect.DataclassType)(cls, fields)
