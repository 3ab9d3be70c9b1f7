"""Finds state that would load as something else, although its fields round-trip.

Stored bytes lack an object's subclass, and its attributes that are not fields. An `_Outline` lists those
for one value, and is usually empty. Otherwise the value is decoded and the two outlines are compared, because a
validator or `__post_init__` may restore both.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from inspect import getattr_static
from itertools import islice
from typing import Any, Final, NamedTuple

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.classes import CONTAINERS, MAPPINGS
from dbgrains.serialization.models import Model
from dbgrains.serialization.nodes import Container, Entries, Items, Node, Untyped
from dbgrains.serialization.protobuf import ProtobufNode
from dbgrains.serialization.records import Record
from dbgrains.state.checks import mistakes
from dbgrains.state.tracking.object_graph import is_mutable
lazy from dbgrains.state.encoding.versioned import VersionedCodec

OBJECTS_MAX: Final = 300
"""The objects of one value that are examined, the outermost first."""

ITEMS_MAX: Final = 50
"""The items of one collection that are examined: the first and the last ones, which are usually the newest."""

COMPARISONS_MAX: Final = 2_000
"""For all attributes of one value together. An attribute may lead to all of an application's data."""

DECODED_BYTES_MAX: Final = 256_000

_MISSING: Final = sentinel("_MISSING")

type Stored = tuple["VersionedCodec", object]


class Difference(NamedTuple):
    state: str
    mistake: mistakes.Mistake
    found: str
    """Names of classes and attributes. Values and dict keys may be secret."""


class _Position(NamedTuple):
    path: tuple[int, ...]
    label: str
    """The nearest field, such as "Board.players"."""


def differences_after_load(stored: Iterable[Stored], caller: object) -> list[Difference]:
    """Check a grain's values, and some of its map entries and list items."""
    found: list[Difference] = []
    for codec, value in stored:
        if is_mutable(value):
            with suppress(Exception):  # the application's code may raise anything, and a check must not fail its call
                found += _Outline(codec, value).differences(caller)
    return found


class _Outline:
    """What one value has in memory that its bytes lack."""

    def __init__(self, codec: VersionedCodec, value: object) -> None:
        self._codec, self._value = codec, value
        self.objects: dict[_Position, object] = {}
        self._subclasses: list[_Position] = []
        self._attributes: list[tuple[_Position, str, object]] = []
        todo = [(_Position((), codec.state), codec.node, value)]
        for position, declared, part in todo:  # grows during the loop
            node = declared.resolved(part)
            if isinstance(node, Untyped) and type(part) in (dict, list):
                node = node.mode.node(type(part))
            if isinstance(node, Container | Record | Model | ProtobufNode):
                self._add(position, node, part)
                todo += islice(_mutable_parts(position, node, part), OBJECTS_MAX - len(todo))

    def _add(self, position: _Position, node: Node, part: object) -> None:
        cls: Any = type(part)
        self.objects[position] = part
        if node.cls in cls.__mro__[1:] and not (api.is_model(cls) and api.generic_origin(cls) is node.cls):
            self._subclasses.append(position)
        elif isinstance(node, Record | Model):
            self._attributes += [(position, *attribute) for attribute in _other_attributes(part).items()]

    def differences(self, caller: object) -> Iterator[Difference]:
        if not (self._subclasses or self._attributes):
            return
        codec = self._codec
        if (snapshot := codec.snapshot(self._value)) is None or len(snapshot) > DECODED_BYTES_MAX:
            return
        loaded = _Outline(codec, codec.decode(snapshot, caller)).objects
        for position in self._subclasses:
            if position in loaded and (cls := type(self.objects[position])) is not type(loaded[position]):
                yield Difference(codec.state, mistakes.SUBCLASS, f"{cls.__name__} in {position.label}")
        pairs = (
            (f"{type(loaded[position]).__name__}.{name}", value, getattr(loaded[position], name, _MISSING))
            for position, name, value in self._attributes
            if position in loaded
        )
        if attribute := _first_unequal(pairs):
            yield Difference(codec.state, mistakes.UNSTORED_ATTRIBUTE, attribute)


def _mutable_parts(position: _Position, node: Node, value: object) -> Iterator[tuple[_Position, Node, object]]:
    """The direct parts of `value`, except for scalars, and for the items of a set, which have no position."""
    parts: Iterable[tuple[str, Node, object]] = ()
    if isinstance(node, Record | Model):
        parts = ((node.cls.__name__ + step, inner, part) for step, inner, part in node.parts(value))
    elif isinstance(node, Entries) and isinstance(value, MAPPINGS):
        parts = ((position.label, node.item, item) for item in _both_ends(value.values()))
    elif isinstance(node, Items) and isinstance(value, list | tuple | deque):
        parts = ((position.label, inner, item) for _, inner, item in node.parts(_both_ends(value)))
    for index, (label, inner, part) in enumerate(parts):
        if is_mutable(part):
            yield _Position((*position.path, index), label), inner, part


def _both_ends(items: Any) -> list[object]:
    if len(items) <= ITEMS_MAX:
        return list(items)
    return [*islice(items, ITEMS_MAX // 2), *islice(reversed(items), ITEMS_MAX // 2)]


def _other_attributes(value: object) -> dict[str, object]:
    """The attributes that are not fields. Those of a descriptor, such as a cached property, are its own concern."""
    cls = type(value)
    attributes = getattr(value, "__dict__", {}) | ((getattr(value, api.PRIVATE) if api.is_model(cls) else None) or {})
    names = attributes.keys() - (field_names(cls) or ())
    return {
        name: attributes[name]
        for name in sorted(names)
        if not name.startswith("__") and not hasattr(getattr_static(cls, name, None), "__get__")
    }


def _first_unequal(pairs: Iterable[tuple[str, Any, Any]]) -> str | None:
    """The name of the first pair whose values differ. Objects without fields, such as locks, are compared by class.

    `==` has no time limit, and is false for two locks.
    """
    todo, seen = list(islice(pairs, COMPARISONS_MAX)), set[tuple[int, int]]()
    for name, one, other in todo:  # grows during the loop
        if one is not other and (id(one), id(other)) not in seen:
            seen.add((id(one), id(other)))
            if not _is_shallowly_equal(one, other):
                return name
            todo += [(name, *pair) for pair in islice(_paired_parts(one, other), COMPARISONS_MAX - len(todo))]
    return None


def _is_shallowly_equal(one: Any, other: Any) -> bool:
    if isinstance(one, float) and isinstance(other, int | float):  # a running total rounds unlike a recomputed one
        return math.isclose(one, other, abs_tol=1e-9) or (math.isnan(one) and math.isnan(other))
    if not (is_mutable(one) or is_mutable(other)):
        return bool(one == other)
    is_collection = isinstance(one, CONTAINERS)
    return type(one) is type(other) and (not is_collection or len(one) == len(other))


def _paired_parts(one: Any, other: Any) -> Iterable[tuple[object, object]]:
    if isinstance(one, MAPPINGS):
        return ((item, other.get(key, _MISSING)) for key, item in one.items())
    if isinstance(one, list | tuple | deque):
        return zip(one, other, strict=True)
    return ((getattr(one, name, None), getattr(other, name, None)) for name in field_names(type(one)) or ())
