"""Compares a stored value with the same value after it was loaded and encoded again. Both are plain data."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from types import NoneType
from typing import Any

from dbgrains.model.types import (
    ITEM,
    Entries,
    Field,
    Items,
    Object,
    Reference,
    Scalar,
    Type,
    TypeGraph,
    members_of,
    without_limits,
)
from dbgrains.serialization.defaults import DIGESTED
from dbgrains.serialization.models import DEFAULTS, METADATA
from dbgrains.serialization.nodes import Node
from dbgrains.serialization.records import Record
from dbgrains.serialization.tree import node_of
from dbgrains.serialization.union_members import members_for


@dataclass(frozen=True)
class Difference:
    path: str


@dataclass(frozen=True)
class Changed(Difference):
    """The value has loaded as another one."""

    names: tuple[str, ...] = ()
    """The name and the keys of the field, if it is one."""
    is_default: bool = False
    """True if the field now has its default, as far as that is known."""


@dataclass(frozen=True)
class Filled(Difference):
    """The field is not stored, so it has got its default."""

    key: str
    is_generated: bool


@dataclass(frozen=True)
class Rekeyed(Difference):
    """The field has kept its value, and is written under another key."""


@dataclass(frozen=True)
class Dropped(Difference):
    """No field reads this stored key."""

    key: str
    filled_siblings: tuple[Filled, ...]
    """The fields of the same object that are not stored."""
    filled_with_same_type: tuple[Filled, ...]
    """The `filled_siblings` whose default has the type of the stored value."""


class Comparison:
    """`graph` is the type that has written the loaded values. `nodes` has the serializer's node for its classes."""

    def __init__(self, graph: TypeGraph, nodes: Mapping[str, Node]) -> None:
        self._graph, self._nodes = graph, nodes

    def differences(self, stored: object, loaded: object) -> set[Difference]:
        return set(self._compare(self._graph.root, stored, loaded, self._graph.path))

    def _compare(
        self, declared: Type, stored: Any, loaded: Any, path: str, field: Field | None = None
    ) -> Iterator[Difference]:
        """Walk two plain values of the `declared` type in parallel, and yield where they differ.

        `field` is given if they are the values of a field, and not of an item or of the whole state.
        """
        if stored == loaded:
            return
        actual_type = self._union_member_of(loaded, declared)
        definition = self._graph.resolve(actual_type)
        if isinstance(definition, Object) and (both_as_dicts := _as_dicts(definition, stored, loaded)):
            yield from self._compare_objects(definition, *both_as_dicts, self._graph.path_of(actual_type, path))
            if isinstance(actual_type, Reference) and isinstance(node := self._nodes.get(actual_type.name), Record):
                yield from self._compare_extra_items(node, declared, stored, loaded, path + ITEM)
        elif (item_pairs := _paired_items(definition, stored, loaded)) is not None:
            for stored_item, loaded_item in item_pairs:
                yield from self._compare(_item_type(definition), stored_item, loaded_item, path + ITEM)
        elif not _is_same_number(stored, loaded):
            yield _change_to(loaded, path, field)

    def _compare_objects(
        self, cls: Object, stored: dict[Any, Any], loaded: dict[Any, Any], path: str
    ) -> Iterator[Difference]:
        """Compare two objects field by field. Then yield the stored keys that no field of `cls` has read."""
        unread = {key: value for key, value in stored.items() if key not in loaded}
        filled_with_defaults = []
        for field in cls.fields:
            field_path = f"{path}.{field.name}"
            stored_key, loaded_key = _key_in(stored, field), _key_in(loaded, field)  # a field may have aliases
            unread.pop(stored_key, None)
            if loaded_key is None:  # the class does not encode this field
                continue
            if stored_key is None:
                is_generated = field.default is not None and field.default.is_generated
                filled_with_defaults.append(Filled(field_path, loaded_key, is_generated))
                continue
            if stored_key != loaded_key:
                yield Rekeyed(field_path)
            yield from self._compare(field.type, stored[stored_key], loaded[loaded_key], field_path, field)
        yield from filled_with_defaults
        for key, value in unread.items():
            yield _difference_of_unread_key(f"{path}.{key}", str(key), value, filled_with_defaults, loaded)

    def _compare_extra_items(
        self, node: Record, declared: Type, stored: Any, loaded: Any, path: str
    ) -> Iterator[Difference]:
        """The `declared` type of a TypedDict with extra items is a union of its class and a dict of those items."""
        entries = next((member for member in members_of(declared) if isinstance(member, Entries)), None)
        if node.extra_items and not node.in_model and entries is not None:
            for key, item in node.extras_of(stored).items():
                yield from self._compare(entries.value, item, loaded.get(key), path)

    def _union_member_of(self, loaded: object, declared: Type) -> Type:
        """If `declared` is a union, such as `Card | Cash`, the member that `loaded` is an encoding of."""
        members = members_of(declared)
        if len(members) == 1 or not isinstance(loaded, dict | list):  # scalars are compared without their type
            return members[0]
        by_node = {node: member for member in members if (node := self._node_of(member)) is not None}
        matching = [by_node[node] for node in members_for(loaded, list(by_node))] or members
        classes = [member for member in matching if isinstance(without_limits(member), Reference)]
        return (classes or matching)[0]  # a class says more than a plain dict or list does

    def _node_of(self, member: Type) -> Node | None:
        """How the serializer describes the class or collection `member`. None for a scalar."""
        match without_limits(member):
            case Reference(name=name):
                return self._nodes[name]
            case Entries():
                return node_of(dict)
            case Items() | Object():
                return node_of(list)
        return None


def _change_to(loaded: object, path: str, field: Field | None) -> Changed:
    if field is None:
        return Changed(path)
    return Changed(path, names=(field.name, *field.keys), is_default=_is_default(loaded, field))


def _difference_of_unread_key(
    path: str, key: str, value: object, filled: list[Filled], loaded: dict[Any, Any]
) -> Rekeyed | Dropped:
    """No field reads the stored `key`. Its `value` is dropped, unless a validator has copied it to another field.

    `filled` are the fields of the `loaded` object that were not stored.
    """
    same_type = tuple(field for field in filled if type(loaded[field.key]) in (type(value), NoneType))
    if any(loaded[field.key] == value for field in same_type):
        return Rekeyed(path)
    return Dropped(path, key, tuple(filled), same_type)


def _as_dicts(cls: Object, stored: object, loaded: object) -> tuple[dict[Any, Any], dict[Any, Any]] | None:
    """Two encoded objects as dicts, also if `cls` is stored as an array. None if one has another encoding."""
    if isinstance(stored, dict) and isinstance(loaded, dict):
        return _with_defaults(stored), _with_defaults(loaded)
    if cls.is_positional and isinstance(stored, list) and isinstance(loaded, list) and len(stored) <= len(cls.fields):
        keys = [field.key for field in cls.fields]
        return dict(zip(keys, stored, strict=False)), dict(zip(keys, loaded, strict=False))
    return None


def _with_defaults(plain: dict[Any, Any]) -> dict[Any, Any]:
    """A model stores its unset fields apart from the others."""
    return {key: value for key, value in (plain.get(DEFAULTS, {}) | plain).items() if key not in METADATA}


def _key_in(plain: dict[Any, Any], field: Field) -> str | None:
    return next((key for key in field.keys if key in plain), None)


def _item_type(collection: Type) -> Type:
    if isinstance(collection, Entries):
        return collection.value
    return collection.item if isinstance(collection, Items) else Scalar.ANY


def _paired_items(collection: Type, stored: object, loaded: object) -> Iterable[tuple[object, object]] | None:
    """Each stored item with the loaded one. None unless both are lists of one length, or dicts with the same keys."""
    if isinstance(stored, dict) and isinstance(loaded, dict):
        return [(stored[key], loaded[key]) for key in stored] if stored.keys() == loaded.keys() else None
    if not (isinstance(stored, list) and isinstance(loaded, list)) or len(stored) != len(loaded):
        return None
    return (
        _paired_members(stored, loaded)
        if isinstance(collection, Items) and collection.is_set
        else zip(stored, loaded, strict=True)
    )


def _paired_members(stored: list[Any], loaded: list[Any]) -> Iterable[tuple[object, object]]:
    """A set has no order, so both are sorted. Objects are sorted by the keys that they have on both sides."""
    are_objects = isinstance(stored[0], dict) and isinstance(loaded[0], dict)
    shared_keys = [key for key in stored[0] if key in loaded[0]] if are_objects else []

    def order(member: object) -> str:
        return repr([member.get(key) for key in shared_keys] if isinstance(member, dict) else member)

    return zip(sorted(stored, key=order), sorted(loaded, key=order), strict=True)


def _is_same_number(stored: object, loaded: object) -> bool:
    """True for two NaNs, and for a number that has become a Decimal, which is written as a string."""
    with suppress(ArithmeticError):
        return type(stored) in (int, float) and str(Decimal(str(stored))) == str(Decimal(str(loaded)))
    return False


def _is_default(plain: object, field: Field) -> bool:
    """True unless the default of the field is known to be another value."""
    if isinstance(plain, str) and Scalar.DECIMAL in map(without_limits, members_of(field.type)):
        with suppress(ArithmeticError):
            plain = Decimal(plain)
    return field.default is not None and not field.default.differs_from(DIGESTED.of_value(plain))
