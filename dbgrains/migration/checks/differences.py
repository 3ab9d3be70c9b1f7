"""Compares a stored value with the same value after it was loaded and encoded again. Both are plain data."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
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
    beside: tuple[Filled, ...]
    """The fields of the same object that are not stored."""
    similar: tuple[Filled, ...]
    """The fields in `beside` whose default has the type of the stored value."""


class Comparison:
    """`graph` is the type that has written the loaded values. `nodes` has the serializer's node for its classes."""

    def __init__(self, graph: TypeGraph, nodes: Mapping[str, Node]) -> None:
        self._graph, self._nodes = graph, nodes

    def differences(self, stored: object, loaded: object) -> set[Difference]:
        return set(self._compare(self._graph.root, stored, loaded, self._graph.path))

    def _compare(
        self, declared: Type, stored: Any, loaded: Any, path: str, field: Field | None = None
    ) -> Iterator[Difference]:
        """`field` is given if the values are those of a field."""
        if stored == loaded:
            return
        member = self._writer_of(loaded, members_of(declared))
        one = self._graph.resolve(member)
        if isinstance(one, Object) and (objects := _as_dicts(one, stored, loaded)):
            yield from self._of_object(one, *objects, self._graph.path_of(member, path))
        elif (pairs := _paired_items(one, stored, loaded)) is not None:
            for before, after in pairs:
                yield from self._compare(_item_type(one), before, after, path + ITEM)
        elif not _is_same_number(stored, loaded):
            yield (
                Changed(path) if field is None else Changed(path, (field.name, *field.keys), _is_default(loaded, field))
            )

    def _of_object(
        self, one: Object, stored: dict[Any, Any], loaded: dict[Any, Any], path: str
    ) -> Iterator[Difference]:
        unread = {key: value for key, value in stored.items() if key not in loaded}
        filled = []
        for field in one.fields:
            field_path, stored_key, loaded_key = f"{path}.{field.name}", _key_in(stored, field), _key_in(loaded, field)
            unread.pop(stored_key, None)
            if loaded_key is None:  # it is excluded, or omitted as a default
                continue
            if stored_key is None:
                filled.append(Filled(field_path, loaded_key, bool(field.default and field.default.is_generated)))
                continue
            if stored_key != loaded_key:
                yield Rekeyed(field_path)
            yield from self._compare(field.type, stored[stored_key], loaded[loaded_key], field_path, field)
        yield from filled
        for key, value in unread.items():
            similar = tuple(one for one in filled if loaded[one.key] is None or type(loaded[one.key]) is type(value))
            if any(loaded[one.key] == value for one in similar):  # a validator has carried it over
                yield Rekeyed(f"{path}.{key}")
            else:
                yield Dropped(f"{path}.{key}", str(key), tuple(filled), similar)

    def _writer_of(self, loaded: object, members: tuple[Type, ...]) -> Type:
        """The member of a union that has written `loaded`. That matters only for an object or a collection."""
        if len(members) == 1 or not isinstance(loaded, dict | list):
            return members[0]
        by_node = {node: member for member in members if (node := self._node_of(member)) is not None}
        candidates = [by_node[node] for node in members_for(loaded, list(by_node))] or members
        return next((member for member in candidates if isinstance(without_limits(member), Reference)), candidates[0])

    def _node_of(self, member: Type) -> Node | None:
        """A node with the shape of `member`. None for a scalar."""
        match without_limits(member):
            case Reference(name=name):
                return self._nodes[name]
            case Entries():
                return node_of(dict)
            case Items() | Object():
                return node_of(list)
        return None


def _as_dicts(one: Object, stored: object, loaded: object) -> tuple[dict[Any, Any], dict[Any, Any]] | None:
    """Both objects by their keys. None unless both have the encoding of `one`."""
    if isinstance(stored, dict) and isinstance(loaded, dict):
        return _with_defaults(stored), _with_defaults(loaded)
    if one.is_positional and isinstance(stored, list) and isinstance(loaded, list) and len(stored) <= len(one.fields):
        keys = [field.key for field in one.fields]
        return dict(zip(keys, stored, strict=False)), dict(zip(keys, loaded, strict=False))
    return None


def _with_defaults(plain: dict[Any, Any]) -> dict[Any, Any]:
    """A model stores its unset fields apart from the others."""
    return {key: value for key, value in (plain.get(DEFAULTS, {}) | plain).items() if key not in METADATA}


def _key_in(plain: dict[Any, Any], field: Field) -> str | None:
    return next((key for key in field.keys if key in plain), None)


def _item_type(one: Type) -> Type:
    if isinstance(one, Entries):
        return one.value
    return one.item if isinstance(one, Items) else Scalar.ANY


def _paired_items(one: Type, stored: object, loaded: object) -> Iterable[tuple[object, object]] | None:
    """None unless both are lists of one length, or dicts with the same keys."""
    if isinstance(stored, dict) and isinstance(loaded, dict):
        return [(stored[key], loaded[key]) for key in stored] if stored.keys() == loaded.keys() else None
    if not (isinstance(stored, list) and isinstance(loaded, list)) or len(stored) != len(loaded):
        return None
    return (
        _paired_members(stored, loaded) if isinstance(one, Items) and one.is_set else zip(stored, loaded, strict=True)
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
