"""Scalars that msgpack would change or reject, and the extension types.

| value | wire form |
|---|---|
| a datetime with an offset or a zone | a string: see `times` |
| an int beyond 64 bits | extension `LARGE_INT` |
| a string with lone surrogates | extension `SURROGATES` |
| `TwoForms` in a result | extension `HIDDEN`: an array of the form for grains and the form for web clients |
| such a datetime in an untyped position | extension `HIDDEN`: its timestamp as both forms, then the string |
"""

import datetime
import json
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from decimal import Decimal
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

from dbgrains.model.identity import ClusterIdentity
from dbgrains.serialization.classes import SCALARS, STRING_LIKE, refusal
from dbgrains.serialization.pydantic_api import is_secret
from dbgrains.serialization.times import TIMES, needs_text, plain_time, read_time, with_suffix, with_zone

LARGE_INT, SURROGATES, HIDDEN = 1, 2, 3

_AS_BASE: Final[dict[type, Callable[[Any], Any]]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: lambda value: b"".join((value,)),
    Decimal: Decimal,
}
"""Conversions that a subclass cannot override."""

FOR_WEB: Final[ContextVar[bool]] = ContextVar("dbgrains_for_web", default=False)
"""True while values are decoded for a web client."""

WAS_STORED: Final[ContextVar[bool]] = ContextVar("dbgrains_was_stored", default=False)
"""True while arguments or a result are decoded that may have been stored, as for a job. They must load although they
violate a rule that older data was not held to: a constraint in a type argument, or the type of a TypedDict's extras.
"""

_NATIVE: Final = (bytes, bytearray, memoryview, datetime.datetime, datetime.time, Ext)


class TwoForms:
    """Part of a plain form that web clients see differently. Not a dataclass, so that it reaches the encoder's hook."""

    __slots__ = ("plain", "shown")

    def __init__(self, plain: object, shown: object) -> None:
        self.plain, self.shown = plain, shown


def plain_of(value: Any) -> Any:
    """The plain form of an object that msgspec does not support and that is not a model."""
    if isinstance(identity := getattr(value, "cluster_identity", None), ClusterIdentity):  # a reference to a grain
        return identity.kind, identity.identity
    if isinstance(value, STRING_LIKE) or hasattr(value, "unicode_string"):  # the URLs of pydantic
        return str(value)
    if isinstance(value, SCALARS):
        if attributes := getattr(value, "__dict__", None):
            raise TypeError(f"{type(value).__qualname__} would lose its {', '.join(attributes)}; send a dataclass")
        return next(convert(value) for base, convert in _AS_BASE.items() if isinstance(value, base))
    if isinstance(value, TIMES):
        return plain_time(value)
    if isinstance(value, deque):
        if value.maxlen is not None:
            raise TypeError(f"a deque would lose its maxlen ({value.maxlen}); send a list")
        return list(value)
    if is_secret(value):
        return value.get_secret_value()
    raise refusal(type(value))


def zoned_extension(value: object) -> Ext:
    """A local time in an untyped position, where a string would stay a string."""
    instant = plain_time(value)
    return Ext(HIDDEN, msgspec.msgpack.encode([instant, instant, with_suffix(instant)]))


def exact(value: object, hook: Callable[[Any], Any], *, keeps_zones: bool = False) -> Any:
    """`value` as plain values, with extensions for those that msgpack rejects, and if asked for local times."""
    return _extended(msgspec.to_builtins(value, builtin_types=_NATIVE, enc_hook=hook), keeps_zones)


def _extended(plain: Any, keeps_zones: bool) -> object:
    cls = type(plain)
    if cls is dict:
        if any(type(_extended(key, keeps_zones)) is Ext for key in plain):
            raise TypeError(
                "an int beyond 64 bits and a string with lone surrogates cannot be dict keys, and in a signal or an "
                "untyped position, a datetime that is a key must be in UTC"
            )
        return {key: _extended(item, keeps_zones) for key, item in plain.items()}
    if cls is list or cls is tuple:
        return [_extended(item, keeps_zones) for item in plain]
    if cls is int and not -(2**63) <= plain < 2**64:
        return Ext(LARGE_INT, plain.to_bytes(plain.bit_length() // 8 + 1, "big", signed=True))
    if cls is str and not plain.isascii() and plain.encode(errors="ignore").decode() != plain:
        return Ext(SURROGATES, plain.encode("utf-8", "surrogatepass"))
    if keeps_zones and isinstance(plain, datetime.datetime | datetime.time) and needs_text(plain):
        is_timestamp = isinstance(plain, datetime.datetime) and plain.tzinfo is not None
        return zoned_extension(plain) if is_timestamp else with_zone(plain)
    return plain


def packed_with_zones(plain: object, hook: Callable[[Any], Any]) -> bytes:
    """Like `packed`, but slower, and an untyped datetime keeps its zone."""
    return msgspec.msgpack.encode(exact(plain, hook, keeps_zones=True))


def packed(plain: object, hook: Callable[[Any], Any]) -> bytes:
    """Encode any plain form as msgpack."""
    try:
        return msgspec.msgpack.encode(plain, enc_hook=hook)
    except OverflowError, UnicodeEncodeError:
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
        return (len(forms) > 2 and read_time(datetime.datetime, forms[2])) or forms[FOR_WEB.get()]
    return Ext(code, bytes(data))


unpacked: Final = msgspec.msgpack.Decoder(ext_hook=read_extension).decode


def as_shown(decode: Callable[..., object], *arguments: Any) -> Any:
    """Return `decode(*arguments)`, with every value in its form for web clients."""
    with FOR_WEB.set(True):
        return decode(*arguments)


def as_stored[T](decode: Callable[..., T], *arguments: Any) -> T:
    """Return `decode(*arguments)`, with `WAS_STORED`."""
    with WAS_STORED.set(True):
        return decode(*arguments)
