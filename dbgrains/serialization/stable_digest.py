"""The stable digest of arguments, which recognizes a retried call, a retried start and a replayed workflow step.

A hash of the encoded arguments changes when a class gains a field, or when a set iterates in another order. This one
hashes a canonical form, in which sets and dicts are sorted and fields at their defaults are omitted.

Both are stored, and either may match. Older records have only the hash of the encoding, which also survives a renamed
class or a changed default. So if in doubt, this digest must differ: a false match answers another request. The
canonical form must never change.
"""

import dataclasses
import datetime
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from enum import Enum
from functools import lru_cache, partial
from hashlib import blake2b
from itertools import chain, repeat, starmap
from types import FunctionType
from typing import Any, Final, NamedTuple, get_origin

import msgspec
from msgspec import NODEFAULT

from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.classes import CONTAINERS, SCALAR_TYPES
from dbgrains.serialization.message_copy import is_row
from dbgrains.serialization.plain import packed
from dbgrains.serialization.pydantic_api import EXTRA, FIELDS_SET, decorated, is_field_info, is_model, is_secret
from dbgrains.serialization.references import CheckedReference
from dbgrains.serialization.stored_names import stored_names
from dbgrains.serialization.tree import dump
from dbgrains.util.introspection import uses_only_literals

NORMALIZED_BYTES_MAX: Final = 64 * 1024
"""Larger arguments are compared byte by byte, because normalizing them would take too long."""

_PRIMITIVES: Final = frozenset({type(None), bool, int, float, str, bytes})
_SCALARS: Final = (*SCALAR_TYPES, Enum)
_CONSTANT_FACTORIES: Final = (*CONTAINERS, OrderedDict, str, bytes, int, float, bool)

_encode: Final = msgspec.msgpack.Encoder(enc_hook=dump).encode


def stable_digest(
    arguments: Sequence[object],
    annotations: Sequence[object] = (),
    *,
    ignores_generated: bool = False,
    opaque: Collection[int] = (),
) -> bytes:
    """Return the digest. It is empty if the arguments are scalars, which need none, or have no canonical form.

    `ignores_generated` omits the scalars that a pydantic `default_factory` made, such as an ID: a web framework makes
    new ones for each retry of a request. `opaque` has the `id` of each object that is not data.
    """
    if SCALAR_TYPES.issuperset(map(type, arguments)):
        return b""
    typed = list(zip(arguments, chain(annotations, repeat(None)), strict=False))
    try:
        try:
            encoded = _CanonicalForm(ignores_generated, opaque, _encode).of_arguments(typed)
        except OverflowError, UnicodeEncodeError:  # a large int or a lone surrogate
            encoded = _CanonicalForm(ignores_generated, opaque, partial(packed, hook=dump)).of_arguments(typed)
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
    opaque: Collection[int]
    encode: Callable[[object], bytes]

    def of_arguments(self, with_annotations: Sequence[tuple[object, object]]) -> bytes:
        return self.encode(list(starmap(self.of, with_annotations)))

    def of(self, value: object, annotation: object = None) -> object:
        cls: type = type(value)
        if cls in _PRIMITIVES:
            return value
        if self.opaque and id(value) in self.opaque:
            return []
        name, content_of = _reducer_of(cls)
        # The name distinguishes the members of a union, whose tags are defaults and therefore omitted.
        return "" if cls is annotation else name, content_of(self, value)

    def encoded(self, value: object) -> bytes:
        """Bytes can always be sorted, and they distinguish 1 from True."""
        return self.encode(self.of(value))

    def entries(self, value: dict[object, object]) -> list[bytes]:
        items = [self.encoded(key) + self.encoded(item) for key, item in value.items()]
        return items if isinstance(value, OrderedDict) else sorted(items)

    def items(self, value: Sequence[object]) -> list[object]:
        if type(value) is list and _PRIMITIVES.issuperset(map(type, value)):
            return value
        return list(map(self.of, value))

    def is_default(self, value: object, field: _Field) -> bool:
        cls: type = type(value)
        if cls is field.factory:  # a nested record, as in `default_factory=Options`
            _, content_of = _reducer_of(cls)
            return not content_of(self, value)
        return cls is type(field.default) and self.encoded(value) == self.encoded(field.default)


type _ContentOf = Callable[[_CanonicalForm, Any], object]


@lru_cache(maxsize=4096)
def _reducer_of(cls: type) -> tuple[str, _ContentOf]:
    """The name of a class, and the function that returns the canonical content of its instances."""
    return cls.__name__, _content_function(cls)


def _content_function(cls: type) -> _ContentOf:
    if issubclass(cls, datetime.datetime | datetime.time):
        return lambda _, value: value.isoformat()  # msgpack would drop the UTC offset
    if issubclass(cls, Enum):
        return lambda form, value: form.of(value.value)
    if issubclass(cls, CheckedReference):
        return lambda _, value: str(value.cluster_identity)
    if is_secret(cls):
        return lambda form, value: form.of(value.get_secret_value())
    if (names := field_names(cls)) is not None:
        return _RecordClass(cls, names).content_of
    if issubclass(cls, dict):  # a frozendict counts by its encoding, as in the digests that are already stored
        return _CanonicalForm.entries
    if issubclass(cls, set | frozenset):
        return lambda form, value: sorted(map(form.encoded, value))
    if issubclass(cls, list | tuple | deque):
        return _CanonicalForm.items
    return lambda form, value: form.encode(value)


class _RecordClass:
    """A class with fields."""

    def __init__(self, cls: Any, names: Sequence[str]) -> None:
        self._is_model = is_model(cls)
        if self._is_model and decorated(cls).serialized and cls.__private_attributes__:
            raise TypeError("a serializer may send data that is in no field")
        self._reports_generated = self._is_model and not is_row(cls)  # a loaded row's ID is unset too
        declared = {field.name: _with_constant_default(field) for field in _declared_fields(cls)}
        by_key = {stored_names(cls).get(name, name): declared.get(name, _Field(name)) for name in names}
        self._fields = [
            (key, field.name, type(field.default), field.factory, field) for key, field in sorted(by_key.items())
        ]

    def content_of(self, form: _CanonicalForm, record: object) -> list[tuple[str, bytes]]:
        """The sorted stored names and values of the fields that the caller has chosen.

        Fields at their default are omitted, so that a new field with a default leaves the digest unchanged. With
        `ignores_generated`, so are scalars from a `default_factory` such as `uuid4`, which differ in each retry.
        """
        # In a partial update, an explicit None differs from an omitted field.
        explicit: Container[str] = getattr(record, FIELDS_SET) if self._is_model else ()
        omits_generated = form.ignores_generated and self._reports_generated
        encode = form.encode
        given = []
        for key, name, default_class, factory, field in self._fields:
            value = getattr(record, name)
            cls = type(value)
            may_be_default = cls is default_class or cls is factory
            if may_be_default and name not in explicit and (value is None or form.is_default(value, field)):
                continue
            if omits_generated and factory is not None and name not in explicit and isinstance(value, _SCALARS):
                continue
            given.append((key, encode(value if cls in _PRIMITIVES else form.of(value))))
        if self._is_model and (extra := getattr(record, EXTRA)):
            return sorted(({name: form.encoded(value) for name, value in extra.items()} | dict(given)).items())
        return given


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
        is_constant = uses_only_literals(factory)
    else:
        is_constant = (get_origin(factory) or factory) in _CONSTANT_FACTORIES
    return _Field(field.name, factory()) if is_constant else field
