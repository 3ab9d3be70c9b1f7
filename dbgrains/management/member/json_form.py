"""JsonForm: converts any value to JSON that is small enough to display, and marks what it truncates.

Operators see grain state in this form. Values without a JSON equivalent become strings. The work is bounded too: only
the displayed part of a large value is traversed.
"""

import dataclasses
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from enum import Enum
from itertools import islice
from typing import Any, Final

from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.field_options import hidden_fields

ITEMS_MAX: Final = 50
TEXT_MAX: Final = 1_000
DEPTH_MAX: Final = 12

HIDDEN: Final = "(not shown)"
"""Replaces the value of a field that is declared with `repr=False`, such as a password."""

_SAFE_INTEGERS: Final = range(1 - 2**53, 2**53)
"""Many readers of JSON round other integers."""

_MESSAGE_INTEGERS: Final = range(-(2**63), 2**64)
"""The integers that a message can carry."""

_OVERHEAD_CHARACTERS: Final = 8
"""The characters charged for each value in addition to its text, for brackets and separators."""


class JsonForm:
    """Converts values that are displayed together, with a total budget of `characters`. None truncates nothing,
    or only bytes with `shortens_bytes`. `hides_secrets` hides all fields that `dbgrains state get` masks, and not only
    those with `repr=False`. The values under `hidden_keys` are hidden in every dict. `has_exact_reader` leaves
    integers of up to 64 bits as numbers.
    """

    def __init__(
        self,
        characters: int | None,
        *,
        shortens_bytes: bool = False,
        hides_secrets: bool = False,
        hidden_keys: Set[str] = frozenset(),
        has_exact_reader: bool = False,
    ) -> None:
        limits = (sys.maxsize,) * 4 if characters is None else (characters, ITEMS_MAX, TEXT_MAX, DEPTH_MAX)
        self._characters_left, self._items_max, self._text_max, self._depth_max = limits
        self._bytes_max = (TEXT_MAX if shortens_bytes else self._text_max) // 4
        self._hides_secrets, self._hidden_keys = hides_secrets, hidden_keys
        self._integers = _MESSAGE_INTEGERS if has_exact_reader else _SAFE_INTEGERS
        self.is_shortened = False

    def of(self, value: Any, depth: int = 0) -> Any:
        self._characters_left -= _OVERHEAD_CHARACTERS
        if isinstance(value, Enum):
            value = value.value
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, int):
            return int(value) if int(value) in self._integers else self._text(str, value)
        if isinstance(value, float):
            return float(value) if abs(value) < float("inf") else str(float(value))  # the comparison fails for nan
        if isinstance(value, str):
            return self._shortened(value)
        if isinstance(value, bytes | bytearray | memoryview):
            return self._bytes(value)
        if depth >= self._depth_max or self._characters_left <= 0:
            return self._truncated()
        fields = _fields_without_secrets(value) if self._hides_secrets else _fields_of(value)
        if fields is not None:
            return self._object(fields, len(fields), depth)
        if isinstance(value, Mapping):
            entries = ((key, HIDDEN if key in self._hidden_keys else item) for key, item in value.items())
            return self._object(entries, len(value), depth)
        if isinstance(value, Sequence | Set) or type(value).__name__ == "deque":
            return self._list(value, depth)
        return self._text(str, getattr(value, "cluster_identity", value))  # references to grains have one

    def _bytes(self, value: bytes | bytearray | memoryview) -> str:
        shown = bytes(value[: self._bytes_max])
        rest = self._truncated() if len(shown) < len(value) else ""
        return f"{self._shortened(repr(shown))}{rest} ({len(value):,} bytes)"

    def _list(self, values: Collection[object], depth: int) -> list[object]:
        found: list[object] = []
        for value in islice(values, self._items_max):
            if self._characters_left <= 0:
                break
            found.append(self.of(value, depth + 1))
        if len(found) < len(values):
            found.append(self._truncated(len(values) - len(found)))
        return found

    def _object(self, fields: Iterable[tuple[object, object]], count: int, depth: int) -> dict[str, object]:
        found: dict[str, object] = {}
        for key, value in islice(fields, self._items_max):
            if self._characters_left <= 0:
                break
            plain = key.value if isinstance(key, Enum) else key
            name = self._shortened(plain) if isinstance(plain, str) else self._text(str, plain)
            if name in found:  # 1 and "1" have one name in JSON
                name = f"{name} ({len(found) + 1})"
            found[name] = self.of(value, depth + 1)
        if len(found) < count:
            found["…"] = self._truncated(count - len(found))
        return found

    def _text(self, text_of: Callable[[object], str], value: object) -> str:
        try:
            return self._shortened(text_of(value))
        except Exception as error:  # noqa: BLE001  the code of a user's class
            return f"({type(value).__name__}, whose str() raised {type(error).__name__})"

    def _shortened(self, text: str) -> str:
        available = max(0, self._characters_left)  # the overhead of a value can overdraw the budget
        shown = text[: min(self._text_max, available)]
        self._characters_left -= len(shown)
        whole = shown.encode("utf-8", "backslashreplace").decode()  # lone surrogates cannot be encoded
        return whole if len(shown) == len(text) else f"{whole}{self._truncated()} ({len(text):,} characters)"

    def _truncated(self, count: int = 0) -> str:
        self.is_shortened = True
        return f"… and {count:,} more" if count else "…"


def _fields_of(value: object) -> list[tuple[str, object]] | None:
    """Names and values of the fields of a Struct, a dataclass or a pydantic model; None for other values."""
    return None if (names := _shown_names(type(value))) is None else list(_read(value, names))


def _fields_without_secrets(value: Any) -> list[tuple[str, object]] | None:
    """Like `_fields_of`. It also covers attrs classes, whose text might have a secret."""
    cls: Any = type(value)
    if isinstance(value, tuple) or (names := field_names(cls)) is None:
        return None
    hidden = hidden_fields(cls)
    return list(_read(value, {name: name not in hidden for name in names}))


def _shown_names(cls: type) -> Mapping[str, bool] | None:
    """The fields of a class, each with whether its value may be displayed."""
    if dataclasses.is_dataclass(cls):
        return {field.name: field.repr for field in dataclasses.fields(cls)}
    if isinstance(names := getattr(cls, "__struct_fields__", None), tuple):
        return dict.fromkeys(names, True)
    if isinstance(models := getattr(cls, "model_fields", None), Mapping):
        return {name: bool(getattr(field, "repr", True)) for name, field in models.items()}
    return None


def _read(value: object, names: Mapping[str, bool]) -> Iterator[tuple[str, object]]:
    for name, is_shown in names.items():
        yield name, getattr(value, name, None) if is_shown else HIDDEN
