"""Reads a pydantic field by its name if its alias finds nothing. Start with `read_with_fallback`.

Pydantic first gets the data as it is, because the application may have changed a key on purpose: a validator converts
`price` to `priceCents`, or `address_v2` has a type to which the old `address` does not convert.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Set
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.aliases import (
    FieldId,
    fields_read_by_name,
    fields_with_only_name,
    has_aliases,
    rewritten,
    with_aliases,
)
from dbgrains.serialization.models import Model
from dbgrains.serialization.nodes import NODES_MAX, Node
from dbgrains.serialization.records import Field, Record
from dbgrains.serialization.union_members import input_keys


class Reading(NamedTuple):
    value: Any
    plain: Any
    """The data from which pydantic has created `value`."""
    moved: Set[FieldId] = frozenset()
    """The fields that were read by name."""


class KeyUsage:
    """The keys under which some data has its aliased fields."""

    def __init__(self, tree: Node, plain: object) -> None:
        self.by_name: dict[FieldId, Field] = {}
        """The fields that at least one object has only by name."""
        self.alias_counts = Counter[FieldId]()
        """The number of objects that have each field under an alias."""
        rewritten(tree, plain, self._add, has_aliases, follows_names=True)

    def _add(self, _: Node, node: Node, plain: Any) -> Any:
        if isinstance(plain, dict):
            self.by_name |= {(node.cls, field.name): field for field in fields_with_only_name(node, plain)}
            for name, field in fields_read_by_name(node).items():
                self.alias_counts[node.cls, name] += not plain.keys().isdisjoint(input_keys(field))
        return plain


def read_with_fallback(tree: Node, plain: object, validate: Callable[[object], object]) -> Reading:
    """Validate `plain`. Retry with names moved to their aliases if that fails, or ignores a field that has its name.

    If both readings fail, the first error stands.
    """
    usage = KeyUsage(tree, plain)
    named = set(usage.by_name)
    if not named:
        return Reading(validate(plain), plain)
    convertible = {field for field in named if field[0] in _classes_below_validators(tree)}
    try:
        first = _read_copy(plain, validate)
    except Exception:
        moved = named - convertible or named  # a validator keeps its keys, unless the data is invalid with them
        with suppress(Exception):  # a validator may raise anything
            retry = read_with_fallback(tree, with_aliases(tree, plain, moved), validate)
            return retry._replace(moved=moved | set(retry.moved))
        raise
    ignored = named - _converted(first.value, convertible, usage)

    def read_by_name(moved: set[FieldId]) -> Reading:
        return _read_copy(with_aliases(tree, plain, moved), validate)._replace(moved=moved) if moved else first

    # Only a field with a new key may drop an invalid value. Any other must raise, or a save would store its default.
    rekeyed = [one for one, field in reversed(usage.by_name.items()) if one in ignored and _has_new_key(field)]
    for moved in (ignored, *(ignored - {one} for one in rekeyed)) if rekeyed else ():
        with suppress(Exception):
            return read_by_name(moved)
    return read_by_name(ignored.difference(rekeyed))


def _has_new_key(field: Field) -> bool:
    """False if the alias is only another spelling of the name, as `storeCredit` is of `store_credit`."""
    name, alias = ("".join(filter(str.isalnum, str(key))).lower() for key in (field.name, field.keys[0]))
    return name != alias


def _read_copy(plain: object, validate: Callable[[object], object]) -> Reading:
    """A validator may mutate its input, which another reading still needs."""
    copy = _copied(plain)
    return Reading(validate(copy), copy)


def _copied(plain: Any) -> object:
    if type(plain) is dict:
        return {key: _copied(part) for key, part in plain.items()}
    return list(map(_copied, plain)) if type(plain) is list else plain


@lru_cache(maxsize=NODES_MAX)
def _classes_below_validators(tree: Node) -> frozenset[type]:
    """The classes whose data passes through the application's code before pydantic reads it.

    Only that code can convert an old key. Any other class ignores it, even if an `after` validator then sets the field.
    """
    seen_raw: list[Node] = []
    for node in tree.walk():
        if node.markers & api.VALIDATORS or (isinstance(node, Model) and _has_custom_constructor(node.cls)):
            seen_raw.append(node)
        elif isinstance(node, Model | Record):
            validated = api.decorated(node.cls).validated
            seen_raw += [field.node for field in node.fields if validated & {field.name, api.WHOLE}]
    return frozenset(one.cls for node in seen_raw for one in node.walk() if fields_read_by_name(one))


def _has_custom_constructor(cls: Any) -> bool:
    return api.has_own_validate(cls) or "pydantic" not in cls.__init__.__module__


def _converted(value: object, candidates: set[FieldId], usage: KeyUsage) -> set[FieldId]:
    """The `candidates` that are set in more objects of `value` than had their aliases, and so were converted.

    Objects are counted, not compared with their data, because a validator may reorder or regroup them.
    """
    set_counts = Counter[FieldId]()
    for one in _objects_in(value) if candidates else ():
        for cls, name in candidates:
            set_counts[cls, name] += cls in type(one).__mro__ and _is_set(one, usage.by_name[cls, name])
    return {field for field in candidates if set_counts[field] > usage.alias_counts[field]}


def _is_set(owner: Any, field: Field) -> bool:
    if api.is_model(type(owner)):  # with `extra="allow"`, an ignored name is listed as set too
        return field.name in owner.model_fields_set and field.name not in (owner.model_extra or ())
    # A dataclass does not record which fields were set.
    declared = owner.__dataclass_fields__[field.name]
    declared = declared.default if api.is_field_info(declared.default) else declared
    has_factory = callable(declared.default_factory)
    return not has_factory and bool(getattr(owner, field.name, declared.default) != declared.default)


def _objects_in(value: object) -> Iterator[object]:
    """Each model and dataclass in `value`, once: a validator may link a child to its parent."""
    todo: list[Any] = [value]
    seen: set[int] = set()
    for one in todo:  # grows during the loop
        if id(one) in seen:
            continue
        seen.add(id(one))
        if isinstance(one, dict | list | tuple | set | frozenset | deque):
            todo += one.values() if isinstance(one, dict) else one
        elif api.is_model(type(one)):
            yield one
            todo += vars(one).values()
        elif names := getattr(type(one), "__dataclass_fields__", None):
            yield one
            todo += [getattr(one, name, None) for name in names]
