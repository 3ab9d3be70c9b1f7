"""Finds a field in the arguments of a call that its receiver would ignore, and that another version declares."""

import json
from collections.abc import Iterator, Sequence
from typing import Any

from dbgrains.model.contract import ContractShape, Shape
from dbgrains.model.json_schema import graph_of_schema
from dbgrains.model.types import Choice, Entries, Items, Object, Scalar, Type, TypeGraph, members_of

type _Step = str | int
"""A key of a dict, or a position in a list."""


def parameters_of(contract: ContractShape, method: str) -> list[tuple[Shape, TypeGraph]]:
    """The shape and the type of each parameter of a method. Empty if the contract lacks the method."""
    shapes = [parameter.shape for found in contract.methods if found.name == method for parameter in found.parameters]
    graphs = [] if contract.types is None else contract.types.graphs_of(method)
    return list(zip(shapes, graphs or (graph_of_schema(json.loads(shape)) for shape in shapes), strict=False))


def new_field_in(value: object, ours: TypeGraph, theirs: TypeGraph | None) -> str | None:
    """The key of a field in the plain data `value` that only `theirs` declares. None declares every field."""
    pending: list[tuple[object, list[Type], list[Type]]] = [(value, [ours.root], [theirs.root] if theirs else [])]
    while pending:
        whole, our_types, their_types = pending.pop()
        if not isinstance(whole, dict | list) or not (readers := _readers_of(whole, our_types, ours)):
            continue
        their_readers = [] if theirs is None else _readers_of(whole, their_types, theirs)
        for step, part in whole.items() if isinstance(whole, dict) else enumerate(whole):
            our_parts, their_parts = list(_types_at(step, readers)), list(_types_at(step, their_readers))
            if our_parts:
                pending.append((part, our_parts, their_parts))
            elif theirs is None or their_parts:
                return str(step)
    return None


def _readers_of(value: dict[Any, Any] | list[Any], types: Sequence[Type], graph: TypeGraph) -> list[Type]:
    """The types that may decode `value`. Empty if one of them keeps everything, or none can."""
    members = [graph.resolve(member) for type_ in types for member in members_of(graph.resolve(type_))]
    if Scalar.ANY in members or Scalar.UNKNOWN in members:
        return []
    is_list = isinstance(value, list)
    collections: list[Type] = [member for member in members if isinstance(member, Items if is_list else Entries)]
    classes = [member for member in members if isinstance(member, Object) and member.is_positional is is_list]
    if len(classes) > 1:
        classes = [cls for cls in classes if _may_be(cls, value)] or classes
    return [*collections, *classes]


def _may_be(cls: Object, value: dict[Any, Any] | list[Any]) -> bool:
    """False if a union would not choose `cls`, because a required field is missing or a tag differs."""
    given = (
        value if isinstance(value, dict) else {field.key: part for field, part in zip(cls.fields, value, strict=False)}
    )
    for field in cls.fields:
        parts = [given[key] for key in field.keys if key in given]
        if not parts and field.default is None:
            return False
        if parts and isinstance(field.type, Choice) and parts[0] not in field.type.values.values():
            return False
    return True


def _types_at(step: _Step, readers: Sequence[Type]) -> Iterator[Type]:
    for reader in readers:
        match reader:
            case Items():
                yield reader.item
            case Entries():
                yield reader.value
            case Object(is_positional=True):
                yield from (field.type for position, field in enumerate(reader.fields) if position == step)
            case Object():
                yield from (field.type for field in reader.fields if step in field.keys)
