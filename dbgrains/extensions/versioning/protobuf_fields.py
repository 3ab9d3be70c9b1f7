"""Reads a protobuf message without its class, so that the fields which that class lacks stay visible."""

from collections.abc import Iterable
from typing import Any, cast

from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from dbgrains.model.types import Items, Object, Type, TypeGraph


def fields_by_number(data: object, described: Type, graph: TypeGraph) -> dict[str, object] | None:
    """The message in `data` as nested dicts with the field numbers as keys. None stands for each other value."""
    message = graph.resolve(described)
    if not isinstance(message, Object) or not isinstance(data, bytes):
        return None
    values: dict[str, list[object]] = {}
    for unknown in cast("Iterable[Any]", UnknownFieldSet(Empty.FromString(data))):
        values.setdefault(str(unknown.field_number), []).append(unknown.data)
    found: dict[str, Any] = dict.fromkeys(values)
    for field in message.fields:
        if isinstance(field.type, Items):
            found[field.key] = [fields_by_number(item, field.type.item, graph) for item in values.get(field.key, ())]
        elif field.key in values:
            found[field.key] = fields_by_number(values[field.key][-1], field.type, graph)
    return found
