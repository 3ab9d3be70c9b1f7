"""Splits a msgpack container into parts, which `large_values` decodes one at a time.

An array or map is a header with the entry count, followed by the entries. So any run of adjacent entries becomes a
container when it gets a header. msgspec can find the end of a container without creating objects. Start with `split`.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

PART_BYTES: Final = 128 * 1024
"""Decoding this much blocks the event loop for a few milliseconds."""

_ARRAY_32: Final = b"\xdd"

_MAP_32: Final = b"\xdf"

_HEADER_BYTES: Final = 5
"""Length of the header of a large array or map: its type, and the number of its items."""


class _First(msgspec.Struct, array_like=True):
    """The first item of an array; the others are skipped."""

    item: msgspec.Raw


_first = msgspec.msgpack.Decoder(_First).decode


class Header(NamedTuple):
    """The start of an array or map."""

    size_bytes: int
    entries: int
    is_map: bool


def header_of(value: memoryview) -> Header | None:
    """Parse a container's header. None for a scalar."""
    first = value[0]
    match first:
        case 0xDC | 0xDE:  # array 16, map 16
            return Header(size_bytes=3, entries=int.from_bytes(value[1:3], "big"), is_map=first == 0xDE)
        case 0xDD | 0xDF:  # array 32, map 32
            return Header(size_bytes=5, entries=int.from_bytes(value[1:5], "big"), is_map=first == 0xDF)
        case _ if 0x80 <= first < 0xA0:  # fixmap, fixarray
            return Header(size_bytes=1, entries=first & 0x0F, is_map=first < 0x90)
    return None


def split(entries: memoryview, count: int, width: int) -> Iterator[tuple[memoryview, int]]:
    """Yield parts that are small or a single entry, each with its entry count. `width` is 2 for a map, otherwise 1."""
    todo = [(entries, count)]
    while todo:
        entries, count = todo.pop()
        if len(entries) <= PART_BYTES or count <= 1:
            yield entries, count
            continue
        half = count // 2
        # Encode the first half as a nested array. Its length is the offset of the second half.
        inner_items = half * width
        outer_items = 1 + (count - half) * width  # the nested array, then the second half
        both = b"".join((_ARRAY_32, _number(outer_items), _ARRAY_32, _number(inner_items), entries))
        middle = first_item(both).nbytes - _HEADER_BYTES
        todo += (entries[middle:], count - half), (entries[:middle], half)


def first_item(array: bytes) -> memoryview:
    """The bytes of the first item of an array."""
    return memoryview(_first(array).item)


def with_header(entries: memoryview, count: int, *, is_map: bool) -> bytes:
    """Build a container from encoded entries."""
    return b"".join((_MAP_32 if is_map else _ARRAY_32, _number(count), entries))


class ObjectKey(dict[Any, Any]):
    """The fields of an object that is a dict key."""

    def __hash__(self) -> int:  # type: ignore[override]
        return id(self)


def decode_with_object_keys(
    decode: Callable[[Any], Any], payload: bytes | msgspec.Raw, key_class: type[ObjectKey] = ObjectKey
) -> Any:
    """Call the untyped `decode`, or take the value apart if a map has maps as keys, which are not hashable."""
    try:
        return decode(payload)
    except msgspec.DecodeError, TypeError:  # which of them depends on msgspec's version
        view = memoryview(payload)
        header = header_of(view) if view else None
        if header is None:
            raise
    count = 2 * header.entries if header.is_map else header.entries  # a map's keys and values alternate
    items = msgspec.msgpack.decode(with_header(view[header.size_bytes :], count, is_map=False), type=list[msgspec.Raw])
    parts = [decode_with_object_keys(decode, item, key_class) for item in items]
    if not header.is_map:
        return parts
    return {as_key(key, key_class): item for key, item in zip(parts[::2], parts[1::2], strict=True)}


def as_key(plain: object, key_class: type[ObjectKey] = ObjectKey) -> object:
    """A hashable form of `plain` with the same encoding."""
    if isinstance(plain, (list, tuple)):
        return tuple(as_key(item, key_class) for item in plain)
    return key_class(plain) if isinstance(plain, dict) else plain


def _number(count: int) -> bytes:
    return count.to_bytes(4, "big")
