"""Converts the plain form of a value to JSON.

JSON lacks bytes, timestamps, NaN and keys other than strings. They become strings where the type tells them apart from
text. Elsewhere, as in a `dict[str, Any]`, they become an object with one of the `TAGS`, so that nothing is lost:
`$bytes`, `$datetime` or `$float`. A dict with other keys is a `$map` of pairs, and anything else is `$msgpack`.
"""

import datetime
import math
from base64 import b64encode
from collections.abc import Hashable, Mapping, Sequence
from decimal import Decimal
from typing import Any, Final

import msgspec

from dbgrains.repair.json_state.messages import message_to_json
from dbgrains.repair.json_state.positions import UNTYPED, Fields, Position
from dbgrains.repair.json_state.zoned_times import text_of_stored, text_of_time
from dbgrains.serialization.plain import packed
from dbgrains.serialization.tree import dump

type Json = Any
"""Dicts with string keys, lists and scalars. A number with a fraction is a `Decimal` if it was parsed."""

MASK: Final = "**********"

ABSENT: Final[Any] = sentinel("ABSENT")
"""Stands for the plain form or the JSON in a position that has no value."""

TAGS: Final[Mapping[str, type]] = {
    "$bytes": bytes,
    "$datetime": datetime.datetime,
    "$float": float,
    "$map": dict,
    "$msgpack": object,
}
"""A `$map` has pairs of a key and a value. `$msgpack` has the bytes of anything else, such as a lone surrogate."""

_TAG_OF: Final = {cls: tag for tag, cls in TAGS.items()}

_INT_BITS_MAX: Final = 4096
"""Python does not convert much longer ints to text."""


def to_json(position: Position, plain: Any, *, masks: bool) -> Json:
    """Convert decoded MessagePack to JSON. `position` describes its declared type, which the data may not match.

    With `masks`, `MASK` replaces each secret, and each field that the class lacks, which may have been a secret.
    """
    if plain is None:
        return None
    if masks and position.is_secret:
        return MASK
    if type(plain) is dict:
        if (fields := position.fields(plain)) is not None:
            return _object(fields, plain, masks=masks)
    elif type(plain) in (list, tuple):
        if (positions := position.items(len(plain))) is not None:
            items = in_json_order(position, plain)
            return [to_json(inner, item, masks=masks) for inner, item in zip(positions, items, strict=True)]
    elif position.has_scalars and type(plain) is not msgspec.Raw:
        return _scalar(position, plain)
    return _mismatched(position, plain, masks=masks)


def _mismatched(position: Position, plain: Any, *, masks: bool) -> Json:
    """The JSON of data that does not match its type, such as a list where a model is declared.

    The type cannot locate its secrets in such data, so all of it is masked if the type has any.
    """
    if masks and position.has_secret:
        return MASK
    return to_json(UNTYPED, plain, masks=masks) if type(plain) in (dict, list, tuple) else _scalar(UNTYPED, plain)


def in_json_order(position: Position, items: Sequence[Any]) -> Sequence[Any]:
    """Sort the items of a set, whose stored order differs between processes."""
    if not position.is_set:
        return items
    try:
        return sorted(items) if {type(item) for item in items} <= {int, float, str} else sorted(items, key=repr)
    except TypeError:  # numbers and strings
        return sorted(items, key=repr)


def key_to_json(fields: Fields, key: object) -> Json:
    """The name of a field, or the JSON of a dict's key. An int becomes a string if the type has only ints."""
    if key in fields.names_by_key:
        return fields.names_by_key[key]
    return (
        str(key) if type(key) is int and fields.key_position.is_int else to_json(fields.key_position, key, masks=False)
    )


def is_tagged(value: Json) -> bool:
    """True for an object such as `{"$bytes": "aGk="}`, which stands for a value that JSON lacks."""
    return type(value) is dict and len(value) == 1 and next(iter(value)) in TAGS


def comparison_key(value: Json) -> Hashable:
    """A hashable key that is equal for equal JSON, whatever the order of keys. 1 equals 1.0, but not true."""
    if type(value) is dict:
        return frozenset((key, comparison_key(item)) for key, item in value.items())
    if type(value) is list:
        return tuple(map(comparison_key, value))
    if type(value) is bool:
        return bool, value
    return float(value) if type(value) is Decimal else value


def comparison_keys_of(position: Position, plain: Any) -> set[Hashable]:
    """The `comparison_key` of stored data's JSON, with and without masks. An unedited file may have either."""
    masked = to_json(position, plain, masks=True)
    if not mask_count(masked):
        return {comparison_key(masked)}
    return {comparison_key(masked), comparison_key(to_json(position, plain, masks=False))}


def mask_count(value: Json) -> int:
    if type(value) is dict:
        return sum(map(mask_count, value.values()))
    return sum(map(mask_count, value)) if type(value) is list else int(value == MASK)


def _object(fields: Fields, plain: Mapping[Any, object], *, masks: bool) -> Json:
    """A JSON object if all keys become strings. Otherwise pairs: `{(1, 2): "a"}` gives `{"$map": [[[1, 2], "a"]]}`.

    A dict that looks like a tag, such as `{"$bytes": "x"}`, needs pairs too, or it would be read back as bytes.
    """
    pairs = [
        [key_to_json(fields, key), to_json(fields.position(key), value, masks=masks)]
        for key, value in plain.items()
        if not fields.is_metadata(key)
    ]
    found = {key: value for key, value in pairs if type(key) is str}
    return found if len(found) == len(pairs) and not is_tagged(found) else {"$map": pairs}


def _scalar(position: Position, plain: Any) -> Json:
    """Convert a stored scalar to JSON, so that it can be read back without loss.

    A value that JSON lacks becomes a string. `b"hi"` gives "aGk=" in a field that is declared as `bytes`. In an `Any`
    field that would be read back as a `str`, so it is tagged with its type: `{"$bytes": "aGk="}`.
    """
    cls = type(plain)
    if cls is bool or (cls is int and plain.bit_length() <= _INT_BITS_MAX) or (cls is float and math.isfinite(plain)):
        return plain
    if cls is str and (plain.isascii() or not _has_lone_surrogate(plain)):
        return text_of_stored(plain) if position.is_time else plain
    if cls is bytes and position.message_class is not None:  # a Protobuf message is stored as its bytes
        return message_to_json(position.message_class, plain)
    if cls is bytes:
        text = b64encode(plain).decode()
    elif cls is datetime.datetime:
        text = text_of_time(plain)
    elif cls is float:
        text = str(Decimal(plain))  # NaN, Infinity or -Infinity
    else:  # such as a huge int, or damaged bytes
        return {"$msgpack": b64encode(packed(plain, dump)).decode()}
    needs_tag = position.class_of_strings is not cls
    return {_TAG_OF[cls]: text} if needs_tag else text


def _has_lone_surrogate(text: str) -> bool:
    """True for a string that UTF-8 cannot encode."""
    return text.encode(errors="ignore").decode() != text
