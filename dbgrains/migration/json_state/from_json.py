"""Converts JSON back to a plain form, beside the stored one.

The stored form supplies what the JSON cannot have: the secret behind a mask, unknown fields, and which fields of a
model are unset. The class validates the result afterwards. It would ignore a misspelt name, so that is checked here.
"""

from __future__ import annotations

import datetime
from base64 import b64decode
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from decimal import Decimal
from difflib import get_close_matches
from typing import Any, Final

import msgspec
from google.protobuf.message import Message

from dbgrains.migration.json_state.messages import message_from_json
from dbgrains.migration.json_state.positions import UNTYPED, Fields, Position
from dbgrains.migration.json_state.to_json import (
    MASK,
    TAGS,
    Json,
    comparable,
    in_json_order,
    is_tagged,
    key_to_json,
    to_json,
)
from dbgrains.serialization.models import NOT_SET
from dbgrains.serialization.plain import unpacked

ABSENT: Final[Any] = object()
"""Nothing is stored in this position."""

_EXACT_MAX: Final = 2**53
"""Tools such as jq round larger ints."""

_NO_SECRET: Final = (
    "this mask matches no single stored secret, as in a new grain or a reordered list. Write the value itself; "
    "`dbgrains state get --secrets` shows it"
)


class InvalidJsonError(ValueError):
    """Each of its `mistakes` has a path such as `data.lines[2].price`, and a reason that quotes no value."""

    def __init__(self, mistakes: Sequence[tuple[str, str]]) -> None:
        super().__init__("; ".join(f"{path}: {reason}" for path, reason in mistakes))
        self.mistakes = mistakes


class Mistakes:
    """Collects the InvalidJsonError of each `with` block."""

    def __init__(self) -> None:
        self._found: list[tuple[str, str]] = []

    def __enter__(self) -> None:
        pass

    def __exit__(self, _cls: object, error: BaseException | None, _traceback: object) -> bool:
        if isinstance(error, InvalidJsonError):
            self._found += error.mistakes
        return isinstance(error, InvalidJsonError)

    def raise_all(self) -> None:
        if self._found:
            raise InvalidJsonError(self._found)


def from_json(at: Position, given: Json, stored: Any, path: str) -> tuple[Any, bool]:
    """The plain form of `given` in place of `stored`, and whether it has unknown fields. Raises InvalidJsonError."""
    reader = _Reader()
    plain = reader.read(at, given, stored, path)
    if reader.mistakes:
        raise InvalidJsonError(reader.mistakes)
    return plain, reader.has_unknown_fields


def forms_of(at: Position, stored: Any) -> set[Hashable]:
    """The `comparable` JSON of a plain form, with and without masks."""
    return {comparable(to_json(at, stored, masks=masks)) for masks in (True, False)}


def stored_positions(given: Sequence[Json], stored: Sequence[Iterable[Hashable]]) -> list[int | None]:
    """For each given item of a list, the position of the stored item that it stands for. `stored` has their `forms_of`.

    Items have no identity, and a wrong pair would give one item the secret of another. So an item with a mask gets a
    position only if the list leaves no doubt: no item has moved and only this one was edited, or the item is unchanged,
    unique, and still in order.
    """
    by_form = defaultdict[Hashable, list[int]](list)
    for position, forms in enumerate(stored):
        for form in forms:
            by_form[form].append(position)
    matches = [by_form.get(comparable(item), []) for item in given]
    in_place = {form: set(positions) for form, positions in by_form.items()}
    is_kept = [position in in_place.get(comparable(item), ()) for position, item in enumerate(given)]
    has_moved = any(found and not kept for found, kept in zip(matches, is_kept, strict=True))
    if len(given) >= len(stored) and not has_moved:
        is_edit = len(given) == len(stored)  # otherwise a changed item may be a new one
        is_only_edit = is_kept.count(False) == 1
        return [
            position if is_kept[position] or (is_edit and (is_only_edit or not _has_mask(item))) else None
            for position, item in enumerate(given)
        ]
    unique = [found[0] for found in matches if len(found) == 1]
    is_in_order = unique == sorted(set(unique))
    return [
        found[0] if found and ((len(found) == 1 and is_in_order) or not _has_mask(item)) else None
        for item, found in zip(given, matches, strict=True)
    ]


def unknown_name(name: object, known: Iterable[str], what: str) -> str:
    """The reason for a name that is not `what`, such as "a field of Ticket"."""
    known = list(known)
    similar = get_close_matches(str(name), known, n=1)
    return f"this is not {what}; " + (f"did you mean {similar[0]!r}?" if similar else f"it has {', '.join(known[:20])}")


def _has_mask(value: Json) -> bool:
    if type(value) in (dict, list):
        return any(map(_has_mask, value.values() if type(value) is dict else value))
    return bool(value == MASK)


class _Reader:
    """Collects all mistakes of one value."""

    def __init__(self) -> None:
        self.mistakes: list[tuple[str, str]] = []
        self.has_unknown_fields = False

    def read(self, at: Position, given: Json, stored: Any, path: str) -> Any:
        is_message = issubclass(at.string_means, Message) and given is not None and not is_tagged(given)
        if type(given) is list and not is_message:
            return self._array(at, given, stored, path)
        if type(given) is dict and not is_message and (not is_tagged(given) or "$map" in given):
            return self._object(at, given, stored, path)
        if stored is not ABSENT and comparable(given) in forms_of(at, stored):
            return stored
        try:
            if given == MASK and at.has_secret:
                raise ValueError(_NO_SECRET)
            return message_from_json(at.string_means, given, stored) if is_message else _scalar(at, given, stored)
        except ValueError as error:
            self.mistakes.append((path, str(error)))
            return None

    def _array(self, at: Position, given: list[Json], stored: Any, path: str) -> list[Any]:
        positions = at.items(len(given)) or [UNTYPED] * len(given)
        old = in_json_order(at, stored) if type(stored) is list else []
        if len(set(positions)) > 1:  # a tuple, whose positions identify its items
            found = [index if index < len(old) else None for index in range(len(given))]
        else:
            found = stored_positions(given, [forms_of(positions[0], item) for item in old] if given else [])
        return [
            self.read(inner, item, ABSENT if index is None else old[index], f"{path}[{number}]")
            for number, (inner, item, index) in enumerate(zip(positions, given, found, strict=True))
        ]

    def _object(self, at: Position, given: dict[str, Json], stored: Any, path: str) -> dict[Any, Any]:
        fields = at.fields(given) or UNTYPED.fields(given)
        assert fields is not None
        old: dict[Any, Any] = stored if type(stored) is dict else {}
        if (before := at.fields(old)) is not None and fields.classes and set(before.classes).isdisjoint(fields.classes):
            old = {}  # it had another class of a union
        pairs = given["$map"] if is_tagged(given) else [list(pair) for pair in given.items()]
        if type(pairs) is not list or any(type(pair) is not list or len(pair) != 2 for pair in pairs):
            self.mistakes.append((path, "expected a $map with a list of [key, value] pairs"))
            return {}
        stored_keys = {comparable(key_to_json(fields, key)): key for key in old}
        unknown = [key for key in old if not fields.knows(key)]
        self.has_unknown_fields |= bool(unknown)
        found: dict[Any, Any] = {}
        for name, item in pairs:
            inner = f"{path}.{name}" if fields.classes else f"{path}[{name!r:.80}]"
            key = stored_keys[form] if (form := comparable(name)) in stored_keys else self._key(fields, name, inner)
            if key in found:
                self.mistakes.append((inner, "this key occurs twice"))
            elif key not in old and (not fields.knows(key) or fields.is_metadata(key)):
                what = f"a field of {fields.classes[0].cls.__name__}"
                self.mistakes.append((inner, unknown_name(name, map(str, fields.keys), what)))
            elif item == MASK and unknown and key not in old:  # the operator has renamed a masked unknown field
                self.mistakes.append((inner, _NO_SECRET))
            else:
                found[key] = self.read(fields.position(key), item, old.get(key, ABSENT), inner)
        kept = {*fields.generated, *(() if fields.rejects_unknown else unknown)}
        result = {key: found.get(key, value) for key, value in old.items() if key in found or key in kept} | found
        if fields.classes and type(unset := old.get(NOT_SET)) is list:
            keys = {name: fields.keys.get(name, name) for name in unset}
            result[NOT_SET] = [name for name, key in keys.items() if result.get(key, ABSENT) == old.get(key)]
        return result

    def _key(self, fields: Fields, name: Json, path: str) -> Hashable:
        if type(name) is str and name in fields.keys:
            return fields.keys[name]  # type: ignore[no-any-return]
        if type(name) is str and fields.key.is_int:
            with suppress(ValueError):  # the class rejects it
                return int(name)
        return _hashable(self.read(fields.key, name, ABSENT, path))


def _hashable(plain: Any) -> Hashable:
    if type(plain) is dict:
        return msgspec.Raw(msgspec.msgpack.encode(plain))
    return tuple(map(_hashable, plain)) if type(plain) is list else plain


def _scalar(at: Position, given: Json, stored: Any) -> Any:
    """Raises ValueError."""
    if is_tagged(given):
        ((tag, text),) = given.items()
        return _parsed(TAGS[tag], text)
    if type(given) is str and (at.string_means is bytes or at.string_means is float):
        return _parsed(at.string_means, given)
    is_large = type(stored) is int and _EXACT_MAX < abs(stored) < 2**1000
    if is_large and type(given) in (int, Decimal) and given == Decimal(repr(float(stored))):
        raise ValueError("a tool seems to have rounded this number. Edit the file with one that keeps large integers")
    if type(given) is Decimal:
        if at.takes_decimal:
            return str(given)
        is_whole = at.is_int and abs(given) <= _EXACT_MAX and given == int(given)  # pandas writes 5.0
        return int(given) if is_whole else float(given)
    return given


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
