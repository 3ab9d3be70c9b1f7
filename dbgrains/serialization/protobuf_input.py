"""Finds the invalid values that protobuf's JSON parser turns into other values.

It drops the characters of a `bytes` field that are not base64, and reads `1.7` or `true` as the enum number 1.
"""

import json
import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import FieldDescriptor

from dbgrains.serialization.nodes import MismatchError

_BASE64: Final = re.compile(r"([A-Za-z0-9+/_-]*+)(={0,2})")
"""The JSON mapping accepts the standard and the URL-safe alphabet, with or without padding."""

_ANY: Final = "google.protobuf.Any"
_BYTES_VALUE: Final = "google.protobuf.BytesValue"
_FREE_FORM: Final = ("google.protobuf.Struct", "google.protobuf.Value", "google.protobuf.ListValue")
_CHECKED_TYPES: Final = (FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_ENUM)


class _Part(NamedTuple):
    path: str
    field: Any
    value: object


def check_json(text: bytes, descriptor: Any) -> None:
    """Raise MismatchError for the first such value in `text`, which protobuf has parsed as this message."""
    if _needs_check(descriptor):
        _check_message(json.loads(text), descriptor, "")


@lru_cache(maxsize=4096)
def _needs_check(descriptor: Any) -> bool:
    """True if the message can contain bytes or an enum. `Any` has a bytes field."""
    pending, seen = [descriptor], {descriptor}
    while pending:
        for field in _fields_of(pending.pop()).values():
            if field.type in _CHECKED_TYPES:
                return True
            if field.message_type is not None and field.message_type not in seen:
                seen.add(field.message_type)
                pending.append(field.message_type)
    return False


@lru_cache(maxsize=4096)
def _fields_of(descriptor: Any) -> Mapping[str, Any]:
    """The fields by each key that the parser accepts. JSON names take precedence."""
    if descriptor.full_name in _FREE_FORM:
        return {}
    extensions = descriptor.file.pool.FindAllExtensions(descriptor) if descriptor.is_extendable else ()
    return {
        **{f"[{field.full_name}]": field for field in extensions},
        **descriptor.fields_by_name,
        **{field.json_name: field for field in descriptor.fields},
    }


def _check_message(given: object, descriptor: Any, path: str) -> None:
    if descriptor.full_name == _BYTES_VALUE:
        _check_base64(given, path)
    elif not isinstance(given, dict):  # null, or a well-known type such as `Timestamp`
        return
    elif descriptor.full_name == _ANY:
        if "@type" in given:
            packed = descriptor.file.pool.FindMessageTypeByName(given["@type"].rpartition("/")[2])
            if packed.full_name in (_ANY, _BYTES_VALUE):
                _check_message(given.get("value"), packed, f"{path}.value")
            else:
                _check_message(given, packed, path)
    elif _needs_check(descriptor):
        for part in _parts_of(given, descriptor, path):
            _check_part(part)


def _parts_of(given: Mapping[str, object], descriptor: Any, path: str) -> Iterator[_Part]:
    """Each singular field, each item of a repeated field, and each value of a map."""
    fields = _fields_of(descriptor)
    for key, value in given.items():
        if (field := fields.get(key)) is None:
            continue
        if isinstance(value, list):
            yield from (_Part(f"{path}.{key}[{index}]", field, item) for index, item in enumerate(value))
        elif isinstance(value, dict) and field.message_type and field.message_type.GetOptions().map_entry:
            value_field = field.message_type.fields_by_name["value"]
            yield from (_Part(f"{path}.{key}[...]", value_field, item) for item in value.values())
        else:
            yield _Part(f"{path}.{key}", field, value)


def _check_part(part: _Part) -> None:
    path, field, value = part
    if field.message_type is not None:
        _check_message(value, field.message_type, path)
    elif field.type == FieldDescriptor.TYPE_BYTES:
        _check_base64(value, path)
    elif field.enum_type is not None and (type(value) is bool or (type(value) is float and not value.is_integer())):
        raise MismatchError(f"got {json.dumps(value)}; expected a name or an integer of {field.enum_type.name}", path)


def _check_base64(value: object, path: str) -> None:
    if not isinstance(value, str):
        return
    found = _BASE64.fullmatch(value)
    if found is None or (found[2] and len(value) % 4):  # the parser rejects other impossible lengths
        raise MismatchError("invalid base64; send it without a `data:` prefix, spaces or line breaks", path)
