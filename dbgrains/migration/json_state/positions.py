"""Position: what the type tree says about one position in a stored value.

The value may be invalid, so only its plain form can select a member of a union. Where several members fit, a position
has all of them, and is secret if it is so in any.
"""

from __future__ import annotations

import datetime
from collections import abc
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple

from dbgrains.model.types import GENERATED_DEFAULT
from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.annotated import AnnotatedNode
from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.defaults import DIGESTED
from dbgrains.serialization.models import METADATA, Model
from dbgrains.serialization.nodes import NODES_MAX, Entries, Items, Leaf, Node, Union, Untyped, Wrapper
from dbgrains.serialization.protobuf import ProtobufNode
from dbgrains.serialization.records import Field, Record, is_hidden
from dbgrains.serialization.tree import node_of

_ANY: Final = node_of(Any, is_stored=True)


class Position:
    """Create it with `position_of`."""

    def __init__(self, nodes: tuple[Node, ...], *, is_hidden: bool) -> None:
        self._nodes = nodes
        found = list(_alternatives(nodes))
        encoded = [one for one in found if _has_own_encoding(one)]
        members = [_ANY if one in encoded else one for one in found]
        self._arrays = [one for one in members if isinstance(one, Items | Untyped) or _is_array_class(one)]
        self._objects = [one for one in members if isinstance(one, Entries | Untyped) or _is_object_class(one)]
        scalars = [one for one in members if isinstance(one, Untyped) or one not in (*self._arrays, *self._objects)]
        keys = [one.key for one in members if isinstance(one, Entries)]
        self.is_secret = is_hidden or any(api.is_secret(one.cls) for one in found) or _has_secret([*encoded, *keys])
        self.has_scalars = bool(scalars)
        self.is_int = bool(scalars) and all(one.wire_type == "int" for one in scalars)
        self.is_set = bool(self._arrays) and all(_is_set(one) for one in self._arrays)
        self.takes_decimal = any(isinstance(one.cls, type) and issubclass(one.cls, Decimal) for one in scalars)
        meanings = {meaning for one in scalars if (meaning := _meaning_of_string(one)) is not None}
        self.string_means: type = meanings.pop() if len(meanings) == 1 else str
        """The class of the values that are written as JSON strings here. Other classes need a tag."""

    @cached_property
    def has_secret(self) -> bool:
        return self.is_secret or _has_secret(self._nodes)

    def items(self, count: int) -> list[Position] | None:
        """The positions in an array of this length. None if the type has no array here."""
        if not self._arrays:
            return None
        if all(isinstance(one, Untyped) or (isinstance(one, Items) and not one.is_fixed) for one in self._arrays):
            return [self._item(0)] * count
        return [self._item(index) for index in range(count)]

    def _item(self, index: int) -> Position:
        """An item beyond the end of a tuple is an unknown field."""
        parts = [part for one in self._arrays for part in _parts_of_array(one, index)]
        return _merged(parts) if parts else UNKNOWN

    def fields(self, plain: Mapping[Any, object]) -> Fields | None:
        """The fields of the classes that an object may have. None if the type has no object here.

        Its keys may be those of the plain form, or the names of the fields.
        """
        nodes = self._objects
        if len(nodes) > 1:
            nodes = [one for one in nodes if _fields_of((one,)).has_tags_of(plain)] or nodes
        if len(nodes) > 1 and all(map(_is_object_class, nodes)):
            unknown = {one: sum(not _fields_of((one,)).knows(key) for key in plain) for one in nodes}
            nodes = [one for one in nodes if unknown[one] == min(unknown.values())]
        return _fields_of(tuple(nodes)) if nodes else None


@lru_cache(maxsize=NODES_MAX)
def position_of(*nodes: Node, is_hidden: bool = False) -> Position:
    return Position(nodes, is_hidden=is_hidden)


class _Part(NamedTuple):
    node: Node
    is_hidden: bool = False


class Fields:
    """The keys of an object that has one of these classes, or is one of these mappings."""

    def __init__(self, nodes: tuple[Node, ...]) -> None:
        self.classes = [one for one in nodes if isinstance(one, Model | Record)]
        self.names: dict[Any, Any] = {}
        """The name of each field, by its key in the plain form."""
        self.generated: set[Any] = set()
        """The keys of the fields whose default differs each time."""
        self._tags: dict[Any, list[object]] = {}
        self._others = [one.item if isinstance(one, Entries) else _ANY for one in nodes if _takes_any_key(one)]
        parts: dict[Any, list[_Part]] = {}
        for owner in self.classes:
            if isinstance(owner, Record) and owner.tag_field:
                self.names[owner.tag_field], self._tags[owner.tag_field] = owner.tag_field, [owner.struct.tag]
                parts[owner.tag_field] = [_Part(_ANY)]
            for field in owner.fields:
                key = field.keys[0]
                self.names.setdefault(key, field.name if len(field.keys) == 1 else key)
                parts.setdefault(key, []).append(_part_of(owner, field))
                if field.literals:
                    self._tags[key] = [getattr(one, "value", one) for one in field.literals]
                if DIGESTED.of_field(owner.cls, field.name) == GENERATED_DEFAULT:
                    self.generated.add(key)
        self._parts = parts
        self._positions: dict[Any, Position] = {}
        self.keys = {name: key for key, name in self.names.items()}
        """The inverse of `names`."""
        self.key = position_of(*(one.key for one in nodes if isinstance(one, Entries)) if not self.classes else ())
        """The position of the keys."""
        in_models = [one for one in self.classes if one.in_model]
        self._older_keys = {key for one in in_models for f in one.fields if f.info for key in api.alias_choices(f.info)}
        self._sees_all_keys = any(api.WHOLE in api.decorated(one.cls).validated for one in in_models)
        self.rejects_unknown = any(isinstance(one, Record) and _forbids_unknown(one) for one in nodes)

    def knows(self, key: object) -> bool:
        return bool(self._others) or key in self.names or key in self.keys or self.is_metadata(key)

    def ignores(self, key: object) -> bool:
        """True for an unknown field that no alias or validator can read."""
        return not (self.knows(key) or key in self._older_keys or self._sees_all_keys)

    def is_metadata(self, key: object) -> bool:
        return key in METADATA and bool(self.classes)

    def has_tags_of(self, plain: Mapping[Any, object]) -> bool:
        found = {key: plain.get(key, plain.get(self.names[key])) for key in self._tags}
        return all(tag is None or tag in self._tags[key] for key, tag in found.items())

    def position(self, key: object) -> Position:
        """The position of the value under a key of the plain form."""
        known = key if key in self._parts else None
        if known not in self._positions:
            parts = [*self._parts.get(known, ()), *map(_Part, self._others if known is None else ())]
            self._positions[known] = _merged(parts) if parts else UNKNOWN
        return self._positions[known]


_fields_of: Final = lru_cache(maxsize=NODES_MAX)(Fields)


def _merged(parts: list[_Part]) -> Position:
    return position_of(*(one.node for one in parts), is_hidden=any(one.is_hidden for one in parts))


def _alternatives(nodes: Iterable[Node]) -> Iterator[Node]:
    """The nodes below any aliases, unions and root models."""
    todo = list(nodes)
    for node in todo:  # grows during the loop
        inner: Iterable[Node] = ()
        if _has_own_encoding(node):
            yield node
        elif isinstance(node, Wrapper | Union):
            inner = node.children
        elif isinstance(node, Model) and node.is_root:
            inner = [node.fields[0].node]
        elif isinstance(node, Leaf) and node.in_model and _has_fields(node):  # such as a Struct in a model
            inner = [node.mode.node(node.annotation, model=None)]
        else:
            yield node
        todo += [one for one in inner if one not in todo]


def _has_fields(node: Node) -> bool:
    return isinstance(node.cls, type) and field_names(node.cls) is not None


def _has_own_encoding(node: Node) -> bool:
    """True if the application's serializer decides on the plain form, so that the type says nothing about it."""
    if isinstance(node, Model | Record):
        return api.WHOLE in _paired(node)
    return isinstance(node, AnnotatedNode) and node.needs_write


def _paired(node: Model | Record) -> frozenset[str]:
    """The fields with a serializer that a validator may reverse, as with encryption."""
    return frozenset.intersection(*api.decorated(node.cls)) if node.in_model else frozenset()


def _part_of(owner: Model | Record, field: Field) -> _Part:
    if len(field.keys) > 1 or field.name in _paired(owner):
        return _Part(_ANY, is_hidden(owner.cls, field) or _has_secret([field.node]))
    return _Part(field.node, is_hidden(owner.cls, field))


def _parts_of_array(node: Node, index: int) -> list[_Part]:
    if isinstance(node, Record):
        return [*[_Part(_ANY)] * bool(node.tag_field), *(_part_of(node, one) for one in node.fields)][index : index + 1]
    if isinstance(node, Items):
        return [_Part(one) for one in (node.items[index : index + 1] if node.is_fixed else node.items)]
    return [_Part(_ANY)]


def _has_secret(nodes: Iterable[Node]) -> bool:
    for node in (one for root in nodes for one in root.walk()):
        fields = node.fields if isinstance(node, Model | Record) else ()
        if api.is_secret(node.cls) or any(is_hidden(node.cls, field) for field in fields):
            return True
    return False


def _is_array_class(node: Node) -> bool:
    return isinstance(node, Record) and node.is_array


def _is_object_class(node: Node) -> bool:
    return isinstance(node, Model | Record) and not _is_array_class(node)


def _is_set(node: Node) -> bool:
    return isinstance(node, Items) and issubclass(node.cls, abc.Set)


def _takes_any_key(node: Node) -> bool:
    return not isinstance(node, Model | Record) or api.config_of(node.cls).get("extra") == "allow"


def _forbids_unknown(node: Record) -> bool:
    return node.struct is not None and bool(node.struct.forbid_unknown_fields)


def _meaning_of_string(node: Node) -> type | None:
    """The class that a JSON string stands for in this node. None if its values need no strings."""
    cls = node.cls
    if isinstance(node, ProtobufNode):
        return node.cls  # type: ignore[no-any-return]
    if not isinstance(cls, type):
        return str
    if issubclass(cls, bytes | bytearray | memoryview):
        return bytes
    is_pydantic_marker = cls.__module__.startswith("pydantic.") and cls.__name__.endswith("Datetime")
    if cls is datetime.datetime or is_pydantic_marker:
        return datetime.datetime
    return {"int": None, "bool": None, "float": float}.get(node.wire_type, str)


UNTYPED: Final = position_of(_ANY)

UNKNOWN: Final = position_of(_ANY, is_hidden=True)
"""A stored field that the class lacks. It may have been a secret."""
