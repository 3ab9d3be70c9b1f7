"""IndexCodec: encodes the values of an indexed state as bytes that sort in the same order."""

import datetime
import struct
import typing
import uuid
from collections.abc import Callable, Mapping
from decimal import Decimal
from enum import Enum
from typing import Any, Final, NamedTuple

import msgspec

from dbgrains.config import described
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_index import END_OF_VALUE
from dbgrains.serialization.annotations import meaning

VALUE_BYTES_MAX: Final = 1024


_INVERTED: Final = bytes(range(255, -1, -1))


_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


_MICROSECOND: Final = datetime.timedelta(microseconds=1)


AFTER_VALUE: Final = END_OF_VALUE + b"\xff"
"""Sorts after all entries of one value, and before those of the next value."""


def _int(value: int) -> bytes:
    """The length, then the bytes. All bits of a negative number are inverted."""
    if value < 0:
        return _int(-value).translate(_INVERTED)
    size = (value.bit_length() + 7) // 8
    return bytes((0x80 + size,)) + value.to_bytes(size, "big")


def _float(value: float) -> bytes:
    """IEEE 754 bytes sort by magnitude. So a negative number is inverted, and any other gets its first bit set."""
    data = struct.pack(">d", value + 0.0)  # -0.0 becomes 0.0, which is equal
    return data.translate(_INVERTED) if value < 0 else bytes((data[0] | 0x80,)) + data[1:]


def _decimal(value: Decimal) -> bytes:
    """The exponent, then the digits."""
    if value < 0:
        return _decimal(value.copy_negate()).translate(_INVERTED) + b"\xff"  # a prefix must sort after its extensions
    if value.is_infinite():
        return b"\xff"
    digits = "".join(map(str, value.as_tuple().digits)).strip("0")
    return b"\x81" + _int(value.adjusted()) + digits.encode() if digits else b"\x80"


def _datetime(value: datetime.datetime) -> bytes:
    if value.tzinfo is None:
        raise ValueError("it has no time zone")
    return _int((value - _EPOCH) // _MICROSECOND)


_FORMS: Final[Mapping[type, Callable[[Any], bytes]]] = {
    str: str.encode,
    bool: lambda value: b"1" if value else b"0",
    int: _int,
    float: _float,
    bytes: bytes,
    datetime.datetime: _datetime,
    datetime.date: lambda value: _int(value.toordinal()),
    datetime.timedelta: lambda value: _int(value // _MICROSECOND),
    uuid.UUID: lambda value: value.bytes,
    Decimal: _decimal,
}
"""A subclass must precede its base class: `bool` before `int`, and `datetime` before `date`."""


INDEXED_TYPES: Final = f"one of {', '.join(known.__name__ for known in _FORMS)}, or an enum of them"


_EXAMPLES: Final[Mapping[type, str]] = {
    datetime.datetime: "2026-12-24T18:00:00Z",
    datetime.date: "2026-12-24",
    datetime.timedelta: "PT90S",
}
"""Example strings for error messages."""


class IndexCodec:
    """Encodes the values of one state for its index. `what` names the state in errors."""

    __slots__ = ("_cls", "_encode", "_enum", "_what")

    def __init__(self, what: str, annotation: object) -> None:
        self._what = what
        cls = class_in(annotation)
        self._enum = cls if isinstance(cls, type) and issubclass(cls, Enum) else None
        if self._enum is not None:
            cls = _only({type(member.value) for member in self._enum})
        found = _form_of(cls) if isinstance(cls, type) else None
        if found is None:
            raise ConfigError(
                f"{what}: index=True: values of type {described(annotation)} have no order in an index; expected "
                f"{INDEXED_TYPES}. For the fields of a value, declare a StateIndex"
            )
        self._cls = found
        self._encode = _FORMS[found]

    @property
    def form(self) -> str:
        return self._cls.__name__

    @property
    def is_text(self) -> bool:
        return self._cls is str

    def encode(self, value: object) -> bytes | None:
        """Encode a value, with zero bytes escaped. Returns None for None and NaN, which are not indexed.

        Raises TypeError for a value of the wrong type, and ValueError for one that is too long.
        """
        if value is None or value != value:  # NaN
            return None
        return check_length(self._what, self.encode_part(value))

    def typed(self, text: str) -> Any:
        """Parse a value that a user has typed. Raises TypeError if it is invalid."""
        try:
            return msgspec.convert(text, self._enum or self._cls, strict=False)
        except ValueError as error:
            example = None if self._enum else _EXAMPLES.get(self._cls)
            why = error if example is None else f"expected a {self.form}, such as {example}"
            raise TypeError(f"{self._what}: got {text!r:.80}: {why}") from None

    def encode_part(self, value: Any) -> bytes:
        if self._enum is not None:
            try:
                value = self._enum(value).value
            except ValueError:  # its message quotes the value
                raise ValueError(
                    f"{self._what}: the {type(value).__name__} is not a valid {self._enum.__name__}"
                ) from None
        if self._cls is float and type(value) is int:
            value = float(value)
        if _form_of(type(value)) is not self._cls:
            raise TypeError(f"{self._what}: got {type(value).__name__}; expected {self._cls.__name__}")
        try:
            return self._encode(value).replace(END_OF_VALUE, AFTER_VALUE)
        except (ValueError, OverflowError) as error:
            raise ValueError(f"{self._what}: this {self.form} cannot be indexed: {error}") from None


class SavedIndex(NamedTuple):
    """The index of a state."""

    name: str
    codec: IndexCodec
    default: bytes | None


def check_length(what: str, data: bytes) -> bytes:
    if len(data) > VALUE_BYTES_MAX:
        raise ValueError(
            f"{what}: its value has {len(data):,} bytes; expected at most {VALUE_BYTES_MAX:,}, because it has an index"
        )
    return data


def _form_of(cls: type) -> type | None:
    """The class in `_FORMS` that determines how values of `cls` sort."""
    return cls if cls in _FORMS else next((known for known in _FORMS if issubclass(cls, known)), None)


def class_in(annotation: object) -> Any:
    """The only class of an annotation, apart from None."""
    found = meaning(annotation)
    match typing.get_origin(found):
        case typing.Annotated:
            return class_in(typing.get_args(found)[0])
        case typing.Literal:
            return _only({type(value) for value in typing.get_args(found)} - {type(None)})
        case typing.Union:
            return _only(
                {class_in(part) for part in typing.get_args(found) if type(part) is not sentinel} - {type(None)}
            )
    return found


def _only(classes: set[Any]) -> Any:
    return next(iter(classes)) if len(classes) == 1 else None


def after_all(beginning: bytes) -> bytes | None:
    """The smallest bytes that sort after everything with this prefix."""
    shorter = beginning.rstrip(b"\xff")
    return shorter[:-1] + bytes((shorter[-1] + 1,)) if shorter else None
