"""Makes a value with objects as dict keys comparable as plain data, for `unknown_fields`.

Such a key cannot keep an unknown field: two keys that differ only in it are one key for this version of the class.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from dbgrains.serialization.msgpack_parts import ObjectKey, decode_with_object_keys
from dbgrains.state.encoding.dropped_fields import Dropped


class _ComparableKey(ObjectKey):
    """Finds the key with the same fields in another decoded value."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(msgspec.msgpack.encode(self))


def decode_plain(payload: bytes) -> Any:
    return decode_with_object_keys(msgspec.msgpack.decode, payload, _ComparableKey)


def with_known_keys(stored: object, known: object, dropped: list[Dropped]) -> object:
    """`stored` with each object key as `known` has it. The fields that those keys lose are added to `dropped`."""
    if isinstance(stored, list) and isinstance(known, list):
        items = [with_known_keys(*pair, dropped) for pair in zip(stored, known, strict=False)]
        return items + stored[len(items) :]
    if not (isinstance(stored, dict) and isinstance(known, dict) and known):
        return stored
    result, known_keys = {}, list(known)
    for position, (key, value) in enumerate(stored.items()):
        if key in known:
            result[key] = with_known_keys(value, known[key], dropped)
        elif not _has_object(key):
            result[key] = value
        elif len(stored) == len(known):  # decoding keeps the order of the entries
            known_key = known_keys[position]
            dropped += _lost_fields(key, known_key)
            result[known_key] = with_known_keys(value, known[known_key], dropped)
        else:  # some keys have become equal, so the entry has no certain counterpart
            dropped += _lost_fields(key, known_keys[0])
    return result


def _has_object(key: object) -> bool:
    return any(map(_has_object, key)) if isinstance(key, tuple) else isinstance(key, dict)


def _lost_fields(stored: object, known: object) -> Iterator[Dropped]:
    if isinstance(stored, dict) and isinstance(known, dict):
        for name, value in stored.items():
            yield from _lost_fields(value, known[name]) if name in known else [Dropped(str(name), value, None)]
    elif isinstance(stored, list | tuple) and isinstance(known, list | tuple):
        for pair in zip(stored, known, strict=False):
            yield from _lost_fields(*pair)
