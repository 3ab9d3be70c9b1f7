"""Finds the member of a union to which plain data belongs, without decoding it. The data may be old or invalid."""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.models import DEFAULTS, METADATA, Model
from dbgrains.serialization.nodes import NODES_MAX, Entries, Node, Untyped
from dbgrains.serialization.records import Field, Record


def members_for(plain: object, members: Sequence[Node]) -> Sequence[Node]:
    """The members that a dict or list fits best: by its shape, then by its tags, and then by its keys.

    Several remain if the data cannot tell them apart, and all if it fits none. A dict may have the keys of the plain
    form, or the names of the fields.
    """
    if len(members) > 1:
        members = [member for member in members if _has_shape_of(plain, member)] or members
    if len(members) > 1 and isinstance(plain, dict):
        members = [member for member in members if _has_tags_of(plain, member)] or members
        members = _by_keys(plain, members)
    return members


def is_object_class(node: Node) -> bool:
    """True for a class whose plain form is a dict of its fields."""
    return not node.is_root if isinstance(node, Model) else isinstance(node, Record) and not node.is_array


@lru_cache(maxsize=NODES_MAX)
def tags_of(node: Model | Record) -> Mapping[str | int, tuple[object, ...]]:
    """The values that each `Literal` field, and the tag of a Struct, may have in the plain form, by their keys."""
    tags = {
        field.keys[0]: tuple(getattr(literal, "value", literal) for literal in field.literals)
        for field in node.fields
        if field.literals
    }
    return {**tags, node.tag_field: (node.struct.tag,)} if isinstance(node, Record) and node.tag_field else tags


def input_keys(field: Field) -> list[str | int]:
    """The keys under which pydantic looks for a field."""
    return [field.keys[0], *(api.alias_choices(field.info) if field.info else ())]


def _has_shape_of(plain: object, member: Node) -> bool:
    if isinstance(member, Untyped) or (isinstance(member, Model) and member.is_root):
        return True
    if isinstance(plain, dict):
        return isinstance(member, Entries) or is_object_class(member)
    return member.wire_type == "array" or (isinstance(member, Record) and member.is_array)


def _has_tags_of(plain: dict[Any, Any], member: Node) -> bool:
    """A missing tag fits, because its field may have a default."""
    if not isinstance(member, Model | Record):
        return True
    names = {field.keys[0]: field.name for field in member.fields}
    unset = plain[DEFAULTS] if isinstance(plain.get(DEFAULTS), dict) else {}
    for key, allowed in tags_of(member).items():
        name = names.get(key, key)
        tag = plain.get(key, plain.get(name, unset.get(name)))
        if tag is not None and tag not in allowed:
            return False
    return True


def _by_keys(plain: dict[Any, Any], members: Sequence[Node]) -> Sequence[Node]:
    """Keep the classes with the fewest unknown keys. A mapping takes any key, and wins if no class knows any."""
    unknown: dict[Node, int] = {
        member: _unknown_keys(plain, member)
        for member in members
        if isinstance(member, Model | Record) and is_object_class(member)
    }
    fewest = min(unknown.values(), default=0)
    has_mapping = len(unknown) < len(members)
    if has_mapping and plain and fewest == len(plain):
        return [member for member in members if member not in unknown]
    return [member for member in members if unknown.get(member, fewest) == fewest]


def _unknown_keys(plain: dict[Any, Any], member: Model | Record) -> int:
    return 0 if member.extra_items else len(plain.keys() - _known_keys(member))


@lru_cache(maxsize=NODES_MAX)
def _known_keys(member: Model | Record) -> frozenset[object]:
    keys = (key for field in member.fields for key in (field.name, *input_keys(field)))
    return frozenset((*keys, *tags_of(member), *METADATA))
