"""The parts of an annotation: all types that its values may consist of. Start with `types_in`.

`parts_of` has them as msgspec describes them, and `schemas_in` as pydantic does. Neither library sees all.
"""

from __future__ import annotations

import dataclasses
import inspect
import types
import typing
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from dbgrains.remote.late_names import complete_dataclass, completed, is_complete

FORMS_MAX: Final = 100
"""Forms of one generic class whose fields are looked at. `Nest[T]` with a field `Nest[list[T]]` has no last one."""


def types_in(annotation: Any, *, in_models: bool = False) -> Iterator[Any]:
    """`annotation` and all types within it: arguments, fields, and the types that aliases and stand-ins name.

    `in_models`: also the fields of pydantic models.
    """
    todo, opened = deque([annotation]), dict[Any, list[Any]]()
    completes = in_models
    while todo:
        one = todo.popleft()
        yield one
        origin, arguments = typing.get_origin(one) or one, typing.get_args(one)
        if origin not in (typing.Literal, Callable):
            todo += arguments[:1] if origin is typing.Annotated else arguments
        if isinstance(origin, type | typing.NewType | typing.TypeVar) or _is_alias(origin):
            forms = opened.setdefault(origin, [])
            if len(forms) < FORMS_MAX and one not in forms:
                forms.append(one)
                if completes and hasattr(origin, "model_fields") and not is_complete(completed(origin)):
                    completes = False  # the models within it would fail for the same name, and each attempt is slow
                todo += _types_behind(one, in_models)


def _types_behind(annotation: Any, in_models: bool) -> Sequence[Any]:
    """The types in the definition of a class, an alias or a type variable."""
    origin = typing.get_origin(annotation) or annotation
    if isinstance(origin, typing.TypeVar):
        return [origin.__bound__] if origin.__bound__ else []
    if is_json_value(origin):  # it names itself as text
        return []
    if not isinstance(origin, type):
        try:
            return [named_by(annotation) or origin.__value__]
        except NameError as error:
            return [error.name]
    if hasattr(origin, "__dbgrains_parts__"):
        return [annotation.stands_for or annotation.of]
    if in_models and hasattr(origin, "model_fields"):
        return [field.annotation for field in annotation.model_fields.values()]
    return [*fields_of(annotation).values(), *arguments_of(origin)]


def has_unknown_parts(annotation: Any) -> bool:
    """True for a class of which `types_in` may miss parts, because a name in its fields was not found."""
    cls = typing.get_origin(annotation) or annotation
    if isinstance(cls, type) and has_fields(cls):
        return not fields_of(cls) and any(map(inspect.get_annotations, cls.__mro__))
    return not is_complete(cls)


def classes_in(annotation: Any) -> Iterator[type]:
    """The classes of the `types_in` an annotation, without their arguments."""
    return (cls for one in types_in(annotation) if isinstance(cls := typing.get_origin(one) or one, type))


def parts_of(annotation: Any) -> Iterator[Any]:
    """The parts of `annotation`, as msgspec describes them, with the fields of its classes."""
    return parts_within(msgspec.inspect.type_info(annotation))


def parts_within(info: msgspec.inspect.Type) -> Iterator[Any]:
    """The parts of a type that msgspec has described, itself included."""
    todo: list[Any] = [info]
    seen: set[int] = set()
    described: dict[Any, list[Any]] = {}
    """The types within classes that msgspec doesn't know, where they name them."""
    while todo:
        part = todo.pop()
        if id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, tuple | list):
            todo += part
        elif isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field):
            yield part
            todo += [getattr(part, name) for name in part.__struct_fields__ if name != "cls"]
            cls = getattr(part, "cls", None)
            if (within := getattr(cls, "__dbgrains_parts__", ())) and cls not in described:
                described[cls] = [msgspec.inspect.type_info(one) for one in within]
                todo += described[cls]


def fields_of(annotation: Any) -> Mapping[str, Any]:
    """The types of the fields of a dataclass, Struct, NamedTuple, TypedDict or attrs class; empty for other types.

    Those of `Box[Item]` have `Item` in the place of the type variable.
    """
    cls: Any = typing.get_origin(annotation) or annotation
    if not isinstance(cls, type) or hasattr(cls, "model_fields") or not has_fields(cls):
        return {}
    try:
        hints = field_types(cls)
        complete_dataclass(cls)
        for name, field in getattr(cls, "__pydantic_fields__", {}).items():
            if field.metadata:  # a dataclass of pydantic's, with `count: int = Field(ge=1)`
                hints[name] = typing.Annotated[(field.annotation, *field.metadata)]
        given = dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(annotation), strict=False))
        return {name: with_arguments(hint, given) for name, hint in hints.items()}
    except (NameError, TypeError):
        return {}


def has_fields(cls: type) -> bool:
    """True also if `fields_of` finds none, because a name in them is not defined."""
    return (
        dataclasses.is_dataclass(cls)
        or hasattr(cls, "__struct_fields__")
        or hasattr(cls, "__attrs_attrs__")
        or (issubclass(cls, tuple) and hasattr(cls, "_fields"))
        or is_typed_dict(cls)
    )


def is_typed_dict(cls: Any) -> bool:
    """True also for one of `typing_extensions`, which `typing.is_typeddict` doesn't know."""
    return isinstance(cls, type) and issubclass(cls, dict) and hasattr(cls, "__total__")


def field_types(cls: Any) -> dict[str, Any]:
    """The annotations of a class, with the arguments that it gives its generic bases: `class Items(Page[Item])`."""
    hints = typing.get_type_hints(cls, include_extras=True)
    given: dict[Any, dict[Any, Any]] = {}
    known: set[str] = set()
    for one in cls.__mro__:
        own = given.get(one, {})
        for base in vars(one).get("__orig_bases__", ()):
            origin, arguments = typing.get_origin(base), [with_arguments(part, own) for part in typing.get_args(base)]
            given.setdefault(origin, dict(zip(getattr(origin, "__parameters__", ()), arguments, strict=False)))
        names = hints.keys() & inspect.get_annotations(one).keys() - known
        known |= names
        hints |= {name: with_arguments(hints[name], own) for name in names}
    return hints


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


def with_arguments(annotation: Any, given: dict[Any, Any]) -> Any:
    """`annotation` with the `given` types in the place of its type variables, as msgspec puts them.

    A model `Page[T]` stays open. Its content is read as plain values, so its writer must hide secrets.
    """
    if isinstance(annotation, typing.TypeVar):
        return given.get(annotation, annotation)
    variables = getattr(annotation, "__parameters__", ()) if given and typing.get_origin(annotation) else ()
    return annotation[tuple(given.get(one, one) for one in variables)] if variables else annotation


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


def holds_ordered_dicts(annotation: Any) -> bool:
    """True if `annotation` names an OrderedDict, of which msgspec would write the keys in the order of their making."""
    return any(issubclass(cls, OrderedDict) for cls in classes_in(annotation))


def schemas_in(
    schema: Any, named: dict[str, Any] | None = None, *, in_models: bool = True, ends: Sequence[str] = ()
) -> Iterator[dict[str, Any]]:
    """A core schema of pydantic's, and all within it. `named`: the schemas to which references lead.

    `ends`: types of schemas whose parts are left out.
    """
    rest, named = [schema], dict(named or {})
    while rest:
        one = rest.pop()
        if isinstance(one, list | tuple):
            rest += one
        elif isinstance(one, dict):
            is_schema = isinstance(one.get("type"), str)  # otherwise it has schemas by the names of fields, or by tags
            if (in_models or one.get("type") != "model") and one.get("type") not in ends:
                rest += [part for key, part in one.items() if not (is_schema and key in ("default", "metadata"))]
            if is_schema:
                rest.append(named.pop(one.get("schema_ref", ""), None))
                yield one


def fields_schema(cls: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """The schema of the fields of a pydantic model (empty for a RootModel), and the schemas that it may refer to."""
    schemas = list(schemas_in(cls.__pydantic_core_schema__))
    own = [one["schema"] for one in schemas if one["type"] == "model" and one["cls"] is cls]
    found = (one for one in schemas_in(own, in_models=False) if one["type"] == "model-fields")
    return next(found, {}), {one["ref"]: one for one in schemas if "ref" in one}


def is_open(info: msgspec.inspect.Type) -> bool:
    """True if values of any type may be in a place with this annotation, as with `Any`."""
    return isinstance(info, msgspec.inspect.AnyType) or (
        isinstance(info, msgspec.inspect.CustomType) and info.cls is object
    )
