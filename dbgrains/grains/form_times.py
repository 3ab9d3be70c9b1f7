"""Times as web forms write them: `<input type="datetime-local">` gives `2026-05-01T08:30`, without the seconds that
RFC 3339 and msgspec want. pydantic's models read them as they are.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec import inspect

from dbgrains.grains.annotations import StandIn

_SHORT: Final = re.compile(r"(?P<time>(\d{4}-\d\d-\d\d[T ])?\d\d:\d\d)(?P<zone>Z|[+-]\d\d:?\d\d)?", re.ASCII | re.I)

_PLAIN: Final = msgspec.json.Decoder(float_hook=lambda number: msgspec.Raw(number.encode()))
"""Keeps numbers as they are written: a float would round a `Decimal`."""


def with_seconds(annotation: Any, text: bytes) -> bytes:
    """The JSON `text` of a value of `annotation`, with seconds in all its times."""
    return msgspec.json.encode(_completed(_description(annotation), _PLAIN.decode(text)))


def _completed(info: inspect.Type, plain: Any) -> Any:
    match info:
        case inspect.DateTimeType() | inspect.TimeType():
            found = _SHORT.fullmatch(plain) if isinstance(plain, str) else None
            return f"{found['time']}:00{found['zone'] or ''}" if found else plain
        case inspect.DictType() if isinstance(plain, dict):
            return {_completed(info.key_type, key): _completed(info.value_type, item) for key, item in plain.items()}
        case inspect.TupleType() if isinstance(plain, list) and len(plain) == len(info.item_types):
            return list(map(_completed, info.item_types, plain))
        case inspect.CollectionType() if isinstance(plain, list):
            return [_completed(info.item_type, item) for item in plain]
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType() if isinstance(plain, dict):
            types = {field.encode_name: field.type for field in info.fields}
            return {name: _completed(types[name], item) if name in types else item for name, item in plain.items()}
        case inspect.NamedTupleType() if isinstance(plain, list) and len(plain) <= len(info.fields):
            return [_completed(field.type, item) for field, item in zip(info.fields, plain, strict=False)]
        case inspect.UnionType():
            if not any(isinstance(member, inspect.StrType) for member in info.types):
                read = (_completed(member, plain) for member in info.types)
                return next((new for new in read if new != plain), plain)
        case inspect.CustomType() if isinstance(info.cls, StandIn) and hasattr(info.cls.reader, "twin"):
            return _completed(_description(info.cls.reader.twin), plain)
    return plain


_description: Final = lru_cache(maxsize=1024)(inspect.type_info)
