"""Finds the unknown fields that a save drops from an object that still exists, so that it can be refused.

Stored objects have no identity, so a changed or moved object looks like one removal and one insertion. The two count
as one object if they have the same path, or share a value that no other stored object has in that field, such as an id.
That is enough to fail a save, but not to keep a field that newer code reads: it could go to the wrong object.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator
from functools import reduce
from typing import Final, NamedTuple, Protocol

import msgspec

from dbgrains.core.cluster.extensions import Slot
from dbgrains.model.identity import ClusterIdentity
from dbgrains.serialization.models import NOT_SET

type _Path = tuple[Hashable, ...]
type _Object = dict[Hashable, object]


class Dropped(NamedTuple):
    key: str
    value: object
    heir: _Object | None
    """The saved object, if it has both the path and a unique string of the stored one."""


class FieldGuard(Protocol):
    def check_dropped(self, grain: ClusterIdentity, state: str, fields: Iterable[Dropped]) -> None:
        """Raise if a save of `state` must not drop these fields."""


FIELD_GUARD: Final[Slot[FieldGuard]] = Slot("field guard")
"""Only a member with a schema record has one."""


def dropped_fields(saved: object, stored: object, known: object, tags: Collection[str]) -> list[Dropped]:
    """The fields that such objects lose if `saved` replaces `stored`. All values are plain data.

    `known` is what this version of the class has kept of `stored`. `tags` distinguish the classes of a union.
    """
    removed, inserted = _removed_and_inserted(stored, saved)
    losses = {}
    for path, old in removed.items():
        if isinstance(kept := reduce(_child, path, known), dict):
            losses[path] = old.keys() - kept.keys() - inserted.get(path, {}).keys() - {NOT_SET}
    if not any(losses.values()):
        return []

    occurrences = Counter(field for _, part in _differing(stored, None) for field in _scalar_fields(part))
    by_id = {field: item for item in inserted.values() for field in _scalar_fields(item) if occurrences[field] == 1}
    dropped: list[Dropped] = []
    for path, names in losses.items():
        old = removed[path]
        in_place = inserted.get(path)
        has_same_id = any(by_id.get(scalar) is in_place for scalar in _scalar_fields(old) if type(scalar[1]) is not int)
        for new in filter(None, (in_place, *map(by_id.get, _scalar_fields(old)))):
            is_same_class = old.keys() - names - {NOT_SET} <= new.keys() and all(old.get(t) == new.get(t) for t in tags)
            if is_same_class:
                heir = new if new is in_place and has_same_id else None
                dropped += [Dropped(str(name), old[name], heir) for name in sorted(names - new.keys(), key=str)]
    return dropped


def _removed_and_inserted(stored: object, saved: object) -> tuple[dict[_Path, _Object], dict[_Path, _Object]]:
    """The objects that only `stored` has, and those that only `saved` has. An intact object may have any path."""
    old = {msgspec.msgpack.encode(part): (path, part) for path, part in _differing(stored, saved)}
    new = {msgspec.msgpack.encode(part): (path, part) for path, part in _differing(saved, stored)}
    return dict(old[item] for item in old if item not in new), dict(new[item] for item in new if item not in old)


def _differing(data: object, other: object, path: _Path = ()) -> Iterator[tuple[_Path, _Object]]:
    """The objects in `data` that `other` does not have at the same path."""
    if not isinstance(data, dict | list) or data == other:
        return
    if isinstance(data, dict):
        yield path, data
    for key, child in data.items() if isinstance(data, dict) else enumerate(data):
        yield from _differing(child, _child(other, key), (*path, key))


def _child(data: object, key: Hashable) -> object:
    if isinstance(data, list):
        return data[key] if isinstance(key, int) and 0 <= key < len(data) else None
    return data.get(key) if isinstance(data, dict) else None


def _scalar_fields(data: _Object) -> Iterator[tuple[Hashable, object]]:
    return ((name, value) for name, value in data.items() if value and type(value) in (str, int, bytes))
