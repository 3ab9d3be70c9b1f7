"""The JSON of stored Protobuf messages, in Protobuf's own mapping."""

from base64 import b64encode
from contextlib import suppress
from typing import Any

import msgspec
from google.protobuf import json_format
from google.protobuf.message import Message

from dbgrains.serialization.protobuf_errors import PARSE_ERRORS
from dbgrains.serialization.protobuf_input import check_json


def message_to_json(cls: type[Message], data: bytes) -> Any:
    try:
        return json_format.MessageToDict(cls.FromString(data), preserving_proto_field_name=True)
    except Exception:  # noqa: BLE001 - such as damaged bytes, or an `Any` whose type is not imported
        return {"$bytes": b64encode(data).decode()}


def message_from_json(cls: type[Message], given: object, stored: object) -> bytes:
    """The message with the unknown fields of `stored`, if those are its bytes. Raises ValueError."""
    message = cls()
    text = msgspec.json.Encoder(decimal_format="number").encode(given)
    try:
        json_format.Parse(text, message)
    except json_format.Error as error:
        raise ValueError(str(error).splitlines()[0]) from None
    check_json(text, cls.DESCRIPTOR)
    if isinstance(stored, bytes):
        with suppress(*PARSE_ERRORS):
            _keep_unknown_fields(cls.FromString(stored), message)
    return message.SerializeToString(deterministic=True)


def _keep_unknown_fields(stored: Message, message: Message) -> None:
    """Move the unknown fields of `stored` to `message`. A changed item of a list or map loses them, as in a save."""
    for field, value in stored.ListFields():
        if field.message_type is not None and (new := _value_of(message, field)) is not None:
            if isinstance(value, Message):
                _keep_unknown_fields(value, new)
            else:
                _restore_unchanged_items(value, new)
        _clear(stored, field)
    message.MergeFrom(stored)  # only the unknown fields are left


def _clear(message: Message, field: Any) -> None:
    if field.is_extension:
        message.ClearExtension(field)
    else:
        message.ClearField(field.name)


def _value_of(message: Message, field: Any) -> Any:
    """The value of a field or an extension. None if it is not set."""
    return next((value for descriptor, value in message.ListFields() if descriptor.number == field.number), None)


def _restore_unchanged_items(stored: Any, new: Any) -> None:
    """For a repeated field or a map, replace each unchanged message by the stored one, with its unknown fields."""
    is_map = hasattr(stored, "keys")
    for key in stored.keys() & new.keys() if is_map else range(min(len(stored), len(new))):
        if isinstance(stored[key], Message) and _has_same_fields(stored[key], new[key]):
            new[key].CopyFrom(stored[key])


def _has_same_fields(one: Message, other: Message) -> bool:
    known = type(one)()
    known.CopyFrom(one)
    known.DiscardUnknownFields()
    return known == other
