"""Reads data that was written before its pydantic class gained aliases.

A field is written under the key that pydantic reads. So older data has its name, which pydantic would now ignore.
Pydantic's own `by_name` does not reach into a custom `__init__`, and would let a field take another field's alias.
"""

from __future__ import annotations

from functools import lru_cache, partial
from typing import Any

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.models import METADATA, Model
from dbgrains.serialization.nodes import NODES_MAX, Entries, Items, Node, Untyped
from dbgrains.serialization.records import Field, Record
from dbgrains.serialization.writer_source import put


@lru_cache(maxsize=NODES_MAX)
def has_aliases(tree: Node) -> bool:
    """False if `with_aliases` never changes a value of this type."""
    return any(map(fields_read_by_name, tree.walk()))


@lru_cache(maxsize=NODES_MAX)
def fields_read_by_name(node: Node) -> dict[str, Field]:
    """The aliased fields of a class whose names can mean nothing else in its data."""
    if not (isinstance(node, Model | Record) and node.in_model):
        return {}
    if api.WHOLE in api.decorated(node.cls).validated:  # it sees the raw keys, and may convert old data itself
        return {}
    if api.config_of(node.cls).get("extra") == "allow" and not node.mode.is_stored:
        return {}  # a call omits an unset field, so its name would be that of an extra
    taken = {key for field in node.fields for key in _input_keys(field)}
    return {field.name: field for field in node.fields if field.name not in taken}


def with_aliases(tree: Node, plain: Any, *, for_merge: bool = False) -> Any:
    """Return `plain`, with each field that it has only by name moved to its alias.

    `for_merge` leaves each field only under the key that is written. Another of its keys would otherwise be kept as an
    unknown field, and its stale value would be read by a version of the class that prefers that key.
    """
    if type(plain) not in (dict, list) or not (for_merge or has_aliases(tree)):
        return plain
    node, moved = _reader_of(tree, plain), partial(with_aliases, for_merge=for_merge)
    if isinstance(node, Model) and node.is_root:
        return moved(node.fields[0].node, plain)
    if isinstance(plain, dict):
        if isinstance(node, Entries):
            return {key: moved(node.item, item) for key, item in plain.items()}
        return _object_with_aliases(node, plain, for_merge=for_merge) if isinstance(node, Model | Record) else plain
    if isinstance(node, Items) and not node.is_fixed:
        return [moved(node.items[0], item) for item in plain]
    if isinstance(node, Items | Record):  # a tuple, or a class that is stored as one
        start = 1 if isinstance(node, Record) and node.tag_field else 0
        items = [*plain[:start], *map(moved, node.children, plain[start:])]
        return items + plain[len(items) :]
    return plain


def _object_with_aliases(node: Model | Record, plain: dict[Any, Any], *, for_merge: bool) -> dict[Any, Any]:
    plain = _with_one_key_per_field(node, plain) if for_merge else plain
    result, by_name = dict(plain), fields_read_by_name(node)
    for name in by_name.keys() & plain.keys():
        field = by_name[name]
        if plain.keys().isdisjoint(_input_keys(field)):
            put(result, field.keys, with_aliases(field.node, result.pop(name), for_merge=for_merge))
    for key, inner in _nested_fields(node, for_merge):
        if key in plain:
            result[key] = with_aliases(inner, plain[key], for_merge=for_merge)
    return result


def _with_one_key_per_field(node: Model | Record, plain: dict[Any, Any]) -> dict[Any, Any]:
    result, written = dict(plain), {field.keys[0] for field in node.fields}
    for field in node.fields if node.in_model else ():
        if field.info is not None and len(field.keys) == 1:
            key = field.keys[0]
            aliases = [one for one in api.plain_aliases(field.info) if one == key or one not in written]
            if values := [result.pop(one) for one in (*aliases, key) if one in result]:
                result[key] = values[0]  # the one that pydantic reads
    return result


@lru_cache(maxsize=NODES_MAX)
def _nested_fields(node: Model | Record, for_merge: bool) -> list[tuple[str | int, Node]]:
    fields = (field for field in node.fields if len(field.keys) == 1)
    return [(field.keys[0], field.node) for field in fields if for_merge or has_aliases(field.node)]


def _input_keys(field: Field) -> list[str | int]:
    return [field.keys[0], *(api.alias_choices(field.info) if field.info else ())]


def _reader_of(tree: Node, plain: Any) -> Node | None:
    """The member of a union to which `plain` belongs, by its tags or else by its keys. None if that is ambiguous."""
    nodes = tree.alternatives
    for is_candidate in (_has_shape_and_tags, _knows_all_keys):
        if len(nodes) > 1:
            nodes = [node for node in nodes if is_candidate(node, plain)]
    return nodes[0] if len(nodes) == 1 else None


def _has_shape_and_tags(node: Node, plain: Any) -> bool:
    if isinstance(node, Untyped) or (isinstance(node, Model) and node.is_root):
        return True
    if isinstance(plain, list):
        return node.wire_type == "array"
    if not isinstance(node, Model | Record):
        return isinstance(node, Entries)
    for field in node.fields:
        tag = plain.get(field.keys[0], plain.get(field.name))
        if tag is not None and field.literals and tag not in [getattr(one, "value", one) for one in field.literals]:
            return False
    return True


def _knows_all_keys(node: Node, plain: Any) -> bool:
    if isinstance(plain, list) or not isinstance(node, Model | Record) or (isinstance(node, Model) and node.is_root):
        return True
    known = METADATA | {key for field in node.fields for key in (field.name, *_input_keys(field))}
    return known.issuperset(plain) or api.config_of(node.cls).get("extra") == "allow"
