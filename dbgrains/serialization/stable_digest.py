"""The stable digest of arguments, which recognizes a retried call, a retried start and a replayed workflow step.

A hash of the encoded arguments changes when a class gains a field, or when a set iterates in another order. This one
hashes a canonical form, in which sets and dicts are sorted and fields at their defaults are omitted.

Both are stored, and either may match. Version 0.4.0 stored only the hash of the encoding, which also survives a renamed
class or a changed default. So if in doubt, this digest must differ: a false match answers another request. The
canonical form must never change.
"""

from __future__ import annotations

import dataclasses
import datetime
from collections import OrderedDict, deque
from collections.abc import Container, Iterator, Sequence
from enum import Enum
from functools import lru_cache
from hashlib import blake2b
from itertools import chain, repeat
from types import FunctionType
from typing import Any, Final, NamedTuple, get_origin

import msgspec
from msgspec import NODEFAULT

from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.message_copy import SCALAR_TYPES, is_row
from dbgrains.serialization.plain import packed
from dbgrains.serialization.pydantic_api import decorated, is_field_info, is_model, is_secret
from dbgrains.serialization.references import CheckedReference
from dbgrains.serialization.tree import dump

NORMALIZED_BYTES_MAX: Final = 64 * 1024
"""Larger arguments are compared byte by byte, because normalizing them would take too long."""

_PRIMITIVES: Final = frozenset({type(None), bool, int, float, str, bytes})
_SCALARS: Final = (*SCALAR_TYPES, Enum)
_CONSTANT_FACTORIES: Final = (list, dict, set, frozenset, tuple, deque, OrderedDict, str, bytes, int, float, bool)


def stable_digest(
    arguments: Sequence[object],
    annotations: Sequence[object] = (),
    *,
    ignores_generated: bool = False,
    opaque: Container[int] = (),
) -> bytes:
    """Return the digest. It is empty if the arguments are scalars, which need none, or have no canonical form.

    `ignores_generated` omits the scalars that a pydantic `default_factory` made, such as an ID: a web framework makes
    new ones for each retry of a request. `opaque` has the `id` of each object that is not data.
    """
    if SCALAR_TYPES.issuperset(map(type, arguments)):
        return b""
    form = _CanonicalForm(ignores_generated, opaque)
    try:
        encoded = packed(list(map(form.of, arguments, chain(annotations, repeat(None)))), dump)
    except Exception:  # noqa: BLE001  a cycle, or an object that only the application's serializer can read
        return b""
    return blake2b(encoded, digest_size=8).digest()


class _Field(NamedTuple):
    name: str
    default: object = NODEFAULT
    factory: Any = None


@dataclasses.dataclass(frozen=True, slots=True)
class _CanonicalForm:
    """Reduces a value to nested lists of class names and primitives, whose hash recognizes a repeated request."""

    ignores_generated: bool
    opaque: Container[int]

    def of(self, value: object, annotation: object = None) -> object:
        cls = type(value)
        if cls in _PRIMITIVES:
            return value
        if id(value) in self.opaque:
            return []
        # The name distinguishes the members of a union, whose tags are defaults and therefore omitted.
        return ["" if cls is annotation else cls.__name__, self._content(value)]

    def _encoded(self, value: object) -> bytes:
        """Bytes can always be sorted, and they distinguish 1 from True."""
        return packed(self.of(value), dump)

    def _content(self, value: Any) -> object:
        cls: Any = type(value)
        if isinstance(value, datetime.datetime | datetime.time):
            return value.isoformat()  # msgpack would drop the UTC offset
        if isinstance(value, Enum):
            return self.of(value.value)
        if isinstance(value, CheckedReference):
            return str(value.cluster_identity)
        if is_secret(value):
            return self.of(value.get_secret_value())
        if (fields := _fields_of(cls)) is not None:
            return self._record(value, fields)
        if isinstance(value, dict):
            items = [self._encoded(key) + self._encoded(item) for key, item in value.items()]
            return items if isinstance(value, OrderedDict) else sorted(items)
        if isinstance(value, set | frozenset):
            return sorted(map(self._encoded, value))
        if isinstance(value, list | tuple | deque):
            return list(map(self.of, value))
        return packed(value, dump)

    def _record(self, record: Any, fields: Sequence[_Field]) -> list[tuple[str, bytes]]:
        """The sorted names and values of the fields that the caller has chosen.

        Fields at their default are omitted, so that a new field with a default leaves the digest unchanged. With
        `ignores_generated`, so are scalars from a `default_factory` such as `uuid4`, which differ in each retry.
        """
        cls: Any = type(record)
        given: dict[str, object] = {}
        explicit: Container[str] = ()
        omits_generated = False
        if is_model(cls):
            if decorated(cls).serialized and cls.__private_attributes__:
                raise TypeError("a serializer may send data that is in no field")
            given.update(record.model_extra or {})
            explicit = record.model_fields_set  # in a partial update, an explicit None differs from an omitted field
            omits_generated = self.ignores_generated and not is_row(cls)  # a loaded row's ID is unset too
        for field in fields:
            value = getattr(record, field.name)
            is_generated = omits_generated and field.factory is not None and isinstance(value, _SCALARS)
            if field.name in explicit or not (is_generated or self._is_default(value, field)):
                given[field.name] = value
        return sorted((name, self._encoded(value)) for name, value in given.items())

    def _is_default(self, value: object, field: _Field) -> bool:
        if type(value) is field.factory:  # a nested record, as in `default_factory=Options`
            return not self._content(value)
        return type(value) is type(field.default) and self._encoded(value) == self._encoded(field.default)


@lru_cache(maxsize=4096)
def _fields_of(cls: Any) -> tuple[_Field, ...] | None:
    """The fields of a record class. None for any other class."""
    if (names := field_names(cls)) is None:
        return None
    declared = {field.name: _with_constant_default(field) for field in _declared_fields(cls)}
    return tuple(declared.get(name, _Field(name)) for name in names)


def _declared_fields(cls: Any) -> Iterator[_Field]:
    """A required field has its library's sentinel as the default, which equals no value."""
    if is_model(cls):
        for name, info in cls.model_fields.items():
            yield _Field(name, info.default, info.default_factory)
    elif dataclasses.is_dataclass(cls):
        for field in dataclasses.fields(cls):
            declared: Any = field.default if is_field_info(field.default) else field
            yield _Field(field.name, declared.default, declared.default_factory)
    elif issubclass(cls, msgspec.Struct):
        for name, default in zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False):
            yield _Field(name, default, getattr(default, "factory", None))
    elif hasattr(cls, "__attrs_attrs__"):
        for attribute in cls.__attrs_attrs__:
            yield _Field(attribute.name, attribute.default, getattr(attribute.default, "factory", None))
    else:
        for name, default in cls._field_defaults.items():
            yield _Field(name, default)


def _with_constant_default(field: _Field) -> _Field:
    """Replace a factory such as `list` or `lambda: ["en"]` by its value.

    No other factory is called, because it might draw from a sequence, or return another value each time.
    """
    factory = field.factory
    if isinstance(factory, FunctionType):
        code = factory.__code__
        is_constant = not (code.co_names or code.co_freevars or code.co_argcount)
    else:
        is_constant = (get_origin(factory) or factory) in _CONSTANT_FACTORIES
    return _Field(field.name, factory()) if is_constant else field
