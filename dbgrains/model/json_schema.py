"""Converts a JSON schema to a `Type`, for contracts without types, such as those of generated protobuf code.

A keyword that has no counterpart in a type becomes a constraint, so any change of it is a difference. That includes
`oneOf`. Do not make this stricter: a process is rejected if the schemas of two of its classes for one kind differ.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final

from dbgrains.model.types import (
    NAME_LIMIT,
    UNKNOWN_DEFAULT,
    Choice,
    Entries,
    Field,
    Items,
    Object,
    Reference,
    Scalar,
    Type,
    TypeGraph,
    Union,
    members_of,
    with_limits,
)

type _Schema = Mapping[str, Any]

JSON_TYPES: Final[Mapping[str, Scalar]] = {
    "null": Scalar.NONE, "boolean": Scalar.BOOL, "integer": Scalar.INT, "number": Scalar.FLOAT, "string": Scalar.STR,
}  # fmt: skip


def graph_of_schema(schema: _Schema) -> TypeGraph:
    definitions = dict(_definitions_in(schema))
    converter = _Converter(definitions)
    classes = {
        name: converter.object_of(definition) for name, definition in definitions.items() if _has_fields(definition)
    }
    return TypeGraph(converter.type_of(schema), classes)


def _definitions_in(schema: object) -> Iterator[tuple[str, _Schema]]:
    """Each pydantic model in a schema brings its own definitions."""
    if isinstance(schema, dict):
        yield from schema.get("$defs", {}).items()
    if isinstance(schema, dict | list):
        for inner in schema.values() if isinstance(schema, dict) else schema:
            yield from _definitions_in(inner)


class _Converter:
    def __init__(self, definitions: Mapping[str, _Schema]) -> None:
        self._definitions = definitions
        self._expanding = set[str]()
        """The enclosing definitions that are no classes. Such an alias may contain itself."""

    def type_of(self, schema: _Schema) -> Type:
        match schema:
            case {"$ref": str(reference)} if (name := reference.removeprefix("#/$defs/")) in self._definitions:
                return self._of_definition(name)
            case _ if _has_fields(schema):
                return with_limits(self.object_of(schema), _array_limits(schema))
            case {"enum": values}:
                return Choice({json.dumps(value): value for value in values})
            case {"anyOf": several, **others}:
                members = tuple(member for alternative in several for member in members_of(self.type_of(alternative)))
                return with_limits(Union(members), _limits(others))
            case {"type": "array", "items": dict(item), **others}:
                return with_limits(Items(self.type_of(item)), _limits(others))
            case {"type": "object", "additionalProperties": dict(value), **others}:
                return with_limits(Entries(Scalar.STR, self.type_of(value)), _limits(others))
            case {"type": "object", "additionalProperties": True, **others}:  # a model's `dict` without value type
                return with_limits(Entries(Scalar.STR, Scalar.UNKNOWN), _limits(others))
            case {"type": str(name), **others} if name in JSON_TYPES:
                return with_limits(JSON_TYPES[name], _limits(others))
        return with_limits(Scalar.OTHER, {NAME_LIMIT: "any"} | _limits(schema))

    def object_of(self, schema: _Schema) -> Object:
        if "properties" not in schema:  # `minItems` and `maxItems` say which items are required
            items = enumerate(map(self.type_of, schema["prefixItems"]))
            return Object(tuple(Field(str(at), item, UNKNOWN_DEFAULT) for at, item in items), is_positional=True)
        required = schema.get("required", ())
        fields = (
            Field(name, self.type_of(inner), None if name in required else UNKNOWN_DEFAULT)
            for name, inner in schema["properties"].items()
        )
        return Object(tuple(fields))

    def _of_definition(self, name: str) -> Type:
        definition = self._definitions[name]
        if _has_fields(definition):
            return with_limits(Reference(name), _array_limits(definition))
        if name in self._expanding:
            return Scalar.UNKNOWN
        self._expanding.add(name)
        expanded = self.type_of(definition)
        self._expanding.remove(name)
        return expanded


def _has_fields(schema: _Schema) -> bool:
    return "properties" in schema or "prefixItems" in schema


def _array_limits(schema: _Schema) -> dict[str, str]:
    return {key: str(schema[key]) for key in ("minItems", "maxItems") if key in schema}


def _limits(keywords: _Schema) -> dict[str, str]:
    """A nested schema may have class names, so only its presence is compared."""
    return {key: "..." if isinstance(value, dict) else str(value) for key, value in keywords.items() if key != "$defs"}
