"""Converts JSON back to a plain form, beside the stored one.

The stored form supplies what the JSON cannot have: the secret behind a mask, unknown fields, and which fields of a
model are unset. The class validates the result afterwards. It would ignore a misspelt name, so that is checked here.
"""

import datetime
import re
from base64 import b64decode
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

import msgspec

from dbgrains.repair.json_state.item_matching import match_items
from dbgrains.repair.json_state.messages import message_from_json
from dbgrains.repair.json_state.mistakes import EXACT_INT_MAX, Mistakes, unknown_name
from dbgrains.repair.json_state.positions import UNTYPED, Fields, Position
from dbgrains.repair.json_state.to_json import (
    ABSENT,
    MASK,
    TAGS,
    Json,
    comparison_key,
    comparison_keys_of,
    in_json_order,
    is_tagged,
    key_to_json,
)
from dbgrains.repair.json_state.zoned_times import time_of_text
from dbgrains.serialization.models import NOT_SET
from dbgrains.serialization.plain import unpacked
from dbgrains.serialization.times import with_suffix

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
    """Convert an operator's JSON to the dicts, lists and scalars to store. Raises InvalidJsonError with all mistakes.

    `stored` is the data that it replaces, or `ABSENT`. With the stored `{"city": "Rom", "pin": "0815"}`, the JSON
    `{"city": "Rome", "pin": "**********"}` gives `{"city": "Rome", "pin": "0815"}`.
    """
    reader = _Reader(has_secret=position.has_secret)
    plain = reader.read(position, given, stored, path)
    reader.mistakes.raise_all()
    return plain


class _Reader:
    """Each method takes the position in the type, the JSON that is given there, the stored plain form, and the path."""

    def __init__(self, *, has_secret: bool) -> None:
        self._has_secret = has_secret
        """If so, a mask is never stored as a string in any position, because an edit may have moved it there."""
        self.mistakes = Mistakes()

    def read(self, position: Position, given: Json, stored: Any, path: str) -> Any:
        """Convert JSON recursively. An invalid part is added to `mistakes` and becomes None, so that all are found."""
        is_simple = type(given) in (str, int, bool) and (stored is ABSENT or type(stored) is type(given))
        if is_simple and position.scalars_need_no_conversion and given != MASK:  # a shortcut for most values
            return given
        if position.message_class is None:  # Protobuf converts the inside of a message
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
        """Convert a scalar or a Protobuf message. A mask, or an unedited value, gives `stored`. Raises ValueError."""
        if stored is not ABSENT and comparison_key(given) in comparison_keys_of(position, stored):
            return stored
        if given == MASK and (self._has_secret or position.has_secret):
            raise ValueError(_NO_SECRET)
        if position.message_class is not None and given is not None and not is_tagged(given):
            return message_from_json(position.message_class, given, stored)
        return _scalar(position, given)

    def _array(self, position: Position, given: list[Json], stored: Any, path: str) -> list[Any]:
        """Convert each item together with the stored item that it replaces, which supplies its masked secrets."""
        positions = position.items(len(given)) or [UNTYPED] * len(given)  # the class will reject a misplaced array
        old_items = in_json_order(position, stored) if type(stored) is list else []
        stored_items = _stored_items_for(given, positions, old_items)
        return [
            self.read(positions[index], item, stored_items[index], f"{path}[{index}]")
            for index, item in enumerate(given)
        ]

    def _object(self, position: Position, given: dict[str, Json], stored: Any, path: str) -> dict[Any, Any]:
        """Convert a JSON object to the dict that is stored for a class or a mapping.

        A name in the JSON may differ from its stored key: the field `due_date` may be stored under its alias
        "dueDate", and the name "17" in a `dict[int, str]` as the int 17.
        """
        fields = position.fields(given) or UNTYPED.fields(given)  # the class will reject a misplaced object
        assert fields is not None
        old = _stored_object(position, fields, stored)
        old_keys_by_name = {comparison_key(key_to_json(fields, key)): key for key in old}
        new: dict[Any, Any] = {}
        for name, item in self._pairs_of(given, path):
            item_path = f"{path}.{name}" if fields.classes else f"{path}[{name!r:.80}]"
            if (key := old_keys_by_name.get(comparison_key(name), ABSENT)) is ABSENT:
                key = self._new_key(fields, name, item_path)
            if key in new:
                self.mistakes.add(item_path, "this key occurs twice")
            elif key not in old and (reason := _reason_to_reject_new_key(fields, key, item, old)):
                self.mistakes.add(item_path, reason)
            else:
                new[key] = self.read(fields.position(key), item, old.get(key, ABSENT), item_path)
        return _with_omitted_fields(fields, new, old)

    def _pairs_of(self, given: dict[str, Json], path: str) -> list[Any]:
        """The name and the JSON of each field or entry.

        A dict whose keys are not strings is written as pairs: `{"$map": [[[1, 2], "a"]]}` is `{(1, 2): "a"}`.
        """
        if not is_tagged(given):
            return list(given.items())
        pairs = given["$map"]
        if type(pairs) is list and all(type(pair) is list and len(pair) == 2 for pair in pairs):
            return pairs
        self.mistakes.add(path, "expected a $map with a list of [key, value] pairs")
        return []

    def _new_key(self, fields: Fields, name: Json, path: str) -> Hashable:
        """The key to store for a name that the edit has added: a field's alias, or the converted key of a dict."""
        if type(name) is str and name in fields.keys_by_name:
            return fields.keys_by_name[name]
        if type(name) is str and fields.key_position.is_int:
            with suppress(ValueError):  # the class rejects it
                return int(name)
        try:
            hash(key := _hashable(self.read(fields.key_position, name, ABSENT, path)))
        except TypeError:  # it has a `$msgpack` that does not decode
            self.mistakes.add(path, "expected a key in JSON, or in valid MessagePack")
            return None
        return key


def _stored_items_for(given: list[Json], positions: list[Position], stored: Sequence[Any]) -> list[Any]:
    """For each given item, the stored one that it replaces, or `ABSENT` for a new item.

    The items of a list may have been moved or removed, so they are matched by content.
    """
    is_tuple = len(set(positions)) > 1  # its indexes identify its items
    if is_tuple or not (given and stored) or len(given) == len(stored) == 1:
        return [stored[index] if index < len(stored) else ABSENT for index in range(len(given))]
    stored_keys = [comparison_keys_of(positions[0], item) for item in stored]
    indexes = match_items(given, stored_keys, has_secret=positions[0].has_secret)
    return [ABSENT if index is None else stored[index] for index in indexes]


def _stored_object(position: Position, fields: Fields, stored: Any) -> dict[Any, Any]:
    """The stored dict that may supply secrets and unknown fields to an edited object with these `fields`.

    It is empty if the edit has chosen another class of a union: a `Card` must not inherit the secret of an `Invoice`.
    """
    if type(stored) is not dict:
        return {}
    stored_fields = position.fields(stored)
    is_other_class = stored_fields and fields.classes and set(stored_fields.classes).isdisjoint(fields.classes)
    return {} if is_other_class else stored


def _reason_to_reject_new_key(fields: Fields, key: Any, item: Json, old: dict[Any, Any]) -> str:
    """Why an edit may not add `key: item` to the stored object `old`. Empty if it may."""
    if not fields.knows(key) or fields.is_metadata(key):  # the class would silently ignore a misspelt name
        what = f"a field of {fields.classes[0].cls.__name__}"
        return unknown_name(key, map(str, fields.keys_by_name), what, _FORMER_FIELD)
    # `get` masks unknown fields. An operator who renames one to a known field would store the asterisks.
    may_be_renamed_mask = item == MASK and not all(map(fields.knows, old))
    return _NO_SECRET if may_be_renamed_mask else ""


def _with_omitted_fields(fields: Fields, new: dict[Any, Any], old: dict[Any, Any]) -> dict[Any, Any]:
    """Complete an edited object with the stored fields that must survive being omitted, in their stored order.

    Those are generated fields, such as an id, and fields that the class lacks. Any other gets its default on loading.
    """

    def survives(key: object) -> bool:
        return key in new or key in fields.generated or not (fields.knows(key) or fields.rejects_unknown)

    result = {key: value for key, value in old.items() if survives(key)} | new
    # A pydantic model is stored with the names of its unset fields. An edited field counts as set.
    if fields.classes and type(unset_names := old.get(NOT_SET)) is list:
        keys = {name: fields.keys_by_name.get(name, name) for name in unset_names}
        result[NOT_SET] = [name for name, key in keys.items() if result.get(key, ABSENT) == old.get(key)]
    return result


def _hashable(plain: Any) -> Hashable:
    """Make decoded data usable as the key of a dict, without changing its MessagePack."""
    if type(plain) is dict:
        return frozendict({key: _hashable(item) for key, item in plain.items()})  # pyright: ignore[reportCallIssue]
    return tuple(map(_hashable, plain)) if type(plain) is list else plain


def _scalar(position: Position, given: Json) -> Any:
    """Convert a JSON scalar to the value to store, as the declared type at `position` requires. Raises ValueError."""
    if is_tagged(given):  # such as {"$bytes": "aGk="}, which names its own type
        ((tag, text),) = given.items()
        return _parsed(TAGS[tag], text)
    if type(given) is str:
        return _string(position, given)
    if type(given) is Decimal:  # the parser uses it for each number with a fraction, so that no digit is lost
        return _fractional_number(position, given)
    return given


def _string(position: Position, given: str) -> Any:
    """JSON needs strings for bytes ("aGk=") and for some floats ("NaN"). The class parses all others itself."""
    if position.class_of_strings in (bytes, float):
        return _parsed(position.class_of_strings, given)
    if position.is_time and given.endswith("]"):
        return with_suffix(_parsed(datetime.datetime, given))
    if position.is_time and _OFFSET_WITHOUT_MINUTES.search(given):
        return f"{given}:00"  # "09:00:00+00" becomes "09:00:00+00:00"
    return given


def _fractional_number(position: Position, given: Decimal) -> str | int | float:
    """19.90 is stored as "19.90" in a `Decimal` field. 5.0, as pandas writes it, is stored as 5 in an `int` field."""
    if position.takes_decimal:
        return str(given)
    is_whole = position.is_int and -EXACT_INT_MAX <= given <= EXACT_INT_MAX and given == int(given)
    return int(given) if is_whole else float(given)


def _parsed(cls: type, text: Any) -> Any:
    parse, expected = _PARSERS[cls]
    try:
        return parse(text)
    except ValueError, TypeError, AttributeError, OverflowError:  # their messages quote the text
        raise ValueError(f"expected {expected}") from None


def _from_msgpack(text: str) -> Any:
    data = b64decode(text, validate=True)
    try:
        return unpacked(data)
    except TypeError, ValueError, RecursionError:  # it has objects as keys, or its class will reject it
        return msgspec.Raw(data)


_PARSERS: Final[dict[type, tuple[Callable[[Any], Any], str]]] = {
    bytes: (lambda text: b64decode(text, validate=True), "bytes in base64"),
    datetime.datetime: (
        time_of_text,
        "a time such as 2026-12-24T18:00:00Z or 2026-12-24T19:00:00+01:00[Europe/Berlin]",
    ),
    float: (float, 'a number, "NaN", "Infinity" or "-Infinity"'),
    object: (_from_msgpack, "MessagePack in base64"),
}
"""By class, how to parse its string, and what an error says is expected."""
