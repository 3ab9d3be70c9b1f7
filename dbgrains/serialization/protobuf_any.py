"""A canonical encoding of protobuf messages that contain an `Any`, which recognizes a retry from another process.

Each process orders a map differently. Deterministic serialization sorts maps, but copies the bytes of an `Any` as they
were packed. Digests of the canonical encoding are stored, so it must never change.
"""

from functools import lru_cache
from typing import Any, Final

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from dbgrains.serialization.protobuf import submessages
from dbgrains.serialization.protobuf_errors import PARSE_ERRORS
from dbgrains.serialization.stable_digest import NORMALIZED_BYTES_MAX

_ANY: Final = "google.protobuf.Any"


def repacked(cls: type[Message], payload: bytes) -> bytes:
    """The encoded message `payload`, with each `Any` packed again deterministically.

    The result is empty if the class has no field for an `Any`, or if the payload is invalid or too large to normalize.
    """
    if len(payload) > NORMALIZED_BYTES_MAX or not _may_contain_any(cls.DESCRIPTOR):
        return b""
    try:
        return _canonical(cls, payload)
    except PARSE_ERRORS:
        return b""


def _canonical(cls: type[Message], payload: bytes) -> bytes:
    message = cls.FromString(payload)
    _repack(message)
    return message.SerializePartialToString(deterministic=True)


def _repack(message: Any) -> None:
    descriptor = message.DESCRIPTOR
    if descriptor.full_name == _ANY:
        try:
            packed = descriptor.file.pool.FindMessageTypeByName(message.type_url.rpartition("/")[2])
            message.value = _canonical(GetMessageClass(packed), message.value)
        except (KeyError, *PARSE_ERRORS):
            return  # without the type, a map looks like a repeated field, whose order matters
    elif _may_contain_any(descriptor):
        for inner in submessages(message):
            _repack(inner)


@lru_cache(maxsize=1024)
def _may_contain_any(descriptor: Any) -> bool:
    seen, left = {descriptor}, [descriptor]
    while left:
        current = left.pop()
        if current.full_name == _ANY or current.extension_ranges:
            return True
        inner = {field.message_type for field in current.fields} - {None} - seen
        seen |= inner
        left += inner
    return False
