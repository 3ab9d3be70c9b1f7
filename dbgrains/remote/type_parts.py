"""The parts of an annotation: all types that its values may consist of."""

from __future__ import annotations

import inspect
import typing
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec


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
            if (types := getattr(cls, "__dbgrains_parts__", ())) and cls not in described:
                described[cls] = [msgspec.inspect.type_info(one) for one in types]
                todo += described[cls]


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


def with_arguments(annotation: Any, given: dict[Any, Any]) -> Any:
    """`annotation` with the `given` types in the place of its type variables."""
    if isinstance(annotation, typing.TypeVar):
        return given.get(annotation, annotation)
    variables = getattr(annotation, "__parameters__", ()) if given and typing.get_origin(annotation) else ()
    return annotation[tuple(given.get(one, one) for one in variables)] if variables else annotation


def holds_ordered_dicts(annotation: Any) -> bool:
    """True if `annotation` names an OrderedDict, of which msgspec would write the keys in the order of their making."""
    try:
        classes = [getattr(part, "cls", None) for part in parts_of(annotation)]
    except (TypeError, NameError, RecursionError):  # a type that only pydantic knows
        return any(map(holds_ordered_dicts, typing.get_args(annotation)))
    classes = [typing.get_origin(cls) or cls for cls in classes]
    return any(isinstance(cls, type) and issubclass(cls, OrderedDict) for cls in classes)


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
