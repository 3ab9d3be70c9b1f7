"""Converts the serializer's type tree to a `Type`. The result must not depend on the version of pydantic or Python."""

from __future__ import annotations

import datetime
import enum
import json
import types
import typing
import uuid
from collections import abc
from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from dbgrains.migration.schemas import defaults
from dbgrains.migration.schemas.schema import ANY, ITEM, Default, Field, Type
from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization import records
from dbgrains.serialization.aliases import fields_read_by_name
from dbgrains.serialization.annotated import AnnotatedNode
from dbgrains.serialization.models import Model
from dbgrains.serialization.nodes import Entries, Items, Node, Union, Untyped, Wrapper
from dbgrains.serialization.plain import plain_of
from dbgrains.serialization.tree import node_of

OBJECTS_MAX: Final = 500
"""Further objects in one type are not described. Classes that all refer to each other have very many paths."""

LOWER_LIMITS: Final = ("gt", "ge", "min_length")
UPPER_LIMITS: Final = ("lt", "le", "max_length", "max_digits", "decimal_places")
_LIMITS: Final = (*LOWER_LIMITS, *UPPER_LIMITS, "pattern", "multiple_of")

_SCALARS: Final = (
    types.NoneType, bool, int, float, str, bytes, Decimal, uuid.UUID,
    datetime.datetime, datetime.date, datetime.time, datetime.timedelta,
)  # fmt: skip
"""A subclass comes before its base."""

_STORED_AS: Final = {"SecretStr": "str", "SecretBytes": "bytes", "bytearray": "bytes", "memoryview": "bytes"}


def type_of(annotation: object, path: str = "") -> Type:
    """`path` is the position of the annotation in its schema."""
    return _Describer().describe(node_of(annotation, is_stored=True, writes_defaults=True), path)


def scalar_name(cls: type) -> str:
    found = next((one.__name__ for one in _SCALARS if issubclass(cls, one)), None)
    return found or _STORED_AS.get(cls.__name__, "other")


def default_of(annotation: object, default: Default | None) -> Default | None:
    """Omit the digest of a secret, whose default may be written as a plain string."""
    return _unless_secret(node_of(annotation, is_stored=True), default)


def choice_text(value: object) -> str:
    return json.dumps(msgspec.to_builtins(value, enc_hook=plain_of))


class _Describer:
    def __init__(self) -> None:
        self._ancestors: dict[Node, str] = {}
        self._objects = 0

    def describe(self, node: Node, path: str) -> Type:
        if node in self._ancestors:
            return Type("recursive", ancestor=self._ancestors[node])
        # A class has one node for each enclosing model, so its first repetition may have another one.
        for ancestor, at in self._ancestors.items():
            if isinstance(ancestor, Model | records.Record) and ancestor.annotation == node.annotation:
                return Type("recursive", ancestor=at)
        self._ancestors[node] = path
        try:
            return self._describe(node, path)
        finally:
            del self._ancestors[node]

    def _describe(self, node: Node, path: str) -> Type:
        match node:
            case AnnotatedNode():
                # Outside models, stored data loads even if it violates pydantic's constraints.
                checked = [one for one in node.metadata if node.in_model or isinstance(one, msgspec.Meta)]
                return _limited(self.describe(node.inner, path), dict(_limits(checked)))
            case Wrapper():
                return self.describe(node.inner, path)
            case Union():
                members = [one for member in node.members for one in self.describe(member, path).members]
                members.sort(key=lambda one: one.name)  # `typing` may return a cached union with another order
                return Type("union", (*members, *[Type("NoneType")] * node.is_optional))
            case Model() if node.is_root:
                return self.describe(node.fields[0].node, path)
            case Model() | records.Record():
                return self._object(node, path)
            case Items() if node.is_fixed:
                fields = (
                    Field(f"{n}", (f"{n}",), self.describe(one, f"{path}.{n}")) for n, one in enumerate(node.items)
                )
                return Type("object", fields=tuple(fields), is_positional=True)
            case Items():
                name = "set" if issubclass(node.cls, abc.Set) else "list"
                return Type(name, (self.describe(node.items[0], path + ITEM),))
            case Entries():
                return Type("dict", (self.describe(node.key, path + ITEM), self.describe(node.item, path + ITEM)))
        return _leaf(node)

    def _object(self, node: Model | records.Record, path: str) -> Type:
        self._objects += 1
        if self._objects > OBJECTS_MAX:
            return Type("other")
        fields = [self._field(node, field, f"{path}.{field.name}") for field in node.fields]
        if isinstance(node, Model):
            return Type("object", fields=tuple(fields))
        if node.tag_field:
            fields.insert(0, Field(node.tag_field, (node.tag_field,), _literal([node.struct.tag]), defaults.UNKNOWN))
        omits_defaults = node.struct is not None and node.struct.omit_defaults
        return Type("object", fields=tuple(fields), is_positional=node.is_array, omits_defaults=omits_defaults)

    def _field(self, owner: Node, field: records.Field, path: str) -> Field:
        keys = [field.keys[0]]
        if owner.in_model and field.info is not None:
            alias = field.info.validation_alias
            keys += [alias] if isinstance(alias, str) else api.alias_choices(field.info)
        if field.name in fields_read_by_name(owner):
            keys.append(field.name)
        is_alias_path = len(field.keys) > 1
        return Field(
            field.name,
            tuple(dict.fromkeys(map(str, keys))),
            ANY if is_alias_path else self.describe(field.node, path),
            _unless_secret(field.node, defaults.of_field(owner.cls, field.name)),
        )


def _unless_secret(node: Node, default: Default | None) -> Default | None:
    is_secret = any(api.is_secret(one.cls) for one in node.alternatives)
    return defaults.UNKNOWN if default is not None and default.digests and is_secret else default


def _leaf(node: Node) -> Type:
    if node.cls is typing.Literal:
        return _literal(typing.get_args(node.annotation))
    if isinstance(node, Untyped) or not isinstance(node.cls, type):
        return ANY
    if issubclass(node.cls, enum.Enum):
        return Type("choice", choices={name: choice_text(one.value) for name, one in node.cls.__members__.items()})
    return Type(scalar_name(node.cls))


def _literal(values: Iterable[object]) -> Type:
    return Type("choice", choices={text: text for text in map(choice_text, values)})


def _limits(metadata: Iterable[Any]) -> Iterator[tuple[str, str]]:
    for one in metadata:
        if api.is_field_info(one):
            yield from _limits(one.metadata)
            continue
        for name in _LIMITS:
            if (limit := getattr(one, name, None)) is not None:
                yield name, str(getattr(limit, "pattern", limit))  # a pattern may be compiled


def _limited(inner: Type, limits: dict[str, str]) -> Type:
    """Pydantic's own types get no limits, because its versions define them in different ways."""
    if inner.name == "union":
        return replace(inner, parts=tuple(_limited(one, limits) for one in inner.parts))
    return inner if inner.name in ("NoneType", "other") else replace(inner, limits=inner.limits | limits)
