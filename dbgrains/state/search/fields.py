"""FieldsCodec: encodes several fields of a value as bytes that sort like the tuple of those fields.

    0x01 <field> 0x00 0x01     a value, as `IndexCodec` encodes it
    0x02                       None or NaN, which sort last

`IndexCodec` escapes each zero byte as 0x00 0xFF. So no text contains the end mark, and the entries of one tenant never
start with the bytes of another.
"""

import datetime
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_store import KeyRange
from dbgrains.serialization.annotations import name_of
from dbgrains.serialization.classes import MAPPINGS
from dbgrains.serialization.models import Model
from dbgrains.serialization.nodes import Node
from dbgrains.serialization.pydantic_api import is_secret
from dbgrains.serialization.records import Field, Record, is_hidden
from dbgrains.state.search.index_codec import INDEXED_TYPES, IndexCodec, after_all, check_length, class_in
from dbgrains.util.introspection import module_of
from dbgrains.util.spelling import did_you_mean

_VALUE: Final = b"\x01"

_END: Final = b"\x00\x01"

_NONE: Final = b"\x02"

_PYDANTIC_MARKERS: Final = {"EmailStr": str, "PastDate": datetime.date, "FutureDate": datetime.date} | dict.fromkeys(
    ("AwareDatetime", "PastDatetime", "FutureDatetime"), datetime.datetime
)
"""Annotations of pydantic whose values have a standard class."""


class FieldsCodec:
    """`paths` such as "customer.country" name fields of the type `tree`. Raises ConfigError, which names `what`."""

    __slots__ = ("_codecs", "_fields", "_what", "form")

    def __init__(self, what: str, tree: Node, paths: Sequence[str]) -> None:
        self._what = what
        self._codecs = {path: codec_at(what, tree, path) for path in paths}
        self._fields = [(path.split("."), codec) for path, codec in self._codecs.items()]
        self.form = " ".join(f"{_stored_path(what, tree, path)}:{codec.form}" for path, codec in self._codecs.items())
        """Identifies the fields by their stored keys, so that a rename with an alias needs no new index."""

    def encode(self, value: object) -> bytes | None:
        """None for None, which is not indexed. Raises as `IndexCodec.encode` does."""
        return None if value is None else self._encode(value, self._fields)

    def encode_default(self, default: object) -> bytes:
        """The part of a default that is the same in each process. A time or an id may date from its start."""
        return self._encode(
            default, [field for field in self._fields if field[1].form not in ("datetime", "date", "UUID")]
        )

    def _encode(self, value: object, fields: Sequence[tuple[list[str], IndexCodec]]) -> bytes:
        data = b""
        for names, codec in fields:
            field: Any = value
            for name in names:
                field = field.get(name) if isinstance(field, MAPPINGS) else getattr(field, name, None)
            data += (
                _NONE
                if field is None or type(field) is sentinel or field != field
                else _VALUE + codec.encode_part(field) + _END
            )
        return check_length(self._what, data)

    def typed(self, path: str, text: str) -> object:
        """Parse a value that a user has typed. `null` is None, and `"null"` is that string."""
        return None if text == "null" else self._codecs[path].typed("null" if text == '"null"' else text)

    def range_of(self, values: Sequence[object], bounds: Sequence[tuple[str, object]]) -> KeyRange:
        """The entries whose first fields have these `values`, and whose next field is within all `bounds`."""
        codecs = list(self._codecs.values())
        prefix = b"".join(
            _NONE if value is None or value != value else _VALUE + codec.encode_part(value) + _END
            for codec, value in zip(codecs, values, strict=False)
        )
        if not bounds:
            return KeyRange(prefix, after_all(prefix))
        codec, first, until = codecs[len(values)], prefix + _VALUE, prefix + _NONE
        for operator, bound in bounds:
            if bound is None or bound != bound:
                raise TypeError(f"{self._what}: got {bound} as a bound of a range; omit that condition instead")
            if operator == "startswith" and not codec.is_text:
                raise TypeError(f"{self._what}: startswith needs a string field")
            start = prefix + _VALUE + codec.encode_part(bound) + (b"" if operator == "startswith" else _END)
            end = after_all(start) or until
            if operator in (">", ">=", "startswith"):
                first = max(first, end if operator == ">" else start)
            if operator in ("<", "<=", "startswith"):
                until = min(until, start if operator == "<" else end)
        return KeyRange(first, until)


def codec_at(what: str, tree: Node, path: str) -> IndexCodec:
    nodes = [field.node for field in _fields_along(what, tree, path)[-1]]
    classes = {_standard_class(class_in(node.annotation)) for node in nodes}
    try:
        return IndexCodec(f"{what}: field {path}", classes.pop() if len(classes) == 1 else None)
    except ConfigError:
        raise ConfigError(
            f"{what}: field {path!r} of type {name_of(nodes[0].annotation)} has no order in an index; expected "
            f"{INDEXED_TYPES}"
        ) from None


def _stored_path(what: str, tree: Node, path: str) -> str:
    steps = _fields_along(what, tree, path)
    return ".".join(min(".".join(map(str, field.keys)) for field in fields) for fields in steps)


def _fields_along(what: str, tree: Node, path: str) -> list[list[Field]]:
    """For each name in the path, its field in each class of a union."""
    nodes, steps = [tree], list[list[Field]]()
    for name in path.split("."):
        steps.append([_field_of(what, owner, name, path) for node in nodes for owner in node.alternatives])
        nodes = [field.node for field in steps[-1]]
    return steps


def _field_of(what: str, owner: Node, name: str, path: str) -> Field:
    if not isinstance(owner, Record | Model):
        raise ConfigError(
            f"{what}: {name_of(owner.annotation)} has no field {name!r}; expected a dataclass or a model. To index a "
            "whole value, write State(..., index=True)"
        )
    fields = {field.name: field for field in owner.fields}
    if name not in fields:
        advice = did_you_mean(name, fields, otherwise=f"it has {', '.join(fields)}")
        raise ConfigError(f"{what}: {owner.cls.__name__} has no field {name!r}; {advice}")
    if is_hidden(owner.cls, fields[name]) or any(
        is_secret(alternative.cls) for alternative in fields[name].node.alternatives
    ):
        raise ConfigError(
            f"{what}: field {path!r} is a secret, or has repr=False or exclude=True, and cursors would reveal it. "
            "Index a digest of it in another field"
        )
    return fields[name]


def _standard_class(cls: Any) -> Any:
    is_of_pydantic = isinstance(cls, type) and module_of(cls).startswith("pydantic.")
    return _PYDANTIC_MARKERS.get(cls.__name__, cls) if is_of_pydantic else cls


class FieldIndex(NamedTuple):
    """An index on the fields of a state."""

    name: str
    codec: FieldsCodec
    default: bytes
    """Identifies the state and its default, for the version of the index."""
