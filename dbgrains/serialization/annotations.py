"""Helpers for `typing`: aliases, type variables, and the annotations of a class's fields."""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Callable, Mapping
from typing import Any, Final

from dbgrains.serialization.pydantic_api import generic_parameters, is_model
from dbgrains.util.introspection import annotations_of, type_hints

QUALIFIERS: Final = (typing.Required, typing.NotRequired, typing.Final, typing.ClassVar)


def is_typed_dict(cls: Any) -> bool:
    """Unlike `typing.is_typeddict`, also true for a TypedDict from `typing_extensions`."""
    return isinstance(cls, type) and issubclass(cls, dict) and hasattr(cls, "__total__")


def is_alias(annotation: object) -> bool:
    """True for the alias of a `type` statement."""
    return isinstance(annotation, typing.TypeAliasType)


def name_of(annotation: object) -> str:
    """The name of a class, or any other annotation as a string."""
    return annotation.__qualname__ if isinstance(annotation, type) else str(annotation)


def field_names(cls: Any) -> list[str] | None:
    """The fields of a dataclass, Struct, attrs class, NamedTuple, TypedDict or model; None for other classes."""
    if is_model(cls):
        return list(cls.model_fields)
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if hasattr(cls, "__attrs_attrs__"):  # a private field with init=False is a cache
        return [field.name for field in cls.__attrs_attrs__ if field.init or not field.name.startswith("_")]
    if is_typed_dict(cls):
        return list(annotations_of(cls))
    tuple_fields = getattr(cls, "_fields", None) if issubclass(cls, tuple) else None
    names = getattr(cls, "__struct_fields__", tuple_fields)
    return None if names is None else list(names)


def field_types(annotation: Any, names: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """The annotations of a class, with `Self` and type variables substituted. `names` resolve forward references."""
    cls = typing.get_origin(annotation) or annotation
    try:
        hints = type_hints(cls)
    except NameError:
        hints = type_hints(cls, {**(names or {}), cls.__name__: cls})
    # A class binds the type variables of its bases, as in `class Days(Box[date])`. The MRO lists it before them, so
    # their bindings are known when the loop reaches them.
    bindings_by_class = {cls: dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(annotation), strict=False))}
    found: dict[str, Any] = {}
    for ancestor in cls.__mro__:
        bindings = bindings_by_class.get(ancestor, {}) | {typing.Self: annotation}
        for base in vars(ancestor).get("__orig_bases__", ()):
            origin = typing.get_origin(base)
            arguments = [filled(part, bindings) for part in typing.get_args(base)]
            bindings_by_class.setdefault(
                origin, dict(zip(getattr(origin, "__parameters__", ()), arguments, strict=False))
            )
        declared = {name: filled(hints[name], bindings) for name in annotations_of(ancestor) if name in hints}
        found = declared | found  # a subclass overrides its bases
    return found


def filled(annotation: Any, given: Mapping[Any, Any]) -> Any:
    """Substitute the `given` types for type variables and `Self`."""
    if isinstance(annotation, typing.TypeVar) or annotation is typing.Self:
        return given.get(annotation, annotation)
    variables = generic_parameters(annotation)
    if any(one in given for one in variables):
        return annotation[tuple(given.get(one, one) for one in variables)]
    return with_parts(annotation, lambda part: filled(part, given))


def with_parts(annotation: object, change: Callable[[Any], Any]) -> Any:
    """Apply `change` to each type argument of `annotation`."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (None, typing.Literal, Callable):
        return annotation
    if origin is typing.Annotated:
        changed = (change(arguments[0]), *arguments[1:])  # the rest is metadata
    else:
        changed = tuple(map(change, arguments))
    if all(new is old for new, old in zip(changed, arguments, strict=True)):
        return annotation
    return origin[changed[0] if len(changed) == 1 else changed]


def named_by(annotation: Any) -> Any:
    """The type that a NewType, an alias or a qualifier such as `NotRequired` refers to; None for other types."""
    origin, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if isinstance(annotation, typing.NewType):
        return annotation.__supertype__
    if not is_alias(origin):
        return arguments[0] if arguments and origin in QUALIFIERS else None
    if (origin.__module__, origin.__name__) == ("pydantic.types", "JsonValue"):
        return Any  # a recursive alias for all JSON data, which needs no conversion
    # Substitute the alias's parameters: with `type Pair[T] = tuple[T, T]`, `Pair[int]` gives `tuple[int, int]`.
    if all(isinstance(one, typing.TypeVar) for one in origin.__type_params__):
        return filled(origin.__value__, dict(zip(origin.__type_params__, arguments, strict=False)))
    return origin.__value__[arguments]  # `*Ts` and `**P` do not pair up with single arguments, so `typing` does it


def meaning(annotation: object) -> Any:
    """Unwrap NewTypes, aliases and qualifiers."""
    return annotation if (named := named_by(annotation)) is None else meaning(named)


def has_names(annotation: object) -> bool:
    """True if `annotation` has forward references, as in `list["Item"]`."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Literal:
        arguments = ()  # its strings are values
    elif origin is typing.Annotated:
        arguments = arguments[:1]  # the rest is metadata
    return isinstance(annotation, str | typing.ForwardRef) or any(map(has_names, arguments))


def arguments_of(annotation: object) -> tuple[Any, ...]:
    """The type arguments of a collection, or of its base class, as in `class Tags(list[str])`."""
    bases = (base for cls in getattr(annotation, "__mro__", ()) for base in vars(cls).get("__orig_bases__", ()))
    return typing.get_args(annotation) or next(filter(None, map(typing.get_args, bases)), ())
