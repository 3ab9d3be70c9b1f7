"""The table of classes: for each one, whether it is a scalar, how to reach its parts, or why it is refused.

Every check and conversion of a value takes its classes from here. A class that the table lacks is refused, even if
msgspec can encode it: its parts would escape the conversions, and the checks for secrets.
"""

import array
import collections
import datetime
import enum
import types
import uuid
from collections import abc, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from itertools import chain, repeat
from pathlib import PurePath
from typing import Any, Final

import msgspec

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.annotations import field_names


class Form(enum.Enum):
    """How the objects of a class are encoded."""

    SCALAR = enum.auto()
    """Encoded as a whole, by msgspec or by `tree.dump`."""
    ITEMS = enum.auto()
    MAPPING = enum.auto()
    RECORD = enum.auto()
    """By the fields that `field_names` lists."""
    REFUSED = enum.auto()
    UNKNOWN = enum.auto()


SCALAR_TYPES: Final = frozenset({
    type(None), bool, int, float, complex, str, bytes, Decimal, uuid.UUID,
    datetime.date, datetime.datetime, datetime.time, datetime.timedelta,
})  # fmt: skip
"""The classes whose objects are immutable and have no parts. That does not hold for their subclasses."""

SCALARS: Final = (str, int, float, bytes, Decimal)
"""Classes whose subclasses are sent as the base class."""

STRING_LIKE: Final = (PurePath, Fraction, IPv4Address, IPv6Address, IPv4Network, IPv6Network)
"""Classes that are sent as strings."""

COLLECTIONS: Final = (list, tuple, set, frozenset, deque)

MAPPINGS: Final = (dict, frozendict)

CONTAINERS: Final = (*MAPPINGS, *COLLECTIONS)

_OTHER_SCALARS: Final = (bytearray, memoryview, enum.Enum, msgspec.Raw, msgspec.msgpack.Ext, msgspec.UnsetType)

_REFUSED: Final[Mapping[tuple[type, ...], str]] = {
    (types.MappingProxyType, collections.ChainMap, collections.UserDict): "use a dict or a frozendict",
    (range, array.array, collections.UserList, abc.MappingView, abc.Iterator): "use a list",
    (collections.UserString,): "use a str",
    (complex, slice): "use a tuple of its numbers",
    (types.SimpleNamespace,): "use a dataclass or a dict",
    (sentinel,): "a sentinel is supported only as the default of its field",
}
"""What to do instead, by base class."""


@lru_cache(maxsize=4096)
def form_of(cls: Any) -> Form:
    """The cases overlap, and are in the order in which msgspec tests them: a NamedTuple is encoded by its items."""
    if issubclass(cls, MAPPINGS):
        return Form.MAPPING
    if issubclass(cls, COLLECTIONS):
        return Form.ITEMS
    if field_names(cls) is not None:
        return Form.RECORD
    if api.knows_pydantic(cls) or api.is_secret(cls):  # it converts itself
        return Form.SCALAR
    if _remedy(cls):
        return Form.REFUSED
    return Form.SCALAR if issubclass(cls, (*SCALAR_TYPES, *STRING_LIKE, *_OTHER_SCALARS)) else Form.UNKNOWN


def _remedy(cls: type) -> str:
    return next((remedy for bases, remedy in _REFUSED.items() if issubclass(cls, bases)), "")


def refusal(cls: type) -> TypeError:
    """The error for an object that has no encoding."""
    remedy = _remedy(cls)
    return TypeError(f"{cls.__qualname__} cannot be encoded{'; ' if remedy else ''}{remedy}")


def known[T](value: T) -> T:
    """Return a value that goes to the encoder without a conversion. Raises TypeError if its class is not supported.

    An object that msgspec passes to its hook is left to that hook, or to the serializer of a model's field.
    """
    cls: type = type(value)
    if form_of(cls) in (Form.UNKNOWN, Form.REFUSED):
        hooked: list[object] = []
        with suppress(Exception):  # a part may have no encoding
            msgspec.msgpack.encode(value, enc_hook=hooked.append)
        if not (hooked and hooked[0] is value):
            raise refusal(cls)
    return value


type PartsOf = Callable[[list[Any]], Iterable[object]]
"""Takes several objects of one class, and returns parts of all of them. It runs no Python code for each object."""


@lru_cache(maxsize=4096)
def reader_of_parts(cls: Any) -> PartsOf | None:
    """The function that returns all direct parts: items, keys and values, or fields. None if the class has none."""
    match form_of(cls):
        case Form.MAPPING:
            keys, values = _base_of_mapping(cls).keys, reader_of_values(cls)
            return lambda objects: chain(*map(keys, objects), values(objects))
        case Form.ITEMS:
            return chain.from_iterable
        case Form.RECORD:
            names = [*(field_names(cls) or ()), *([api.EXTRA] if api.is_model(cls) else [])]
            fields = [reader_of_field(cls, name) for name in names]
            return lambda objects: chain(*(read(objects) for read in fields))
        case _:
            return None


def reader_of_values(cls: type) -> PartsOf:
    """For a mapping. Like msgspec, it ignores the methods of a subclass."""
    values = _base_of_mapping(cls).values
    return lambda objects: chain.from_iterable(map(values, objects))


def reader_of_field(cls: type, name: str) -> PartsOf:
    """For a record. A missing field reads as None."""
    if api.is_model(cls) and name != api.EXTRA:  # `getattr` would warn of a deprecated field
        get: Any = dict.get
        return lambda objects: map(get, map(vars, objects), repeat(name))
    return lambda objects: map(getattr, objects, repeat(name), repeat(None))


def _base_of_mapping(cls: type) -> Any:
    return next(base for base in MAPPINGS if issubclass(cls, base))
