"""Converts JSON back to a plain form, beside the stored one.

The stored form supplies what the JSON cannot have: the secret behind a mask, unknown fields, and which fields of a
model are unset. The class validates the result afterwards. It would ignore a misspelt name, so that is checked here.
"""

from __future__ import annotations

import datetime
from base64 import b64decode
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from itertools import cycle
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
from dbgrains.util.spelling import did_you_mean

ABSENT: Final[Any] = object()
"""Marks a position in which nothing is stored."""

_EXACT_MAX: Final = 2**53
"""Tools such as jq round larger ints."""

_FLOAT_MAX: Final = 2**1023

_NO_SECRET: Final = (
    "this mask matches no single stored secret, as in a new grain or a reordered list. Write the value itself; "
    "`dbgrains state get --secrets` shows it"
)


_FORMER_FIELD: Final = (
    ". A removed field can stay only where it is stored: delete it from the line, or from all grains with `dbgrains "
    "migrate --erase-removed`. `dbgrains export` copies it"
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


def from_json(at: Position, given: Json, stored: Any, path: str) -> Any:
    """The plain form of `given`, which replaces `stored`. Raises InvalidJsonError."""
    reader = _Reader(has_secret=at.has_secret)
    plain = reader.read(at, given, stored, path)
    if reader.mistakes:
        raise InvalidJsonError(reader.mistakes)
    return plain


def with_unknown_fields(at: Position, loaded: Any, source: Any) -> Any:
    """`loaded` is the plain form of what the class has read from `source`. Add the fields that it has ignored.

    A save can only match list items by their content. Here they still have their positions.
    """
    if type(loaded) is dict and type(source) is dict and (fields := at.fields(loaded)) is not None:
        known = {key: with_unknown_fields(fields.position(key), item, source.get(key)) for key, item in loaded.items()}
        return known | {key: item for key, item in source.items() if key not in known and fields.ignores(key)}
    is_same_list = type(loaded) is list and type(source) is list and len(loaded) == len(source) and not at.is_set
    if is_same_list and (positions := at.items(len(loaded))) is not None:
        return list(map(with_unknown_fields, positions, loaded, source))
    return loaded


def forms_of(at: Position, stored: Any) -> set[Hashable]:
    """The `comparable` JSON of a plain form, with and without masks."""
    return {comparable(to_json(at, stored, masks=masks)) for masks in (True, False)}


def stored_positions(at: Position, given: Sequence[Json], stored: Sequence[Iterable[Hashable]]) -> list[int | None]:
    """For each given item of a list, the position of the stored item that it stands for. `stored` has their `forms_of`.

    Items have no identity, and a wrong pair would give one item the secret of another. So an item with a masked secret
    gets a position only if the list leaves no doubt: no item has moved and only this one was edited, or the item is
    unchanged, unique, and still in order.
    """
    by_form = defaultdict[Hashable, dict[int, None]](dict)
    for position, forms in enumerate(stored):
        for form in forms:
            by_form[form][position] = None
    matches = [by_form.get(comparable(item), {}) for item in given]
    is_masked = list(map(_has_mask, given))
    is_secret = [masked and at.has_secret for masked in is_masked]
    found: list[int | None] = []
    if len(given) >= len(stored) and all(position in one for position, one in enumerate(matches) if one):
        edited = {position for position in range(len(stored)) if not matches[position]}
        for position in range(len(stored)):
            may_be_new = len(given) > len(stored) and not is_masked[position]
            is_doubtful = position in edited and (may_be_new or (is_secret[position] and len(edited) > 1))
            found.append(None if is_doubtful else position)
        return found + [None] * (len(given) - len(stored))
    unique = [next(iter(one)) for one in matches if len(one) == 1]
    is_in_order = unique == sorted(set(unique))
    candidates = {id(one): cycle(one) for one in matches}
    for one, secret in zip(matches, is_secret, strict=True):
        is_doubtful = secret and (len(one) > 1 or not is_in_order)
        found.append(None if is_doubtful else next(candidates[id(one)], None))
    return found


def check_not_rounded(given: Json, stored: Callable[[], Iterable[object]], path: str) -> None:
    """Raise InvalidJsonError if `given` has a number that is one of the `stored` ints after a trip through a float."""
    if not (numbers := set(_large_numbers(given))):
        return
    exact = {one for one in _large_numbers(list(stored())) if -_FLOAT_MAX < one < _FLOAT_MAX}
    if (numbers - exact) & {Decimal(repr(float(one))) for one in exact}:
        reason = "a tool seems to have rounded a large integer, as jq does before 1.7. Edit the file with another one"
        raise InvalidJsonError([(path, reason)])


def _large_numbers(value: Any) -> Iterator[int | Decimal]:
    if type(value) in (dict, list, tuple):
        for item in value.values() if type(value) is dict else value:
            yield from _large_numbers(item)
    elif type(value) in (int, Decimal) and not -_EXACT_MAX <= value <= _EXACT_MAX:
        yield value


def unknown_name(name: object, known: Iterable[str], what: str, advice: str = "") -> str:
    """The reason for a name that is not `what`, such as "a field of Ticket". `advice` is for one that is no typo."""
    known = list(known)
    hint = did_you_mean(name, known, otherwise=f"it has {', '.join(known[:20])}{advice}")
    return f"this is not {what}; {hint}"


def _has_mask(value: Json) -> bool:
    if type(value) in (dict, list):
        return any(map(_has_mask, value.values() if type(value) is dict else value))
    return bool(value == MASK)


class _Reader:
    """Collects all mistakes of one value."""

    def __init__(self, *, has_secret: bool) -> None:
        self._has_secret = has_secret
        """If so, a mask is no text in any position, because an edit may have moved it there."""
        self.mistakes: list[tuple[str, str]] = []

    def read(self, at: Position, given: Json, stored: Any, path: str) -> Any:
        is_message = issubclass(at.string_means, Message) and given is not None and not is_tagged(given)
        if type(given) is list and not is_message:
            return self._array(at, given, stored, path)
        if type(given) is dict and not is_message and (not is_tagged(given) or "$map" in given):
            return self._object(at, given, stored, path)
        if stored is not ABSENT and comparable(given) in forms_of(at, stored):
            return stored
        try:
            if given == MASK and (self._has_secret or at.has_secret):
                raise ValueError(_NO_SECRET)
            return message_from_json(at.string_means, given, stored) if is_message else _scalar(at, given)
        except ValueError as error:
            self.mistakes.append((path, str(error)))
            return None

    def _array(self, at: Position, given: list[Json], stored: Any, path: str) -> list[Any]:
        positions = at.items(len(given)) or [UNTYPED] * len(given)
        old = in_json_order(at, stored) if type(stored) is list else []
        if len(set(positions)) > 1:  # a tuple, whose positions identify its items
            found = [index if index < len(old) else None for index in range(len(given))]
        else:
            found = stored_positions(positions[0], given, [forms_of(positions[0], one) for one in old]) if given else []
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
        found: dict[Any, Any] = {}
        for name, item in pairs:
            inner = f"{path}.{name}" if fields.classes else f"{path}[{name!r:.80}]"
            key = stored_keys[form] if (form := comparable(name)) in stored_keys else self._key(fields, name, inner)
            if key in found:
                self.mistakes.append((inner, "this key occurs twice"))
            elif key not in old and (not fields.knows(key) or fields.is_metadata(key)):
                what = f"a field of {fields.classes[0].cls.__name__}"
                self.mistakes.append((inner, unknown_name(name, map(str, fields.keys), what, _FORMER_FIELD)))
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


def _scalar(at: Position, given: Json) -> Any:
    """Raises ValueError."""
    if is_tagged(given):
        ((tag, text),) = given.items()
        return _parsed(TAGS[tag], text)
    if type(given) is str and (at.string_means is bytes or at.string_means is float):
        return _parsed(at.string_means, given)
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
