"""Reads the options of a class's fields, for code that has a class and no type tree."""

import dataclasses
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.nodes import NODES_MAX, Node
from dbgrains.serialization.records import Record, hides_value, is_hidden
from dbgrains.serialization.tree import node_of


def declaration_of(cls: Any, name: str) -> Any:
    """An object with the `default` of a field, and the other options that its library has."""
    if api.is_model(cls):
        return cls.model_fields[name]
    if dataclasses.is_dataclass(cls):
        field = cls.__dataclass_fields__[name]
        return field.default if api.is_field_info(field.default) else field
    if hasattr(cls, "__attrs_attrs__"):
        return next(field for field in cls.__attrs_attrs__ if field.name == name)
    if issubclass(cls, msgspec.Struct):
        defaults = dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False))
    else:
        defaults = cls._field_defaults
    return dataclasses.field(default=defaults.get(name, dataclasses.MISSING))


@lru_cache(maxsize=NODES_MAX)
def hidden_fields(cls: type) -> frozenset[str]:
    """The fields with `repr=False` or `exclude=True`, which count as secrets."""
    hidden = {name for name in field_names(cls) or () if hides_value(declaration_of(cls, name))}
    with suppress(NameError, TypeError, ValueError):  # outside models, an annotation may have these options too
        for node in node_of(cls, is_stored=True).alternatives:
            hidden.update(
                field.name for field in (node.fields if isinstance(node, Record) else ()) if is_hidden(cls, field)
            )
    return frozenset(hidden)


@lru_cache(maxsize=NODES_MAX)
def hidden_dict_keys(root: Node) -> frozenset[str]:
    """The hidden fields of all TypedDicts in a type. Their values are ordinary dicts, which have no class to ask."""
    typed_dicts = (node for node in root.walk() if isinstance(node, Record) and node.is_dict)
    return frozenset(field.name for node in typed_dicts for field in node.fields if is_hidden(node.cls, field))
