"""Finds the objects in a value level by level, which runs no Python code for each object.

Encode the value first. That rejects a cycle, which would make the first levels grow exponentially.
"""

import datetime
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, compress
from operator import attrgetter
from typing import Any, Final

from dbgrains.serialization.classes import CONTAINERS, SCALAR_TYPES, reader_of_parts
from dbgrains.serialization.plain import TwoForms
from dbgrains.util.introspection import items_in

_CONTAINERS: Final = frozenset(CONTAINERS) - {deque}
"""The containers of which nothing but their class is lost. A deque has a `maxlen`."""

PLAIN: Final = _CONTAINERS | SCALAR_TYPES - {datetime.datetime, datetime.time}

_BUILT_IN: Final = frozenset(cls for cls in PLAIN if cls.__module__ == "builtins")

_JSON_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})

_JSON: Final = _JSON_SCALARS | {list, dict}

_UNCHECKED_LEVELS: Final = 20
"""Below this depth, containers are deduplicated too. A serializer may have hidden a cycle from the encoder."""


def objects_in(values: list[Any], skipped: frozenset[type] = PLAIN) -> Iterator[tuple[type, list[Any]]]:
    """Yield the objects in `values` that are not of a `skipped` class, grouped by depth and class."""
    level, depth = values, 0
    seen: set[int] = set()
    while level:
        if (depth := depth + 1) > _UNCHECKED_LEVELS:
            level = _unseen(level, seen)
        classes = set(map(type, level))
        if classes <= skipped:
            level = [] if classes.isdisjoint(_CONTAINERS) else items_in(_containers_in(level, classes))
            continue
        parts = items_in(_containers_in(level, classes))
        for cls in classes - skipped:
            objects = [item for item in level if type(item) is cls] if len(classes) > 1 else level
            yield cls, objects
            if (parts_of := _plain_forms if cls is TwoForms else reader_of_parts(cls)) is not None:
                parts += parts_of(objects if depth > _UNCHECKED_LEVELS else _unseen(objects, seen))
        level = parts


def is_json(values: list[object]) -> bool:
    """True for only lists, dicts, bytes and the scalars of JSON, if they are too shallow to fail a decoder."""
    level = values
    for _ in range(_UNCHECKED_LEVELS):
        if _JSON_SCALARS.issuperset(classes := set(map(type, level))):
            return True
        if not classes <= _JSON:
            return False
        level = items_in(level)
    return False


def are_json_objects(dicts: list[Any]) -> bool:
    """`is_json` for dicts whose keys must be strings."""
    parts = items_in(dicts)
    has_only_values = len(parts) == sum(map(len, dicts))  # `items_in` omits the keys only if all of them are strings
    return (has_only_values or {str}.issuperset(map(type, chain.from_iterable(dicts)))) and is_json(parts)


def _containers_in(level: list[Any], classes: set[type]) -> Iterable[object]:
    """Built-in scalars refer to nothing, so they need not be removed."""
    if classes <= _BUILT_IN:
        return level
    return compress(level, map(_CONTAINERS.__contains__, map(type, level)))


def _unseen(objects: list[Any], seen: set[int]) -> list[Any]:
    by_id = dict(zip(map(id, objects), objects, strict=True))
    for key in seen.intersection(by_id):
        del by_id[key]
    seen.update(by_id)
    return list(by_id.values())


def _plain_forms(objects: list[Any]) -> Iterable[object]:
    return map(attrgetter("plain"), objects)
