"""Reads the JSON objects of a file one at a time: from lines, indented, or as the items of one array."""

import codecs
import json
import re
from collections import Counter
from collections.abc import Iterator
from decimal import Decimal, InvalidOperation
from typing import IO, Any, Final, NamedTuple

from dbgrains.errors import ConfigError
from dbgrains.serialization.nesting import TOO_DEEP

CHUNK_BYTES: Final = 65_536

OBJECT_CHARACTERS_MAX: Final = 256_000_000

_BETWEEN_OBJECTS: Final = re.compile(r"[\s,\ufeff\x1e]*")
"""Joined files have further byte order marks, and `jq --seq` writes record separators."""


class Item(NamedTuple):
    line: int
    value: Any
    mistake: str = ""
    """If it is not empty, `value` is None."""
    size: int = 0
    """The number of characters."""


def read_objects(file: IO[bytes]) -> Iterator[Item]:
    """After a syntax error, this continues at the next line that starts with a brace. Raises ConfigError."""
    text, is_in_array = _Text(file), False
    while first := text.peek():
        if first == ("]" if is_in_array else "["):
            is_in_array = not is_in_array
            text.advance(text.position + 1)
            continue
        line = text.line
        try:
            value, size = text.parse()
        except ConfigError:
            raise
        except (ValueError, RecursionError) as error:
            yield Item(line, None, text.describe(error))
            text.skip_to_next_object()
            is_in_array = False
        else:
            yield Item(line, value, size=size)
    if is_in_array:
        yield Item(text.line, None, "the file ends inside its array, so it may be truncated")


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        ((key, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"the key {key!r:.80} occurs twice")
    return found


def _fraction(text: str) -> Decimal:
    try:
        return Decimal(text)
    except InvalidOperation:
        raise ValueError("a number has an exponent that is out of range. Write one of at most 17 digits") from None


_DECODER: Final = json.JSONDecoder(
    parse_float=_fraction, parse_constant=lambda name: {"$float": name}, object_pairs_hook=_without_duplicates
)


class _Text:
    """The part of a file that has been read and not parsed yet."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        start = file.read(4)
        self._decode = codecs.getincrementaldecoder(json.detect_encoding(start))().decode  # PowerShell writes UTF-16
        self._buffer, self.position, self.line = "", 0, 1
        self._add(start)

    def peek(self) -> str:
        """Skip to the start of the next value, and return its first character. Empty at the end of the file."""
        while True:
            self.advance(_BETWEEN_OBJECTS.match(self._buffer, self.position).end())  # type: ignore[union-attr]
            if self.position < len(self._buffer) or not self._read_more():
                return self._buffer[self.position : self.position + 1]

    def parse(self) -> tuple[Any, int]:
        """The next value, and its length."""
        while True:
            try:
                value, end = _DECODER.raw_decode(self._buffer, self.position)
            except json.JSONDecodeError as error:
                # No token spans lines, so only an error in the last line can be due to the end of the buffer.
                if self._buffer.find("\n", error.pos) >= 0 or not self._read_more():
                    raise
            else:
                size = end - self.position
                self.advance(end)
                return value, size

    def describe(self, error: Exception) -> str:
        """Explain an error of `parse`, without quoting the file."""
        if not isinstance(error, json.JSONDecodeError):
            return TOO_DEEP if isinstance(error, RecursionError) else str(error)
        line = self.line + self._buffer.count("\n", self.position, error.pos)
        return f"this is not valid JSON. {error.msg.removesuffix(' at')} in line {line}, column {error.colno}"

    def skip_to_next_object(self) -> None:
        while (found := self._buffer.find("\n{", self.position)) < 0:
            self.advance(max(self.position, len(self._buffer) - 1))
            if not self._read_more():
                found = len(self._buffer)
                break
        self.advance(found)

    def advance(self, position: int) -> None:
        self.line += self._buffer.count("\n", self.position, position)
        self.position = position

    def _read_more(self) -> bool:
        """Double the unparsed part, so that a large object is parsed only a few times. False at the end of the file."""
        if (size := len(self._buffer) - self.position) > OBJECT_CHARACTERS_MAX:
            raise ConfigError(f"line {self.line}: this grain has over 256 MB. Move it with `dbgrains export`")
        data = self._file.read(max(CHUNK_BYTES, size))
        if data:
            self._buffer, self.position = self._buffer[self.position :], 0
        self._add(data)
        return bool(data)

    def _add(self, data: bytes) -> None:
        try:
            self._buffer += self._decode(data, final=not data)
        except UnicodeDecodeError as error:
            line = self.line + self._buffer.count("\n", self.position) + error.object.count(b"\n", 0, error.start)
            raise ConfigError(f"line {line}: this is not UTF-8. Save the file in that encoding") from None
