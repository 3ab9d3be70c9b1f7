"""Converts JSON back to a plain form, beside the stored one.

The stored form supplies what the JSON cannot have: the secret behind a mask, unknown fields, and which fields of a
model are unset. The class validates the result afterwards. It would ignore a misspelt name, so that is checked here.
"""

from __future__ import annotations

import datetime
import re
from base64 import b64decode
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

import msgspec

from dbgrains.migration.json_state.item_matching import match_items
from dbgrains.migration.json_state.messages import message_from_json
from dbgrains.migration.json_state.mistakes import EXACT_INT_MAX, Mistakes, unknown_name
from dbgrains.migration.json_state.positions import UNTYPED, Fields, Position
from dbgrains.migration.json_state.to_json import (
    ABSENT,
    MASK,
    TAGS,
    Json,
    comparable,
    comparable_forms,
    in_json_order,
    is_tagged,
    key_to_json,
)
from dbgrains.serialization.models import NOT_SET
from dbgrains.serialization.plain import unpacked

_NO_SECRET: Final = (
    "this mask matches no single stored secret, as in a new grain or a reordered list. Write the value itself; "
    "`dbgrains state get --secrets` shows it"
)

_FORMER_FIELD: Final = (
    ". A removed field can stay only where it is stored: delete it from the line, or from all grains with `dbgrains "
    "migrate --erase-removed`. `dbgrains export` copies it"
)

_OFFSET_WITHOUT_MINUTES: Final = re.compile(r":\d\d(\.\d+)?[+-]\d\d$")
"""The end of a time as PostgreSQL and DuckDB print it."""


def from_json(position: Position, given: Json, stored: Any, path: str) -> Any:
    """The plain form of `given`, which replaces `stored`, or `ABSENT`. Raises InvalidJsonError with all mistakes."""
    reader = _Reader(has_secret=position.has_secret)
    plain = reader.read(position, given, stored, path)
    reader.mistakes.raise_all()
    return plain


class _Reader:
    """Each method takes the position in the type, the JSON that is given there, the stored plain form, and the path."""

    def __init__(self, *, has_secret: bool) -> None:
        self._has_secret = has_secret
        """If so, a mask is no text in any position, because an edit may have moved it there."""
        self.mistakes = Mistakes()

    def read(self, position: Position, given: Json, stored: Any, path: str) -> Any:
        is_simple = type(given) in (str, int, bool) and (stored is ABSENT or type(stored) is type(given))
        if is_simple and position.keeps_scalars and given != MASK:  # a shortcut for most values
            return given
        if position.message_class is None:
            if type(given) is list:
                return self._array(position, given, stored, path)
            if type(given) is dict and (not is_tagged(given) or "$map" in given):
                return self._object(position, given, stored, path)
        try:
            return self._leaf(position, given, stored)
        except ValueError as error:
            self.mistakes.add(path, str(error))
            return None

    def _leaf(self, position: Position, given: Json, stored: Any) -> Any:
        """A scalar, a mask or a Protobuf message. Raises ValueError."""
        if stored is not ABSENT and comparable(given) in comparable_forms(position, stored):
            return stored
        if given == MASK and (self._has_secret or position.has_secret):
            raise ValueError(_NO_SECRET)
        if position.message_class is not None and given is not None and not is_tagged(given):
            return message_from_json(position.message_class, given, stored)
        return _scalar(position, given)

    def _array(self, position: Position, given: list[Json], stored: Any, path: str) -> list[Any]:
        positions = position.items(len(given)) or [UNTYPED] * len(given)
        stored_items = _stored_items_for(
            given, positions, in_json_order(position, stored) if type(stored) is list else []
        )
        return [
            self.read(positions[index], item, stored_items[index], f"{path}[{index}]")
            for index, item in enumerate(given)
        ]

    def _object(self, position: Position, given: dict[str, Json], stored: Any, path: str) -> dict[Any, Any]:
        fields = position.fields(given) or UNTYPED.fields(given)
        assert fields is not None
        old = _stored_object(position, fields, stored)
        stored_keys = {comparable(key_to_json(fields, key)): key for key in old}
        read: dict[Any, Any] = {}
        for name, item in self._pairs_of(given, path):
            item_path = f"{path}.{name}" if fields.classes else f"{path}[{name!r:.80}]"
            key = stored_keys.get(comparable(name), ABSENT)
            key = self._new_key(fields, name, item_path) if key is ABSENT else key
            if key in read:
                self.mistakes.add(item_path, "this key occurs twice")
            elif key not in old and (reason := _reason_against_new(fields, key, item, old)):
                self.mistakes.add(item_path, reason)
            else:
                read[key] = self.read(fields.position(key), item, old.get(key, ABSENT), item_path)
        return _with_omitted_fields(fields, read, old)

    def _pairs_of(self, given: dict[str, Json], path: str) -> list[Any]:
        """The name and the JSON of each field or entry. In a `$map`, a name may be any JSON."""
        if not is_tagged(given):
            return list(given.items())
        pairs = given["$map"]
        if type(pairs) is list and all(type(pair) is list and len(pair) == 2 for pair in pairs):
            return pairs
        self.mistakes.add(path, "expected a $map with a list of [key, value] pairs")
        return []

    def _new_key(self, fields: Fields, name: Json, path: str) -> Hashable:
        """The key in the plain form for a name that is not stored."""
        if type(name) is str and name in fields.keys_by_name:
            return fields.keys_by_name[name]
        if type(name) is str and fields.key_position.is_int:
            with suppress(ValueError):  # the class rejects it
                return int(name)
        return _hashable(self.read(fields.key_position, name, ABSENT, path))


def _stored_items_for(given: list[Json], positions: list[Position], stored: Sequence[Any]) -> list[Any]:
    """For each given item, the stored one that it replaces, or `ABSENT`."""
    is_tuple = len(set(positions)) > 1  # its indexes identify its items
    if is_tuple or not (given and stored):
        return [stored[index] if index < len(stored) else ABSENT for index in range(len(given))]
    forms = [comparable_forms(positions[0], item) for item in stored]
    indexes = match_items(given, forms, has_secret=positions[0].has_secret)
    return [ABSENT if index is None else stored[index] for index in indexes]


def _stored_object(position: Position, fields: Fields, stored: Any) -> dict[Any, Any]:
    """`stored` if it is an object of the class that has these `fields`, and otherwise an empty one."""
    if type(stored) is not dict:
        return {}
    stored_fields = position.fields(stored)
    is_other_class = stored_fields and fields.classes and set(stored_fields.classes).isdisjoint(fields.classes)
    return {} if is_other_class else stored


def _reason_against_new(fields: Fields, key: Any, item: Json, old: dict[Any, Any]) -> str:
    """Why an object cannot gain this key. Empty if it can."""
    if not fields.knows(key) or fields.is_metadata(key):
        what = f"a field of {fields.classes[0].cls.__name__}"
        return unknown_name(key, map(str, fields.keys_by_name), what, _FORMER_FIELD)
    is_renamed_mask = item == MASK and not all(map(fields.knows, old))  # an unknown field is masked, too
    return _NO_SECRET if is_renamed_mask else ""


def _with_omitted_fields(fields: Fields, read: dict[Any, Any], old: dict[Any, Any]) -> dict[Any, Any]:
    """An omitted field gets its default, except for a generated or an unknown one. The stored order stays."""

    def stays(key: object) -> bool:
        return key in read or key in fields.generated or not (fields.knows(key) or fields.rejects_unknown)

    result = {key: value for key, value in old.items() if stays(key)} | read
    if fields.classes and type(unset_names := old.get(NOT_SET)) is list:  # a model's field is set once it is edited
        keys = {name: fields.keys_by_name.get(name, name) for name in unset_names}
        result[NOT_SET] = [name for name, key in keys.items() if result.get(key, ABSENT) == old.get(key)]
    return result


def _hashable(plain: Any) -> Hashable:
    if type(plain) is dict:
        return msgspec.Raw(msgspec.msgpack.encode(plain))
    return tuple(map(_hashable, plain)) if type(plain) is list else plain


def _scalar(position: Position, given: Json) -> Any:
    """Raises ValueError."""
    if is_tagged(given):
        ((tag, text),) = given.items()
        return _parsed(TAGS[tag], text)
    if type(given) is str and position.string_means in (bytes, float):
        return _parsed(position.string_means, given)
    if type(given) is str and position.is_time and _OFFSET_WITHOUT_MINUTES.search(given):
        return f"{given}:00"
    if type(given) is not Decimal:
        return given
    if position.takes_decimal:
        return str(given)
    is_whole = position.is_int and abs(given) <= EXACT_INT_MAX and given == int(given)  # pandas writes 5.0
    return int(given) if is_whole else float(given)


def _parsed(cls: type, text: Any) -> Any:
    parse, expected = _PARSERS[cls]
    try:
        return parse(text)
    except (ValueError, TypeError):  # their messages quote the text
        raise ValueError(f"expected {expected}") from None


def _from_msgpack(text: str) -> Any:
    data = b64decode(text, validate=True)
    try:
        return unpacked(data)
    except (TypeError, ValueError):  # it has objects as keys, or its class will reject it
        return msgspec.Raw(data)


_PARSERS: Final[dict[type, tuple[Callable[[Any], Any], str]]] = {
    bytes: (lambda text: b64decode(text, validate=True), "bytes in base64"),
    datetime.datetime: (datetime.datetime.fromisoformat, "a time such as 2026-12-24T18:00:00Z"),
    float: (float, 'a number, "NaN", "Infinity" or "-Infinity"'),
    object: (_from_msgpack, "MessagePack in base64"),
}
"""By class, how to parse its string, and what an error says is expected."""
