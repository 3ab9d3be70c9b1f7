"""The JSON of stored Protobuf messages, in Protobuf's own mapping."""

from __future__ import annotations

from base64 import b64encode
from contextlib import suppress
from typing import Any

import msgspec
from google.protobuf import json_format
from google.protobuf.message import Message

from dbgrains.serialization.protobuf_errors import PARSE_ERRORS


def message_to_json(cls: type[Message], data: bytes) -> Any:
    try:
        return json_format.MessageToDict(cls.FromString(data), preserving_proto_field_name=True)
    except Exception:  # noqa: BLE001 - such as damaged bytes, or an `Any` whose type is not imported
        return {"$bytes": b64encode(data).decode()}


def message_from_json(cls: type[Message], given: object, stored: object) -> bytes:
    """The message with the unknown fields of `stored`, if those are its bytes. Raises ValueError."""
    message = cls()
    try:
        json_format.Parse(msgspec.json.Encoder(decimal_format="number").encode(given), message)
    except json_format.Error as error:
        raise ValueError(str(error).splitlines()[0]) from None
    if isinstance(stored, bytes):
        with suppress(*PARSE_ERRORS):
            _keep_unknown_fields(cls.FromString(stored), message)
    return message.SerializeToString(deterministic=True)


def _keep_unknown_fields(stored: Message, message: Message) -> None:
    """Move the unknown fields of `stored` to `message`. A changed item of a list or map loses them, as in a save."""
    for field, value in stored.ListFields():
        new = getattr(message, field.name)
        if isinstance(value, Message):
            if message.HasField(field.name):
                _keep_unknown_fields(value, new)
        elif field.message_type is not None:
            keys = value.keys() & new.keys() if hasattr(value, "keys") else range(min(len(value), len(new)))
            for key in keys:
                if isinstance(value[key], Message) and _has_same_fields(value[key], new[key]):
                    new[key].CopyFrom(value[key])
        stored.ClearField(field.name)
    message.MergeFrom(stored)


def _has_same_fields(one: Message, other: Message) -> bool:
    known = type(one)()
    known.CopyFrom(one)
    known.DiscardUnknownFields()
    return known == other
