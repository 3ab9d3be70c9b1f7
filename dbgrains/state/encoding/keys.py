"""KeyCodec: encodes the keys of a StateMap as bytes that sort in the same order."""

import datetime
import typing
import uuid
from collections.abc import Callable, Mapping
from typing import Any, Final

from dbgrains.config import described
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_store import FencedContext
from dbgrains.serialization.annotations import meaning

KEY_BYTES_MAX: Final = 1024

_BIAS: Final = 1 << 63
"""Added to an int, so that negative numbers sort first."""

_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)

_MICROSECOND: Final = datetime.timedelta(microseconds=1)


def _int_to_bytes(key: int) -> bytes:
    return (key + _BIAS).to_bytes(8, "big")


def _bytes_to_int(data: bytes) -> int:
    return int.from_bytes(data, "big") - _BIAS


def _datetime_to_bytes(key: datetime.datetime) -> bytes:
    if key.tzinfo is None:
        raise ValueError("it has no time zone")
    return _int_to_bytes((key - _EPOCH) // _MICROSECOND)


_FORMS: Final[Mapping[type, tuple[Callable[[Any], bytes], Callable[[bytes], Any]]]] = {
    str: (str.encode, bytes.decode),
    bytes: (bytes, bytes),
    int: (_int_to_bytes, _bytes_to_int),
    uuid.UUID: (lambda key: key.bytes, lambda data: uuid.UUID(bytes=data)),
    datetime.date: (
        lambda key: _int_to_bytes(key.toordinal()),
        lambda data: datetime.date.fromordinal(_bytes_to_int(data)),
    ),
    datetime.datetime: (_datetime_to_bytes, lambda data: _EPOCH + _bytes_to_int(data) * _MICROSECOND),
}


_EXTENDED: Final = (str, int, bytes)
"""Classes whose subclasses are valid key types too, such as `class Sku(str)` or a string enum."""


def _as(cls: Callable[[Any], Any], decode: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    return lambda data: cls(decode(data))


def _class_of(annotation: object) -> Any:
    cls = meaning(annotation)
    return meaning(typing.get_args(cls)[0]) if typing.get_origin(cls) is typing.Annotated else cls


class KeyCodec:
    """Encodes and decodes the keys of one map, for all grains of a class. `what` names the map in errors."""

    __slots__ = ("_decode", "_encode", "_what", "cls")

    def __init__(self, what: str, annotation: object) -> None:
        cls = annotation if type(annotation) is type else _class_of(annotation)
        base = cls
        if cls not in _FORMS and isinstance(cls, type) and cls is not bool:
            base = next((known for known in _EXTENDED if issubclass(cls, known)), cls)
        if base not in _FORMS:
            names = ", ".join(known.__name__ for known in _FORMS)
            raise ConfigError(f"{what}: its keys are {described(annotation)}; expected one of {names}")
        self._what = what
        self.cls = cls
        self._encode: Callable[[Any], bytes]
        self._encode, decode = _FORMS[base]
        self._decode = decode if cls is base else _as(cls, decode)

    def encode(self, key: object, context: FencedContext | None = None) -> bytes:
        """Raises TypeError for a key of the wrong type, and ValueError for one that cannot be stored.

        These errors name the grain of `context`.
        """
        # `bool` is a subclass of `int`, and `datetime` of `date`.
        is_other = isinstance(key, bool) or (self.cls is datetime.date and isinstance(key, datetime.datetime))
        if type(key) is not self.cls and (not isinstance(key, self.cls) or is_other):
            raise TypeError(
                f"{self._name(context)}: got a key of type {type(key).__name__}; expected {self.cls.__name__}"
            )
        try:
            data = self._encode(key)
        except (ValueError, OverflowError) as error:
            raise ValueError(f"{self._name(context)}: the key {key!r:.80} cannot be stored: {error}") from None
        if len(data) > KEY_BYTES_MAX:
            raise ValueError(
                f"{self._name(context)}: the key {key!r:.40}... has {len(data):,} bytes; expected at most "
                f"{KEY_BYTES_MAX:,}"
            )
        return data

    def decode(self, data: bytes) -> Any:
        return self._decode(data)

    def _name(self, context: FencedContext | None) -> str:
        return self._what if context is None else f"{self._what} of {context.cluster_identity}"
