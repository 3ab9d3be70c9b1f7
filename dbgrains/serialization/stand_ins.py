"""Applies `stored_names` to a value that is encoded without an annotation, such as a signal or a step's argument.

msgspec would write the attributes' names. So each dataclass with stored names is replaced by a *stand-in*: a Struct
that encodes to the bytes from before the rename. A dict would not, because the encoder of a digest sorts its keys.
"""

import operator
from collections.abc import Collection
from copy import copy
from functools import lru_cache
from itertools import compress
from typing import Any, Final

import msgspec

from dbgrains.serialization.after_decode import with_field
from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.classes import COLLECTIONS, CONTAINERS, MAPPINGS
from dbgrains.serialization.pydantic_api import is_model
from dbgrains.serialization.records import renamed_records
from dbgrains.serialization.stored_names import stored_names
from dbgrains.serialization.tree import node_of
from dbgrains.util.introspection import items_in

_PLAIN: Final = frozenset({dict, list, tuple, str, bytes, int, float, bool, type(None)})

_LEVELS_MAX: Final = 100
"""A search gives up below this depth, because attributes that are not encoded may form a cycle."""

_FAST_LEVELS: Final = 20
"""Below this depth, each level is deduplicated, or such a cycle could multiply its values."""


def with_stand_ins(value: Any) -> Any:
    """Return `value` with stand-ins, for an encoder only. Copies only the containers and objects that change."""
    cls: type = type(value)
    if not _may_need_stand_ins(cls) or not _may_have_stored_names(value):
        return value
    try:
        return _replaced(value)
    except RecursionError:  # a cycle, which the encoder reports
        return value


def _may_have_stored_names(value: object) -> bool:
    """Searches level by level. Unlike `_replaced`, that runs no Python code for each dict or list."""
    try:  # the fastest test for a cycle of dicts and lists, which would multiply them in each level
        msgspec.msgpack.encode(value, enc_hook=id)
    except Exception:  # noqa: BLE001 - the caller's own encoder reports it
        return True
    level = [value]
    for depth in range(_LEVELS_MAX):
        classes = set(map(type, level))
        wanted = set(filter(_may_need_stand_ins, classes))
        if not wanted or any(map(stored_names, wanted)):
            return bool(wanted)
        level = items_in(level) if classes <= _PLAIN and depth < _FAST_LEVELS else _parts_of(level, wanted)
    return True


def _parts_of(values: list[object], classes: set[type]) -> list[object]:
    """The items and fields of those `values` that have one of these classes. Each value is visited once."""
    chosen = list(compress(values, map(classes.__contains__, map(type, values))))
    chosen = list(dict(zip(map(id, chosen), chosen, strict=True)).values())
    names = {cls: field_names(cls) or [] for cls in classes if not issubclass(cls, CONTAINERS)}
    fields = [getattr(item, name, None) for item in chosen if type(item) in names for name in names[type(item)]]
    return fields + items_in([item for item in chosen if type(item) not in names])


def _replaced(value: Any) -> Any:
    if isinstance(value, MAPPINGS):
        keys, items = value.keys(), value.values()
        new_keys, new_items = _replaced_items(keys), _replaced_items(items)
        if new_keys is keys and new_items is items:
            return value
        entries = zip(new_keys, new_items, strict=True)  # a frozendict stays one, because it may be a key itself
        return dict(entries) if isinstance(value, dict) else frozendict(entries)  # pyright: ignore[reportCallIssue]
    if isinstance(value, set | frozenset):
        new_items = _replaced_items(value)
        return value if new_items is value else frozenset(new_items)
    if isinstance(value, COLLECTIONS):
        return _replaced_items(value)
    return _replaced_object(value)


def _replaced_items(items: Collection[Any]) -> Collection[Any]:
    """Returns `items` itself if none of them changes."""
    classes = set(filter(_may_need_stand_ins, set(map(type, items))))
    if not classes:
        return items
    replaced = tuple([_replaced(item) if type(item) in classes else item for item in items])
    return items if all(map(operator.is_, replaced, items)) else replaced


def _replaced_object(value: object) -> object:
    cls: type = type(value)
    names = field_names(cls) or []
    parts = [getattr(value, name, msgspec.UNSET) for name in names]
    new_parts = _replaced_items(parts)
    if stored_names(cls):
        return _stand_in_class(cls)(*new_parts)
    if new_parts is parts:
        return value
    result = copy(value)
    for name, part in zip(names, new_parts, strict=True):
        result = with_field(result, name, part)
    return result


@lru_cache(maxsize=4096)
def _may_need_stand_ins(cls: type) -> bool:
    """False if the class and its annotations rule out stored names, so that its instances need no visit."""
    if issubclass(cls, CONTAINERS):
        return True
    if is_model(cls) or field_names(cls) is None:  # the encoder's hook writes a model by its annotations
        return False
    try:
        tree = node_of(cls)
        return tree.has_untyped or bool(renamed_records(tree))
    except Exception:  # noqa: BLE001 - its annotations are not supported, so its fields may hold anything
        return True


@lru_cache(maxsize=1024)
def _stand_in_class(cls: Any) -> type[msgspec.Struct]:
    """Like its dataclass, a stand-in can be a dict key, or an item of a set that the encoder sorts."""
    names, is_ordered = field_names(cls) or [], cls.__dataclass_params__.order
    return msgspec.defstruct(cls.__name__, names, rename=stored_names(cls), frozen=True, order=is_ordered)
