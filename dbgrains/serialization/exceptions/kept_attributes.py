"""Encodes the attributes of a GrainError with `keep_class=True`, so that they keep their types.

A record can name only a standard type. Any other type comes from the reader's own annotation, so a peer cannot choose
the class that is constructed.
"""

from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Final
from uuid import UUID

from dbgrains.errors import GrainError
from dbgrains.logs.logger import get_logger
from dbgrains.serialization.annotations import resolve_in_class
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.exceptions.failure_record import Attribute, name_of, slots_in, slots_of
from dbgrains.serialization.plain import as_stored
from dbgrains.util.introspection import annotations_of, type_hints

ATTRIBUTES_BYTES_MAX: Final = 16_000
"""The limit for all attributes of an error. The largest are omitted first."""

_ANNOTATED: Final = ""
_SCALARS: Final = (type(None), bool, int, float, str, bytes, Decimal, UUID, datetime, date, time, timedelta)
_STANDARD_TYPES: Final[dict[str, type]] = {cls.__name__: cls for cls in (*_SCALARS, list, tuple, dict, set, frozenset)}

_RESERVED: Final = frozenset({*dir(GrainError()), "__notes__", "_recorded_text"})
"""The attributes that dbgrains itself sets on a copy."""

log = get_logger(__name__)


def encode_attributes(error: GrainError) -> dict[str, Attribute]:
    """Encode the attributes that the application has added. Warns once of each public one that is omitted."""
    cls: type = type(error)
    values = {name: value for name, value in (vars(error) | slots_of(error)).items() if name not in _RESERVED}
    encoded = {name: attribute for name, value in values.items() if (attribute := _encode(cls, name, value))}
    attributes, size = {}, 0
    for name in sorted(encoded, key=lambda name: len(encoded[name].payload)):
        size += len(name) + len(encoded[name].payload)
        if size <= ATTRIBUTES_BYTES_MAX:
            attributes[name] = encoded[name]
    for name in values:
        if name not in attributes and not name.startswith("_"):
            _warn_of_omitted(cls, name, is_too_large=name in encoded)
    return attributes


def restore_attributes(error: BaseException, attributes: Mapping[str, Attribute]) -> None:
    """Set the attributes on `error`, without running a setter. Skips those that its class cannot decode."""
    cls: type = type(error)
    slots = slots_in(cls)
    for name, attribute in attributes.items():
        if name in _RESERVED:
            continue
        with suppress(Exception):  # the writer may have had a subclass, or another version of this class
            value = as_stored(_codec(cls, name, attribute.type_name).decode, attribute.payload)
            if name not in slots:
                vars(error)[name] = value
            elif value is not None or not hasattr(error, name):  # an OSError would print an assigned None
                slots[name].__set__(error, value)


def _encode(cls: type, name: str, value: object) -> Attribute | None:
    """None unless the value round-trips. A constructor may store something else than its parameter of that name."""
    is_scalar = type(value) in _SCALARS
    standard = [type_name for type_name, base in _STANDARD_TYPES.items() if isinstance(value, base)]
    for type_name in standard if is_scalar else [_ANNOTATED, *standard]:
        with suppress(Exception):  # the application's validators and `==` may raise anything
            codec = _codec(cls, name, type_name)
            payload = codec.pack_exactly(value)
            if is_scalar or codec.decode(payload) == value:
                return Attribute(type_name, payload)
    return None


@lru_cache(maxsize=1024)
def _codec(cls: type, name: str, type_name: str) -> AnnotationCodec:
    return AnnotationCodec(_annotations_of(cls)[name] if type_name == _ANNOTATED else _STANDARD_TYPES[type_name])


@lru_cache(maxsize=1024)
def _annotations_of(cls: type) -> dict[str, object]:
    """The annotations of the constructors' parameters, and those of the class, which take precedence."""
    constructors = [vars(base)["__init__"] for base in reversed(cls.__mro__) if "__init__" in vars(base)]
    annotations: dict[str, object] = {}
    for constructor in constructors:
        with suppress(Exception):  # a name may be imported only for type checkers
            annotations |= type_hints(constructor)
    for base in reversed(cls.__mro__):
        for name, annotation in annotations_of(base).items():
            with suppress(Exception):
                annotations[name] = resolve_in_class(annotation, base)
    return annotations


@lru_cache(maxsize=1024)
def _warn_of_omitted(cls: type, name: str, *, is_too_large: bool) -> None:
    log.warning(
        "an attribute of an error does not reach its callers",
        type=name_of(cls),
        attribute=name,
        help=f"keep the error's attributes within {ATTRIBUTES_BYTES_MAX} bytes"
        if is_too_large
        else "annotate it in the class with a serializable type, or start its name with an underscore",
    )
