"""Decodes a large value in parts, and yields to the event loop after each part.

A long list, dict, set or tuple is split into shorter ones, which are decoded separately. A large entry is split
recursively. A dataclass or Struct is first decoded without its large collections, which are assigned afterwards. Start
with `decode_in_parts`.
"""

import asyncio
import dataclasses
import inspect
import types
import typing
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from dbgrains.serialization.annotations import field_types
from dbgrains.serialization.classes import MAPPINGS
from dbgrains.serialization.msgpack_parts import PART_BYTES, first_item, header_of, split, with_header
from dbgrains.serialization.stored_names import stored_names

type DecoderOf = Callable[[Any], Callable[[bytes | memoryview], Any]]
"""Returns the function that decodes a whole value of a type. It should cache its results."""

LEVELS_MAX: Final = 64
"""Maximum nesting depth that is split. Deeper values are decoded whole."""

_EMPTY_ARRAY: Final = msgspec.Raw(b"\x90")

_EMPTY_MAP: Final = msgspec.Raw(b"\x80")

_NONE: Final = b"\xc0"


class Collection(NamedTuple):
    """A type whose values have a variable number of entries."""

    cls: type
    entry: Any
    """The type of the items, or of a dict's values."""
    key: Any = Any


def has_parts(annotation: object) -> bool:
    """True if large values of this type are decoded in parts."""
    return _collection(annotation) is not None or (isinstance(annotation, type) and bool(_collections_of(annotation)))


async def decode_in_parts(
    annotation: object, payload: memoryview, decoder_of: DecoderOf, levels: int = LEVELS_MAX
) -> Any:
    """Decode a value. It may fail for a valid value, so after an error the caller must decode the value whole."""
    if len(payload) > PART_BYTES and levels:
        if annotation is Any and (header := header_of(payload)) is not None:
            annotation = dict if header.is_map else list
        if (collection := _collection(annotation)) is not None:
            return await _decode_collection(annotation, collection, payload, decoder_of, levels - 1)
        if isinstance(annotation, type) and _collections_of(annotation):
            return await _decode_object(annotation, payload, decoder_of, levels - 1)
    decoded = decoder_of(annotation)(payload)
    await asyncio.sleep(0)
    return decoded


async def _decode_collection(
    annotation: object, collection: Collection, payload: memoryview, decoder_of: DecoderOf, levels: int
) -> object:
    """Decode runs of small entries together, and each large entry in parts of its own.

    A msgpack array or map is a header with a count, followed by the entries. So a run of entries can be decoded alone
    once it has a new header.
    """
    cls, entry, key = collection
    header = header_of(payload)
    if header is None or header.is_map != (cls in MAPPINGS):
        raise ValueError(f"no {cls.__name__}")
    start, count, is_map = header
    decode = decoder_of(annotation)
    entries: Any = {} if is_map else []
    for part, part_count in split(payload[start:], count, width=2 if is_map else 1):
        if len(part) <= PART_BYTES or part_count > 1:
            decoded = decode(with_header(part, part_count, is_map=is_map))
        elif is_map:
            decoded_key, packed_value = _split_entry(part, key, decoder_of)
            decoded = {decoded_key: await decode_in_parts(entry, packed_value, decoder_of, levels)}
        else:
            decoded = [await decode_in_parts(entry, part, decoder_of, levels)]
        if is_map:
            entries.update(decoded)
        else:
            entries.extend(decoded)
        await asyncio.sleep(0)
    return entries if cls in (dict, list) else cls(entries)


def _split_entry(entry: memoryview, key_type: Any, decoder_of: DecoderOf) -> tuple[Any, memoryview]:
    """Return the decoded key of one msgpack map entry, and the bytes of its value."""
    packed_key = first_item(with_header(entry, 2, is_map=False))  # read the entry as the array [key, value]
    # Decode the map {key: None}, because only in a key does an untyped array become a hashable tuple.
    key_only = with_header(packed_key, 1, is_map=True) + _NONE
    [key] = decoder_of(dict[key_type, None])(key_only)
    return key, entry[len(packed_key) :]


async def _decode_object(cls: Any, payload: memoryview, decoder_of: DecoderOf, levels: int) -> object:
    """Decode a dataclass or Struct with its large collections emptied, then decode and assign each of them."""
    collections = _collections_of(cls)
    values = msgspec.msgpack.decode(payload, type=dict[str, msgspec.Raw])
    large = {name: values[name] for name in collections if name in values and _size(values[name]) > PART_BYTES}
    for name, value in large.items():
        header = header_of(memoryview(value))
        values[name] = _EMPTY_MAP if header is not None and header.is_map else _EMPTY_ARRAY
    decoded = decoder_of(cls)(msgspec.msgpack.encode(values))
    await asyncio.sleep(0)
    for name, value in large.items():
        attribute, annotation = collections[name]
        collection = await decode_in_parts(annotation, memoryview(value), decoder_of, levels)
        if isinstance(decoded, msgspec.Struct):
            msgspec.structs.force_setattr(decoded, attribute, collection)
        else:
            object.__setattr__(decoded, attribute, collection)  # works for a frozen class too
    return decoded


def _size(value: msgspec.Raw) -> int:
    return memoryview(value).nbytes


def _collection(annotation: object) -> Collection | None:
    """The parts of a collection's type; None for other types."""
    if annotation in (list, tuple, *MAPPINGS):
        return Collection(annotation, Any)
    cls, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if cls in (list, dict, set, frozenset) and not arguments:  # `typing.Dict`
        return _collection(cls)
    if cls in MAPPINGS and len(arguments) == 2:
        return Collection(cls, arguments[1], arguments[0])
    if cls in (list, set, frozenset) or (cls is tuple and arguments[-1:] == (...,)):
        return Collection(cls, arguments[0])
    return None


@lru_cache(maxsize=1024)
def _collections_of(cls: type) -> Mapping[str, tuple[str, Any]]:
    """The attribute and type of each field that may be a large collection, by its name in the payload.

    Empty if the class is not a dataclass or Struct, or if its `__post_init__` or setters may need the whole object.
    """
    if hasattr(cls, "__post_init__"):
        return {}
    if issubclass(cls, msgspec.Struct) and not cls.__struct_config__.array_like:
        keys = dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    elif dataclasses.is_dataclass(cls):
        keys = {
            field.name: stored_names(cls).get(field.name, field.name) for field in dataclasses.fields(cls) if field.init
        }
    else:
        return {}
    try:
        hints = field_types(cls)
    except NameError:  # a local class, whose annotations only msgspec can resolve
        return {}
    fields = [(key, attribute, hints[attribute]) for attribute, key in keys.items()]
    if any(_has_setter(cls, attribute) for _, attribute, _ in fields):
        return {}
    collections = {}
    for name, attribute, declared in fields:
        annotation = _without_none(declared)
        if _collection(annotation) is not None:
            collections[name] = (attribute, annotation)
    return collections


def _has_setter(cls: type, attribute: str) -> bool:
    """True if code of the class runs when the attribute is set."""
    found = inspect.getattr_static(cls, attribute, None)
    return hasattr(found, "__set__") and not inspect.ismemberdescriptor(found)


def _without_none(annotation: object) -> object:
    if typing.get_origin(annotation) is typing.Union:
        others = [argument for argument in typing.get_args(annotation) if argument is not types.NoneType]
        return others[0] if len(others) == 1 else annotation
    return annotation
