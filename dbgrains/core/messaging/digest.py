"""Digests of untyped messages, which detect an idempotency key that is reused for a different message.

The wire encoding cannot serve as the digest. Equal sets and dicts may encode differently in another process, a custom
codec may encrypt, and a local message may have no encoding. So a message is reduced to a canonical tree of plain
values. Persistent topics store these digests, so the canonical form must not change.
"""

import re
from array import array
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Sequence
from enum import Enum
from functools import lru_cache, partial
from hashlib import sha256
from types import BuiltinMethodType, MappingProxyType, MethodType
from typing import Any

import msgspec
from google.protobuf.message import Message

from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import DIGEST_HEADER, REPACKED_DIGEST_HEADER
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.classes import CONTAINERS, MAPPINGS, SCALAR_TYPES
from dbgrains.serialization.plain import exact
from dbgrains.serialization.protobuf_any import repacked
from dbgrains.serialization.pydantic_api import is_model
from dbgrains.serialization.stored_names import stored_names
from dbgrains.serialization.tree import dump

type _Serialize = Callable[[Any], bytes]
"""Encodes a protobuf message."""

log = get_logger(__name__)


def digest_headers(messages: Sequence[object], serializers: Serializers | None) -> dict[str, str]:
    """The headers with the digests of the messages, of which a retry must match one. Empty if they cannot be compared.

    The first digest takes a protobuf `Any` as it was packed, and is the only one that older key records have.
    """
    canonical: dict[tuple[type, bytes], bytes] = {}

    def as_packed(message: Any) -> bytes:
        payload = _serialized(message)
        if isinstance(message, Message) and (other := repacked(type(message), payload)) and other != payload:
            canonical[type(message), payload] = other
        return payload

    def as_repacked(message: Any) -> bytes:
        payload = _serialized(message)
        return canonical.get((type(message), payload), payload)

    if (digest := digest_of(messages, serializers, as_packed)) is None:
        return {}
    if canonical and (second := digest_of(messages, serializers, as_repacked)):
        return {DIGEST_HEADER: digest, REPACKED_DIGEST_HEADER: second}
    return {DIGEST_HEADER: digest}


def _serialized(message: Any) -> bytes:
    payload: bytes = message.SerializeToString(deterministic=True)
    return payload


def digest_of(
    messages: Sequence[object], serializers: Serializers | None = None, serialize: _Serialize = _serialized
) -> str | None:
    """A digest that is the same for equal messages in every process. None if a message cannot be compared."""
    try:
        return sha256(_encoded([_comparable_message(part, serializers, serialize) for part in messages])).hexdigest()
    except Exception:  # noqa: BLE001  a cyclic message, or an error in its class
        for cls in set(map(type, messages)):
            _warn_not_compared(cls.__module__, cls.__qualname__)
        return None


def _comparable_message(message: object, serializers: Serializers | None, serialize: _Serialize) -> object:
    """The canonical form of a message. Its digests are stored, so the result for a given message must never change."""
    # A message with a `wire_type` is registered for sending, so another process may compute its digest too.
    wire_type = None if serializers is None else serializers.wire_type_of(type(message))
    name_of = _name_with_module if wire_type is None else _name_without_module
    opaque: list[object] = []  # filled with the objects whose contents cannot be compared
    content = [wire_type, _comparable(message, opaque, name_of, serialize, is_message=True)]
    if opaque and serializers is not None and serializers.has_own_codec(type(message)):
        # Only the custom codec can see into these objects. Its output is useless if it varies, as with encryption.
        encoded = serializers.encode(message)
        is_deterministic = encoded == serializers.encode(message)
        if is_deterministic:
            return encoded
    for value in opaque:
        _warn_not_compared(type(value).__module__, type(value).__qualname__)
    return content


def _name_with_module(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def _name_without_module(cls: type) -> str:
    """The name of a registered message's class. Its module may differ between processes, as `__main__` does."""
    return f"{cls.__qualname__} {cls.__struct_config__.tag}" if issubclass(cls, msgspec.Struct) else cls.__qualname__


@lru_cache(maxsize=4096)  # warns once per class
def _warn_not_compared(module: str, name: str) -> None:
    log.warning(
        "objects of this class are not compared: if two messages with one idempotency key differ only in them, the "
        "second is treated as a duplicate. Use a dataclass of plain data without reference cycles",
        type=f"{module}.{name}",
    )


def _comparable(
    value: Any, opaque: list[object], name_of: Callable[[type], str], serialize: _Serialize, *, is_message: bool = False
) -> object:
    """The canonical form of `value`: nested lists of class names and plain values.

    An object that is not data, such as an event or a connection, contributes only its class and is added to `opaque`.
    """
    cls: Any = type(value)
    content: object
    if value is None or cls in (str, int, float, bool, bytes):
        return value
    part = partial(_comparable, opaque=opaque, name_of=name_of, serialize=serialize)
    if isinstance(value, CONTAINERS) and _has_other_attributes(value, ()):
        opaque.append(value)
    if isinstance(value, complex | range | type):
        content = repr(value)
    elif isinstance(value, re.Pattern):
        content = [value.pattern, value.flags]
    elif isinstance(value, MappingProxyType):
        content = part(dict(value))
    elif cls in SCALAR_TYPES:  # msgpack encodes most of these as strings
        content = value
    elif isinstance(value, OrderedDict):
        content = [part(item) for item in value.items()]
    elif isinstance(value, (*MAPPINGS, set, frozenset)):
        items = value.items() if isinstance(value, MAPPINGS) else value
        content = sorted(_encoded(part(item)) for item in items)  # as bytes, because the items may not be sortable
    elif isinstance(value, list | tuple | deque | array):
        content = [part(item) for item in value]
    elif isinstance(value, Enum):
        content = part(value.value)
    elif isinstance(value, bytearray | memoryview):
        content = bytes(value)
    elif hasattr(value, "SerializeToString"):
        content = [value.DESCRIPTOR.full_name, serialize(value)]
    elif not is_model(cls) and (names := field_names(cls)):
        renamed = stored_names(cls)
        content = [[renamed.get(name, name), part(getattr(value, name))] for name in names]
        if _has_other_attributes(value, names):
            opaque.append(value)
    else:
        try:
            content = part(dump(value))
        except TypeError:
            is_data = is_message or cls.__eq__ is not object.__eq__ or isinstance(value, BaseException)
            state = _state_of(value) if is_data and not isinstance(value, MethodType | BuiltinMethodType) else None
            if state is None:
                opaque.append(value)
            content = part(state)
    return [name_of(cls), content]


def _has_other_attributes(value: object, fields: Collection[str]) -> bool:
    """True if `value` has public attributes other than its fields. They may be caches, so they are not compared."""
    attributes = getattr(value, "__dict__", ())
    return attributes is not value and any(name not in fields and not name.startswith("_") for name in attributes)


def _state_of(value: Any) -> object:
    """The state of an object as `pickle` would store it, or None."""
    try:
        state = value.__getstate__()
        if state is not None and not isinstance(value, BaseException):
            return state
        _, arguments, *rest = value.__reduce_ex__(2)  # classes that are written in C have their data here
    except Exception:  # noqa: BLE001  unpicklable classes raise various errors
        return None
    return [[argument for argument in arguments if argument is not type(value)], rest[:1], state]


def _encoded(plain: object) -> bytes:
    try:
        return msgspec.msgpack.encode(plain)
    except OverflowError, UnicodeEncodeError:
        return msgspec.msgpack.encode(exact(plain, dump))
