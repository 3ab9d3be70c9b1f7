"""Finds the fields that data has by name, because it was written before its pydantic class gained aliases.

A field is written under the key that pydantic reads. So older data has its name, which pydantic would now ignore.
Pydantic's own `by_name` does not reach into a custom `__init__`, and would let a field take another field's alias.
`name_fallback` decides which of these fields are moved to their aliases.
"""

from collections.abc import Callable, Collection, Container
from functools import lru_cache
from typing import Any

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.models import DEFAULTS, Model
from dbgrains.serialization.nodes import NODES_MAX, Entries, Items, Node
from dbgrains.serialization.records import Field, Record
from dbgrains.serialization.union_members import input_keys, members_for
from dbgrains.serialization.writer_source import put

type FieldId = tuple[type, str]
"""A class, and the name of one of its fields."""

type Change = Callable[[Node, Node, Any], Any]
"""Gets a position's node, the member of its union that reads the data there, and that data. Returns the new data."""


@lru_cache(maxsize=NODES_MAX)
def has_aliases(tree: Node) -> bool:
    """False if `with_aliases` never changes a value of this type."""
    return any(map(fields_read_by_name, tree.walk()))


@lru_cache(maxsize=NODES_MAX)
def fields_read_by_name(node: Node) -> dict[str, Field]:
    """The aliased fields of a class whose names can mean nothing else in its data."""
    if not (isinstance(node, Model | Record) and node.in_model):
        return {}
    if has_raw_validator(node.cls) and api.WHOLE in api.decorated(node.cls).serialized:
        return {}  # its keys may be its serializer's
    if api.config_of(node.cls).get("extra") == "allow" and not node.mode.is_stored:
        return {}  # a call omits an unset field, so its name would be that of an extra
    taken = {key for field in node.fields for key in input_keys(field)}
    return {field.name: field for field in node.fields if field.name not in taken}


def has_raw_validator(cls: type) -> bool:
    """True for a class with a `before` or `wrap` model validator, which may convert old data itself."""
    return api.WHOLE in api.decorated(cls).validated


def names_surely_read(node: Node) -> Collection[str]:
    """The `fields_read_by_name` on which a check may rely, without running the validator of their class."""
    names = fields_read_by_name(node)
    return () if names and has_raw_validator(node.cls) else names


def fields_with_only_name(node: Node, plain: dict[Any, Any]) -> list[Field]:
    """The fields that the data of one object has by name, and under none of their aliases."""
    keys = plain.keys()
    return [field for field, aliases in _aliases_in(node) if field.name in keys and keys.isdisjoint(aliases)]


@lru_cache(maxsize=NODES_MAX)
def _aliases_in(node: Node) -> list[tuple[Field, list[str | int]]]:
    return [(field, input_keys(field)) for field in fields_read_by_name(node).values()]


class NameSearch:
    """A fast test for the name of any aliased field. It spares current data the slower walk along its types."""

    def __init__(self, tree: Node) -> None:
        nodes = list(tree.walk())
        self._names = frozenset(name for node in nodes for name in fields_read_by_name(node))
        fields = (field for node in nodes if isinstance(node, Model | Record) for field in node.fields)
        self._nested_keys = frozenset(field.keys[0] for field in fields if has_aliases(field.node))
        self._follows_any_key = any(isinstance(node, Entries) and has_aliases(node) for node in nodes)

    def finds_name_in(self, plain: object) -> bool:
        nested_keys, follows_any_key = self._nested_keys, self._follows_any_key
        level: list[Any] = [plain]
        while level:
            objects = [item for item in level if type(item) is dict]
            keys = set[object]().union(*objects)
            if not self._names.isdisjoint(keys):
                return True
            level = [item for container in level if type(container) is list for item in container]
            if follows_any_key:  # `DEFAULTS` always has names
                level += [item[key] for item in objects for key in item if key != DEFAULTS]
            else:
                level += [item[key] for key in nested_keys & keys for item in objects if key in item]
        return False


def with_aliases(tree: Node, plain: Any, chosen: Container[FieldId], followed: Container[FieldId] = ()) -> Any:
    """Return `plain`, with each `chosen` field that it has only by name moved to its alias."""

    def move(_: Node, node: Node, data: Any) -> Any:
        if not isinstance(data, dict):
            return data
        result = dict(data)
        for field in fields_with_only_name(node, data):
            if (node.cls, field.name) in chosen:
                part, is_alias_path = result.pop(field.name), len(field.keys) > 1  # `rewritten` follows no path
                put(result, field.keys, with_aliases(field.node, part, chosen, followed) if is_alias_path else part)
        return result

    return rewritten(tree, plain, move, has_aliases, followed)


def rewritten(
    tree: Node, plain: Any, change: Change, is_wanted: Callable[[Node], bool], followed: Container[FieldId] = ()
) -> Any:
    """Apply `change` to each dict and list in `plain` whose position `is_wanted`, outermost first.

    Data that `change` leaves under the name of an aliased field is skipped, unless that field is `followed`.
    """
    if type(plain) not in (dict, list) or not is_wanted(tree) or (node := _reader_of(tree, plain)) is None:
        return plain

    def descend(inner: Node, part: object) -> Any:
        return rewritten(inner, part, change, is_wanted, followed)

    plain = change(tree, node, plain)
    if isinstance(node, Model) and node.is_root:
        return descend(node.fields[0].node, plain)
    if isinstance(plain, dict):
        if isinstance(node, Entries):
            return {key: descend(node.item, item) for key, item in plain.items()}
        if not isinstance(node, Model | Record):
            return plain
        parts = _wanted_parts(node, is_wanted)
        if isinstance(node, Record) and node.extra_items:
            parts = parts | dict.fromkeys(node.extras_of(plain), node.extra_items)
        for field, aliases in _aliases_in(node):
            if (node.cls, field.name) in followed and plain.keys().isdisjoint(aliases):
                parts = parts | {field.name: field.node}
        return plain | {key: descend(inner, plain[key]) for key, inner in parts.items() if key in plain}
    if isinstance(node, Items) and not node.is_fixed:
        return [descend(node.items[0], item) for item in plain]
    if isinstance(node, Items | Record):  # a tuple, or a class that is stored as one
        start = 1 if isinstance(node, Record) and node.tag_field else 0
        items = [*plain[:start], *map(descend, node.children, plain[start:])]
        return items + plain[len(items) :]
    return plain


@lru_cache(maxsize=NODES_MAX)
def _wanted_parts(node: Model | Record, is_wanted: Callable[[Node], bool]) -> dict[str | int, Node]:
    return {field.keys[0]: field.node for field in node.fields if len(field.keys) == 1 and is_wanted(field.node)}


def _reader_of(tree: Node, plain: Any) -> Node | None:
    """The member of a union to which `plain` belongs. None if that is ambiguous."""
    members = members_for(plain, tree.alternatives)
    return members[0] if len(members) == 1 else None
