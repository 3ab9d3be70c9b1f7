"""Helpers for `typing`: aliases, type variables, and the annotations of a class's fields."""

import dataclasses
import sys
import typing
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final

from dbgrains.serialization.pydantic_api import generic_parameters, is_model
from dbgrains.util.introspection import annotations_of, class_scope, resolve

_ITEM_QUALIFIERS: Final = (typing.Required, typing.NotRequired, typing.ReadOnly)

QUALIFIERS: Final = (*_ITEM_QUALIFIERS, typing.Final, typing.ClassVar)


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
    """The annotations of a class's fields, with `Self` and type variables substituted.

    `names` resolve forward references. Other annotations are not resolved: a `ClassVar` may name an import that only
    type checkers see.
    """
    cls = typing.get_origin(annotation) or annotation
    fields = set(field_names(cls) or ())
    # A class binds the type variables of its bases, as in `class Days(Box[date])`. The MRO lists it before them, so
    # their bindings are known when the loop reaches them.
    bindings_by_class = {cls: _bindings_of(annotation, {})}
    found: dict[str, Any] = {}
    for ancestor in cls.__mro__:
        bindings = bindings_by_class.get(ancestor, {}) | {typing.Self: annotation}
        for base in vars(ancestor).get("__orig_bases__", ()):
            bindings_by_class.setdefault(typing.get_origin(base), _bindings_of(base, bindings))
        for name, declared in annotations_of(ancestor).items():
            if name in fields and name not in found:  # a subclass overrides its bases
                found[name] = filled(
                    resolve_in_class(declared, ancestor, {**(names or {}), cls.__name__: cls}), bindings
                )
    return found


def _bindings_of(annotation: object, outer: Mapping[Any, Any]) -> dict[Any, Any]:
    """`{T: int}` for `Box[int]`. The `outer` bindings apply to its arguments."""
    parameters = getattr(typing.get_origin(annotation), "__parameters__", ())
    return dict(zip(parameters, (filled(argument, outer) for argument in typing.get_args(annotation)), strict=False))


def resolve_in_class(annotation: object, cls: type, fallbacks: Mapping[str, Any] | None = None) -> Any:
    """Resolve one annotation in the body of `cls`. Raises NameError for an undefined name.

    As in `typing.get_type_hints`, the module's names come first, so that `date: date = None` means the class.
    """
    module = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    fields = field_names(cls) or ()
    body = {name: value for name, value in class_scope(vars(cls)).items() if name not in module and name not in fields}
    try:
        return resolve(annotation, cls, body)
    except NameError:
        return resolve(annotation, cls, body | dict(fallbacks or {}))


@lru_cache(maxsize=4096)
def has_unresolved_attributes(cls: type) -> bool:
    """True if an annotation that is no field's cannot be resolved. msgspec would try, and fail."""
    fields = field_names(cls) or ()
    try:
        for ancestor in cls.__mro__:
            for name, annotation in annotations_of(ancestor).items():
                if name not in fields:
                    resolve_in_class(annotation, ancestor)
    except Exception:  # noqa: BLE001 - an annotation may be any expression
        return True
    return False


def extra_items_of(annotation: Any) -> Any:
    """The type of a TypedDict's undeclared items: `Never` if it is closed, and `NoExtraItems` if it does not say."""
    cls = typing.get_origin(annotation) or annotation
    bindings = _bindings_of(annotation, {})
    if getattr(cls, "__closed__", None):
        return typing.Never
    if (declared := getattr(cls, "__extra_items__", typing.NoExtraItems)) is not typing.NoExtraItems:
        found = without_qualifiers(resolve_in_class(declared, cls, {cls.__name__: cls}))
        return typing.Never if found is typing.NoReturn else filled(found, bindings)
    # The bases of a TypedDict are not in its MRO, so it inherits no attributes.
    bases = (base for base in getattr(cls, "__orig_bases__", ()) if is_typed_dict(typing.get_origin(base) or base))
    inherited = (extra_items_of(filled(base, bindings)) for base in bases)
    return next((base for base in inherited if base is not typing.NoExtraItems), typing.NoExtraItems)


def without_qualifiers(annotation: Any) -> Any:
    """The type of a TypedDict's item: `int` for `ReadOnly[NotRequired[int]]`. They may be inside an `Annotated`."""
    origin = typing.get_origin(annotation)
    if origin in _ITEM_QUALIFIERS:
        return without_qualifiers(typing.get_args(annotation)[0])
    return with_parts(annotation, without_qualifiers) if origin is typing.Annotated else annotation


def has_qualifier(annotation: object, qualifier: object) -> bool:
    """True if the annotation of a TypedDict's item has one such as `ReadOnly`."""
    origin = typing.get_origin(annotation)
    is_wrapper = origin in (*_ITEM_QUALIFIERS, typing.Annotated)
    return origin is qualifier or (is_wrapper and has_qualifier(typing.get_args(annotation)[0], qualifier))


def without_member(annotation: Any, member: object) -> Any:
    """`int` for `int | MISSING` without `MISSING`. The union may be inside an alias or an `Annotated`."""
    meant = meaning(annotation)
    if typing.get_origin(meant) is typing.Union:
        others = tuple(
            without_member(argument, member) for argument in typing.get_args(meant) if argument is not member
        )
        return typing.Union[others]  # noqa: UP007 - the members are not known here
    is_annotated = typing.get_origin(meant) is typing.Annotated
    return with_parts(meant, lambda inner: without_member(inner, member)) if is_annotated else annotation


def filled(annotation: Any, given: Mapping[Any, Any]) -> Any:
    """Substitute the `given` types for type variables and `Self`."""
    if isinstance(annotation, typing.TypeVar) or annotation is typing.Self:
        return given.get(annotation, annotation)
    variables = generic_parameters(annotation)
    if any(variable in given for variable in variables):
        return annotation[tuple(given.get(variable, variable) for variable in variables)]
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
    if all(isinstance(variable, typing.TypeVar) for variable in origin.__type_params__):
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
