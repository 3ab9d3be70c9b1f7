"""Position: what the type says about one position in a stored value.

The value may be invalid, so only its plain form can select a member of a union. Where several members fit, a position
has all of them, and is secret if it is so in any.
"""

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


class _Child(NamedTuple):
    """A field or an item of one member of a union."""

    node: Node
    is_hidden: bool = False
    """True for a field with `repr=False` or `exclude=True`."""


class Position:
    """One place in a type, such as the items of `Order.lines`. Create it with `position_of`.

    Its `nodes` are the types that a value may have here, as the serializer has compiled them.
    """

    def __init__(self, nodes: tuple[Node, ...], *, is_hidden: bool) -> None:
        self._nodes, self._is_hidden = nodes, is_hidden
        # Group the types by the shape of their data: `list[int] | Address | str` has one of each. `Any` is in all.
        self._types = list(_concrete_types_of(nodes))
        members = [_ANY if _has_custom_encoding(type_) else type_ for type_ in self._types]
        self._arrays = [member for member in members if isinstance(member, Items | Untyped) or _is_array_class(member)]
        self._objects = [
            member for member in members if isinstance(member, Entries | Untyped) or is_object_class(member)
        ]
        containers = {*self._arrays, *self._objects}
        self._scalars = [member for member in members if isinstance(member, Untyped) or member not in containers]

    @cached_property
    def is_secret(self) -> bool:
        """True if the whole value here is masked, as a `SecretStr` or a field with `repr=False` is.

        A secret in a dict's key, or inside a class with a custom serializer, cannot be masked alone. So it makes the
        whole dict or object secret.
        """
        if self._is_hidden or any(api.is_secret(type_.cls) for type_ in self._types):
            return True
        custom_encoded = [type_ for type_ in self._types if _has_custom_encoding(type_)]
        key_types = [member.key for member in self._objects if isinstance(member, Entries)]
        return _has_secret(custom_encoded + key_types)

    @cached_property
    def has_secret(self) -> bool:
        """True if the value here, or any part of it, is masked."""
        return self.is_secret or _has_secret(self._nodes)

    @cached_property
    def has_scalars(self) -> bool:
        return bool(self._scalars)

    @cached_property
    def is_int(self) -> bool:
        return self.has_scalars and all(scalar.wire_type == "int" for scalar in self._scalars)

    @cached_property
    def is_time(self) -> bool:
        """True if a string here is a datetime or a time of day."""
        return self.class_of_strings is datetime.datetime or [scalar.cls for scalar in self._scalars] == [datetime.time]

    @cached_property
    def is_set(self) -> bool:
        return bool(self._arrays) and all(
            isinstance(array, Items) and issubclass(array.cls, abc.Set) for array in self._arrays
        )

    @cached_property
    def takes_decimal(self) -> bool:
        return any(isinstance(scalar.cls, type) and issubclass(scalar.cls, Decimal) for scalar in self._scalars)

    @cached_property
    def class_of_strings(self) -> type:
        """The class that a JSON string stands for here: "aGk=" is base64 in a `bytes` field.

        If that is ambiguous, as in `bytes | str`, a string is a `str`, and bytes are written as `{"$bytes": "aGk="}`.
        """
        classes = {cls for scalar in self._scalars if (cls := _class_of_strings_in(scalar)) is not None}
        return classes.pop() if len(classes) == 1 else str

    @cached_property
    def message_class(self) -> type[Message] | None:
        """The class of the Protobuf messages here, whose plain form is their bytes."""
        return self.class_of_strings if issubclass(self.class_of_strings, Message) else None

    @cached_property
    def scalars_need_no_conversion(self) -> bool:
        """True if a string, an int or a bool here is the same in JSON and in the plain form."""
        return self.has_scalars and self.class_of_strings is str and not self.is_time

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
            isinstance(array, Untyped) or (isinstance(array, Items) and not array.is_fixed) for array in self._arrays
        )
        return self._item_at(0) if is_uniform else None

    def _item_at(self, index: int) -> Position:
        return _position_of_children(
            [child for array in self._arrays if (child := _child_at_index(array, index)) is not None]
        )


@lru_cache(maxsize=NODES_MAX)
def position_of(*nodes: Node, is_hidden: bool = False) -> Position:
    return Position(nodes, is_hidden=is_hidden)


class Fields:
    """The keys of an object that has one of these classes, or is one of these mappings."""

    def __init__(self, nodes: tuple[Node, ...]) -> None:
        self.classes = [node for node in nodes if isinstance(node, Model | Record)]
        self._fields = [(owner, field) for owner in self.classes for field in owner.fields]
        self._tag_keys = [
            member.tag_field for member in self.classes if isinstance(member, Record) and member.tag_field
        ]
        self._values_of_any_key = [_Child(item) for node in nodes if (item := _value_of_any_key(node))]
        """The values of the mappings, and the extra items of the classes that allow them."""
        key_nodes = [] if self.classes else [node.key for node in nodes if isinstance(node, Entries)]
        self.key_position = position_of(*key_nodes)

    @cached_property
    def names_by_key(self) -> Mapping[Any, Any]:
        """The name of each field in the JSON, by its stored key: `{"dueDate": "due_date"}` for a field with an alias.

        A field with `AliasPath("a", "b")` is stored inside "a", so the JSON shows "a". A Struct's tag keeps its key.
        """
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
            field.keys[0]
            for owner, field in self._fields
            if DIGESTED.of_field(owner.cls, field.name) == GENERATED_DEFAULT
        }

    @cached_property
    def rejects_unknown(self) -> bool:
        structs = (member.struct for member in self.classes if isinstance(member, Record) and member.struct is not None)
        return any(struct.forbid_unknown_fields for struct in structs)

    def knows(self, key: object) -> bool:
        """False for a key that none of the classes declares, such as that of a removed field."""
        return (
            bool(self._values_of_any_key)
            or key in self.names_by_key
            or key in self.keys_by_name
            or self.is_metadata(key)
        )

    def ignores(self, key: object) -> bool:
        """True if loading drops this key. An undeclared key may still be read by an alias or a model validator."""
        if self.knows(key):
            return False
        is_alias = any(key in input_keys(field) for owner, field in self._fields if owner.in_model)
        has_validator = any(
            api.WHOLE in api.decorated(member.cls).validated for member in self.classes if member.in_model
        )
        return not (is_alias or has_validator)

    def is_metadata(self, key: object) -> bool:
        """True for a key that the serializer adds to a model, such as the list of its unset fields."""
        return key in METADATA and bool(self.classes)

    def position(self, key: object) -> Position:
        """The position of the value under a key of the plain form."""
        return self._positions_by_key.get(key) or self._position_of_other_keys

    @cached_property
    def _positions_by_key(self) -> Mapping[object, Position]:
        """In `Cat | Dog`, both classes may declare `name`. Its position then allows the types of both fields."""
        children = defaultdict[object, list[_Child]](list, {key: [_Child(_ANY)] for key in self._tag_keys})
        for owner, field in self._fields:
            children[field.keys[0]].append(_child_of_field(owner, field))
        return {key: _position_of_children(of_key) for key, of_key in children.items()}

    @cached_property
    def _position_of_other_keys(self) -> Position:
        return _position_of_children(self._values_of_any_key)


_fields_of: Final = lru_cache(maxsize=NODES_MAX)(Fields)


def _position_of_children(children: Sequence[_Child]) -> Position:
    """Merge what the members of a union declare for one key or index. It is hidden if any of them hides it."""
    if not children:
        return UNKNOWN
    return position_of(*(child.node for child in children), is_hidden=any(child.is_hidden for child in children))


def _concrete_types_of(nodes: Iterable[Node]) -> Iterator[Node]:
    """Flatten aliases, unions and root models: `UserId | RootModel[list[str]]` gives `int` and `list[str]`."""
    pending = list(nodes)
    for node in pending:  # grows during the loop
        if (inner := _types_stored_in_place_of(node)) is None:
            yield node
        else:
            pending += [position for position in inner if position not in pending]  # an alias may be recursive


def _types_stored_in_place_of(node: Node) -> Iterable[Node] | None:
    """For a type that leaves no trace in the stored data, the types that do. None for any other type.

    `int | str` is stored as an int or a str, `NewType("UserId", int)` as an int, and `RootModel[list[str]]` as a list.
    """
    if _has_custom_encoding(node):
        return None
    if isinstance(node, Wrapper | Union):  # a Wrapper is an alias or a NewType
        return node.children
    if isinstance(node, Model) and node.is_root:
        return [node.fields[0].node]
    if _is_foreign_class_in_model(node):
        return [_compiled_outside_model(node)]
    return None


def _is_foreign_class_in_model(node: Node) -> bool:
    """True for a class with fields, such as a msgspec Struct, that its enclosing pydantic model treats as a scalar."""
    has_fields = isinstance(node.cls, type) and field_names(node.cls) is not None
    return isinstance(node, Leaf) and node.in_model and has_fields


def _compiled_outside_model(node: Node) -> Node:
    """The node that the same annotation has outside any pydantic model, where its fields are visible."""
    return node.mode.node(node.annotation, model=None)


def _has_custom_encoding(node: Node) -> bool:
    """True if the application's own serializer, such as a `@model_serializer`, may store the value in any shape."""
    if isinstance(node, Model | Record):
        return api.WHOLE in _custom_fields(node)
    return isinstance(node, AnnotatedNode) and node.needs_write


def _custom_fields(node: Model | Record) -> frozenset[str]:
    """The fields with both a pydantic serializer and a validator, such as one that is stored encrypted.

    A serializer without a validator to reverse it is not used for storage.
    """
    if not node.in_model:
        return frozenset()
    decorated = api.decorated(node.cls)
    return decorated.serialized & decorated.validated


def _child_of_field(owner: Model | Record, field: Field) -> _Child:
    """The type of a field's stored data, and whether to mask it.

    With an `AliasPath` or a custom serializer, the data does not have the shape of the annotation. A secret inside it
    cannot be located, so the whole field is masked if it has one.
    """
    has_alias_path = len(field.keys) > 1
    if has_alias_path or field.name in _custom_fields(owner):
        return _Child(_ANY, is_hidden(owner.cls, field) or _has_secret([field.node]))
    return _Child(field.node, is_hidden(owner.cls, field))


def _child_at_index(array: Node, index: int) -> _Child | None:
    """The type of one item in a type that is stored as an array. None if the index is beyond its fixed length."""
    if isinstance(array, Record):  # a NamedTuple, or a Struct with `array_like=True`, whose tag comes first
        tag = [_Child(_ANY)] if array.tag_field else []
        children = tag + [_child_of_field(array, field) for field in array.fields]
    elif isinstance(array, Items) and array.is_fixed:  # such as `tuple[int, str]`
        children = [_Child(item) for item in array.items]
    else:  # a list, a set or `Any`, whose items all have one type
        return _Child(array.items[0] if isinstance(array, Items) else _ANY)
    return children[index] if index < len(children) else None


def _has_secret(nodes: Iterable[Node]) -> bool:
    """True if any of these types contains a secret type or a hidden field, at any depth."""
    for node in (part for root in nodes for part in root.walk()):
        fields = node.fields if isinstance(node, Model | Record) else ()
        if api.is_secret(node.cls) or any(is_hidden(node.cls, field) for field in fields):
            return True
    return False


def _is_array_class(node: Node) -> bool:
    return isinstance(node, Record) and node.is_array


def _value_of_any_key(node: Node) -> Node | None:
    if isinstance(node, Model | Record):
        return node.extra_items
    return node.item if isinstance(node, Entries) else _ANY


def _class_of_strings_in(node: Node) -> type | None:
    """The class of the stored values that this type writes as JSON strings. None if it writes none, as `int` does.

    For example, `bytes` are written as base64. A UUID or a date gives `str`, because it is stored as a string too.
    """
    cls = node.cls
    if not isinstance(cls, type):  # such as a Literal
        return str
    if isinstance(node, ProtobufNode):  # a message may be a string in JSON, as a Timestamp is
        return cls
    if issubclass(cls, bytes | bytearray | memoryview):
        return bytes
    # Such as `AwareDatetime`, which is not a subclass of datetime.
    is_pydantic_datetime = cls.__module__.startswith("pydantic.") and cls.__name__.endswith("Datetime")
    if cls is datetime.datetime or is_pydantic_datetime:
        return datetime.datetime
    if node.wire_type in ("int", "bool"):
        return None
    return float if node.wire_type == "float" else str  # JSON has no number for "NaN" and "Infinity"


UNTYPED: Final = position_of(_ANY)

UNKNOWN: Final = position_of(_ANY, is_hidden=True)
"""A stored field that the class lacks. It may have been a secret."""
