"""Scalars that msgpack would change or reject, and the extension types.

| value | wire form |
|---|---|
| a datetime with an offset | a string, `2026-01-02T12:00:00+09:00` |
| an int beyond 64 bits | extension `LARGE_INT` |
| a string with lone surrogates | extension `SURROGATES` |
| `TwoForms` in a result | extension `HIDDEN`: an array of the form for grains and the form for web clients |
"""

from __future__ import annotations

import datetime
import json
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

from dbgrains.model.identity import ClusterIdentity
from dbgrains.serialization.pydantic_api import is_secret

LARGE_INT, SURROGATES, HIDDEN = 1, 2, 3

STRING_LIKE: Final = (PurePath, Fraction, IPv4Address, IPv6Address, IPv4Network, IPv6Network)
"""Classes that are sent as strings."""

SCALARS: Final = (str, int, float, bytes, Decimal)
"""Classes whose subclasses are sent as the base class."""

_AS_BASE: Final[dict[type, Callable[[Any], Any]]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: lambda value: b"".join((value,)),
    Decimal: Decimal,
}
"""Conversions that a subclass cannot override."""

TIMES: Final = (datetime.date, datetime.time, datetime.timedelta)

FOR_WEB: Final[ContextVar[bool]] = ContextVar("dbgrains_for_web", default=False)
"""True while values are decoded for a web client."""

_NATIVE: Final = (bytes, bytearray, memoryview, datetime.datetime, datetime.time, Ext)

_MINUTE: Final = datetime.timedelta(minutes=1)


class TwoForms:
    """Part of a plain form that web clients see differently. Not a dataclass, so that it reaches the encoder's hook."""

    __slots__ = ("plain", "shown")

    def __init__(self, plain: object, shown: object) -> None:
        self.plain, self.shown = plain, shown


def plain_of(value: Any) -> Any:
    """The plain form of an object that msgspec does not support and that is not a model."""
    if isinstance(value, STRING_LIKE) or hasattr(value, "unicode_string"):  # the URLs of pydantic
        return str(value)
    if isinstance(value, SCALARS):
        if attributes := getattr(value, "__dict__", None):
            raise TypeError(f"{type(value).__qualname__} would lose its {', '.join(attributes)}; send a dataclass")
        return next(convert(value) for base, convert in _AS_BASE.items() if isinstance(value, base))
    if isinstance(value, TIMES):
        return _plain_time(value)
    if isinstance(value, deque):
        if value.maxlen is not None:
            raise TypeError(f"a deque would lose its maxlen ({value.maxlen}); send a list")
        return list(value)
    if is_secret(value):
        return value.get_secret_value()
    if isinstance(identity := getattr(value, "cluster_identity", None), ClusterIdentity):  # a reference to a grain
        return identity.kind, identity.identity
    raise TypeError(f"{type(value).__qualname__} cannot be encoded")


def _plain_time(value: Any) -> Any:
    """Convert a date or time subclass, as from freezegun, pendulum or pandas, to its base class."""
    if isinstance(value, datetime.datetime):
        return datetime.datetime.combine(_plain_time(value.date()), _plain_time(value.timetz()))
    if isinstance(value, datetime.date):
        return datetime.date(value.year, value.month, value.day)
    if isinstance(value, datetime.time):
        return datetime.time(value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold)
    plain = datetime.timedelta(value.days, value.seconds, value.microseconds)
    seconds = value.total_seconds()  # authoritative if the subclass has redefined the attributes above
    return plain if plain.total_seconds() == seconds else datetime.timedelta(seconds=seconds)


def with_offset(value: object) -> Any:
    """Write a datetime so that it keeps its offset. Other values are unchanged."""
    if isinstance(value, datetime.datetime):
        offset = None if value.tzinfo is datetime.UTC else value.utcoffset()
        if offset and not offset % _MINUTE:  # RFC 3339 has only offsets of whole minutes
            return datetime.datetime.isoformat(value)
    elif isinstance(value, datetime.time) and value.tzinfo is not None and value.utcoffset() is None:
        raise TypeError(f"the offset of a time in {value.tzinfo} depends on the date; send a datetime")
    return value


def exact(value: object, hook: Callable[[Any], Any]) -> Any:
    """`value` as plain values, with extensions for those that msgpack rejects."""
    return _extended(msgspec.to_builtins(value, builtin_types=_NATIVE, enc_hook=hook))


def _extended(plain: Any) -> object:
    cls = plain.__class__
    if cls is dict:
        if any(_extended(key).__class__ is Ext for key in plain):
            raise TypeError("an int beyond 64 bits and a string with lone surrogates cannot be dict keys")
        return {key: _extended(item) for key, item in plain.items()}
    if cls is list or cls is tuple:
        return list(map(_extended, plain))
    if cls is int and not -(2**63) <= plain < 2**64:
        return Ext(LARGE_INT, plain.to_bytes(plain.bit_length() // 8 + 1, "big", signed=True))
    if cls is str and not plain.isascii() and plain.encode(errors="ignore").decode() != plain:
        return Ext(SURROGATES, plain.encode("utf-8", "surrogatepass"))
    return plain


def packed(plain: object, hook: Callable[[Any], Any]) -> bytes:
    """Encode any plain form as msgpack."""
    try:
        return msgspec.msgpack.encode(plain, enc_hook=hook)
    except (OverflowError, UnicodeEncodeError):
        return msgspec.msgpack.encode(exact(plain, hook))


def as_json(plain: object, hook: Callable[[Any], Any]) -> bytes:
    """Encode the plain form of a model as JSON. Unlike msgspec, this preserves large ints, infinity and NaN."""
    plain = msgspec.to_builtins(plain, builtin_types=(bytes, bytearray), enc_hook=hook)
    return json.dumps(plain, separators=(",", ":"), default=lambda data: bytes(data).decode()).encode()


def read_extension(code: int, data: memoryview) -> Any:
    """msgspec's `ext_hook`."""
    if code == LARGE_INT:
        return int.from_bytes(data, "big", signed=True)
    if code == SURROGATES:
        return str(data, "utf-8", "surrogatepass")
    if code == HIDDEN:
        forms = unpacked(data)
        if not isinstance(forms, list) or len(forms) < 2:
            raise ValueError(f"msgpack extension {HIDDEN} must hold the two forms of a value")
        return forms[FOR_WEB.get()]
    return Ext(code, bytes(data))


unpacked: Final = msgspec.msgpack.Decoder(ext_hook=read_extension).decode


def as_shown(decode: Callable[..., object], *arguments: Any) -> Any:
    """Return `decode(*arguments)`, with every value in its form for web clients."""
    token = FOR_WEB.set(True)
    try:
        return decode(*arguments)
    finally:
        FOR_WEB.reset(token)
