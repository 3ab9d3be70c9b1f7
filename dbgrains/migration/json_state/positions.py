"""Position: what the type says about one position in a stored value.

The value may be invalid, so only its plain form can select a member of a union. Where several members fit, a position
has all of them, and is secret if it is so in any.
"""

from __future__ import annotations

import datetime
from collections import abc, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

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
from dbgrains.serialization.union_members import input_keys, is_object_class, members_for

_ANY: Final = node_of(Any, is_stored=True)


class _Part(NamedTuple):
    """A field or an item of one member of a union."""

    node: Node
    is_hidden: bool = False
    """True for a field with `repr=False` or `exclude=True`."""


class Position:
    """Create it with `position_of`. Its `nodes` are the types that a value may have here."""

    def __init__(self, nodes: tuple[Node, ...], *, is_hidden: bool) -> None:
        self._nodes, self._is_hidden = nodes, is_hidden
        self._alternatives = list(_alternatives_of(nodes))
        members = [_ANY if _has_own_encoding(one) else one for one in self._alternatives]
        self._arrays = [one for one in members if isinstance(one, Items | Untyped) or _is_array_class(one)]
        self._objects = [one for one in members if isinstance(one, Entries | Untyped) or is_object_class(one)]
        containers = {*self._arrays, *self._objects}
        self._scalars = [one for one in members if isinstance(one, Untyped) or one not in containers]

    @cached_property
    def is_secret(self) -> bool:
        """True if the whole value here is masked. A secret in a key or a custom encoding cannot be masked alone."""
        opaque = [one for one in self._alternatives if _has_own_encoding(one)]
        keys = [one.key for one in self._objects if isinstance(one, Entries)]
        return (
            self._is_hidden or any(api.is_secret(one.cls) for one in self._alternatives) or _has_secret(opaque + keys)
        )

    @cached_property
    def has_secret(self) -> bool:
        return self.is_secret or _has_secret(self._nodes)

    @cached_property
    def has_scalars(self) -> bool:
        return bool(self._scalars)

    @cached_property
    def is_int(self) -> bool:
        return self.has_scalars and all(one.wire_type == "int" for one in self._scalars)

    @cached_property
    def is_time(self) -> bool:
        """True if a string here is a datetime or a time of day."""
        return self.string_means is datetime.datetime or [one.cls for one in self._scalars] == [datetime.time]

    @cached_property
    def is_set(self) -> bool:
        return bool(self._arrays) and all(
            isinstance(one, Items) and issubclass(one.cls, abc.Set) for one in self._arrays
        )

    @cached_property
    def takes_decimal(self) -> bool:
        return any(isinstance(one.cls, type) and issubclass(one.cls, Decimal) for one in self._scalars)

    @cached_property
    def string_means(self) -> type:
        """The class of the values that are written as JSON strings here. Other classes need a tag."""
        meanings = {meaning for one in self._scalars if (meaning := _meaning_of_string(one)) is not None}
        return meanings.pop() if len(meanings) == 1 else str

    @cached_property
    def message_class(self) -> type[Message] | None:
        """The class of the Protobuf messages here, whose plain form is their bytes."""
        return self.string_means if issubclass(self.string_means, Message) else None

    @cached_property
    def keeps_scalars(self) -> bool:
        """True if a string, an int or a bool here is the same in JSON and in the plain form."""
        return self.has_scalars and self.string_means is str and not self.is_time

    def items(self, count: int) -> list[Position] | None:
        """The positions in an array of this length. None if the type has no array here."""
        if not self._arrays:
            return None
        if self._position_of_all_items is not None:
            return [self._position_of_all_items] * count
        return [self._item_at(index) for index in range(count)]

    def fields(self, plain: dict[Any, Any]) -> Fields | None:
        """The fields of the classes that an object may have. None if the type has no object here.

        Its keys may be those of the plain form, or the names of the fields.
        """
        return _fields_of(tuple(members_for(plain, self._objects))) if self._objects else None

    @cached_property
    def _position_of_all_items(self) -> Position | None:
        """None if the position of an item depends on its index, as in a tuple."""
        is_uniform = all(
            isinstance(one, Untyped) or (isinstance(one, Items) and not one.is_fixed) for one in self._arrays
        )
        return self._item_at(0) if is_uniform else None

    def _item_at(self, index: int) -> Position:
        return _position_of_parts([part for array in self._arrays if (part := _item_of(array, index)) is not None])


@lru_cache(maxsize=NODES_MAX)
def position_of(*nodes: Node, is_hidden: bool = False) -> Position:
    return Position(nodes, is_hidden=is_hidden)


class Fields:
    """The keys of an object that has one of these classes, or is one of these mappings."""

    def __init__(self, nodes: tuple[Node, ...]) -> None:
        self.classes = [one for one in nodes if isinstance(one, Model | Record)]
        self._fields = [(owner, field) for owner in self.classes for field in owner.fields]
        self._tag_keys = [one.tag_field for one in self.classes if isinstance(one, Record) and one.tag_field]
        self._under_any_key = [
            _Part(one.item if isinstance(one, Entries) else _ANY) for one in nodes if _takes_any_key(one)
        ]
        """The values of the mappings, and the extra fields of the models that allow them."""
        key_nodes = [] if self.classes else [one.key for one in nodes if isinstance(one, Entries)]
        self.key_position = position_of(*key_nodes)

    @cached_property
    def names_by_key(self) -> Mapping[Any, Any]:
        """The name of each field in the JSON, by its key in the plain form. An alias path has only its first key."""
        names: dict[Any, Any] = {key: key for key in self._tag_keys}
        for _, field in self._fields:
            names.setdefault(field.keys[0], field.name if len(field.keys) == 1 else field.keys[0])
        return names

    @cached_property
    def keys_by_name(self) -> Mapping[Any, Hashable]:
        return {name: key for key, name in self.names_by_key.items()}

    @cached_property
    def generated(self) -> set[Hashable]:
        """The keys of the fields whose default differs each time."""
        return {
            one.keys[0] for owner, one in self._fields if DIGESTED.of_field(owner.cls, one.name) == GENERATED_DEFAULT
        }

    @cached_property
    def rejects_unknown(self) -> bool:
        structs = (one.struct for one in self.classes if isinstance(one, Record) and one.struct is not None)
        return any(struct.forbid_unknown_fields for struct in structs)

    def knows(self, key: object) -> bool:
        return (
            bool(self._under_any_key) or key in self.names_by_key or key in self.keys_by_name or self.is_metadata(key)
        )

    def ignores(self, key: object) -> bool:
        """True for an unknown field that no alias or validator can read."""
        if self.knows(key):
            return False
        is_alias = any(key in input_keys(field) for owner, field in self._fields if owner.in_model)
        has_validator = any(api.WHOLE in api.decorated(one.cls).validated for one in self.classes if one.in_model)
        return not (is_alias or has_validator)

    def is_metadata(self, key: object) -> bool:
        """True for a key that the serializer adds to a model, such as the list of its unset fields."""
        return key in METADATA and bool(self.classes)

    def position(self, key: object) -> Position:
        """The position of the value under a key of the plain form."""
        return self._positions_by_key.get(key) or self._position_of_other_keys

    @cached_property
    def _positions_by_key(self) -> Mapping[object, Position]:
        parts = defaultdict[object, list[_Part]](list, {key: [_Part(_ANY)] for key in self._tag_keys})
        for owner, field in self._fields:
            parts[field.keys[0]].append(_part_of(owner, field))
        return {key: _position_of_parts(its_parts) for key, its_parts in parts.items()}

    @cached_property
    def _position_of_other_keys(self) -> Position:
        return _position_of_parts(self._under_any_key)


_fields_of: Final = lru_cache(maxsize=NODES_MAX)(Fields)


def _position_of_parts(parts: Sequence[_Part]) -> Position:
    """One position for what each member of a union has there. If none has anything, the value is an unknown field."""
    if not parts:
        return UNKNOWN
    return position_of(*(part.node for part in parts), is_hidden=any(part.is_hidden for part in parts))


def _alternatives_of(nodes: Iterable[Node]) -> Iterator[Node]:
    """The nodes below any aliases, unions and root models."""
    pending = list(nodes)
    for node in pending:  # grows during the loop
        if (inner := _wrapped_by(node)) is None:
            yield node
        else:
            pending += [one for one in inner if one not in pending]


def _wrapped_by(node: Node) -> Iterable[Node] | None:
    """The nodes that decide on the plain form in place of this one. None if it does so itself."""
    if _has_own_encoding(node):
        return None
    if isinstance(node, Wrapper | Union):
        return node.children
    if isinstance(node, Model) and node.is_root:
        return [node.fields[0].node]
    has_fields = isinstance(node.cls, type) and field_names(node.cls) is not None
    if isinstance(node, Leaf) and node.in_model and has_fields:  # such as a Struct, which pydantic leaves to msgspec
        return [node.mode.node(node.annotation, model=None)]
    return None


def _has_own_encoding(node: Node) -> bool:
    """True if the application's serializer decides on the plain form, so that the type says nothing about it."""
    if isinstance(node, Model | Record):
        return api.WHOLE in _custom_fields(node)
    return isinstance(node, AnnotatedNode) and node.needs_write


def _custom_fields(node: Model | Record) -> frozenset[str]:
    """The fields with both a serializer and a validator, which may reverse it, as with encryption."""
    if not node.in_model:
        return frozenset()
    decorated = api.decorated(node.cls)
    return decorated.serialized & decorated.validated


def _part_of(owner: Model | Record, field: Field) -> _Part:
    """The type says nothing about the plain form of a field with an alias path, or with a custom encoding."""
    if len(field.keys) > 1 or field.name in _custom_fields(owner):
        return _Part(_ANY, is_hidden(owner.cls, field) or _has_secret([field.node]))
    return _Part(field.node, is_hidden(owner.cls, field))


def _item_of(array: Node, index: int) -> _Part | None:
    """None beyond the end of a tuple, or of a class that is written as one."""
    if isinstance(array, Record):
        tag = [_Part(_ANY)] if array.tag_field else []
        parts = tag + [_part_of(array, field) for field in array.fields]
    elif isinstance(array, Items) and array.is_fixed:
        parts = [_Part(item) for item in array.items]
    else:
        return _Part(array.items[0] if isinstance(array, Items) else _ANY)
    return parts[index] if index < len(parts) else None


def _has_secret(nodes: Iterable[Node]) -> bool:
    for node in (one for root in nodes for one in root.walk()):
        fields = node.fields if isinstance(node, Model | Record) else ()
        if api.is_secret(node.cls) or any(is_hidden(node.cls, field) for field in fields):
            return True
    return False


def _is_array_class(node: Node) -> bool:
    return isinstance(node, Record) and node.is_array


def _takes_any_key(node: Node) -> bool:
    return not isinstance(node, Model | Record) or api.config_of(node.cls).get("extra") == "allow"


def _meaning_of_string(node: Node) -> type | None:
    """The class that a JSON string stands for in this node. None if its values need no strings."""
    cls = node.cls
    if not isinstance(cls, type):
        return str
    if isinstance(node, ProtobufNode):
        return cls
    if issubclass(cls, bytes | bytearray | memoryview):
        return bytes
    is_pydantic_datetime = cls.__module__.startswith("pydantic.") and cls.__name__.endswith("Datetime")
    if cls is datetime.datetime or is_pydantic_datetime:
        return datetime.datetime
    if node.wire_type in ("int", "bool"):
        return None
    return float if node.wire_type == "float" else str  # a float needs a string for NaN


UNTYPED: Final = position_of(_ANY)

UNKNOWN: Final = position_of(_ANY, is_hidden=True)
"""A stored field that the class lacks. It may have been a secret."""
