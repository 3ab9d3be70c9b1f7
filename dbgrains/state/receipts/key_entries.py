"""The entries of a grain's map of idempotency keys: their format, and how to read them all.

    <bucket> <hash of the key>   ->   <format> <expiry> <record>

A record is a short MessagePack array, whose readers ignore further items. A deletion erases the records, but that can
take many writes. Until the last one, each new record gets the deletion's *mark* as a further item, and all records
without it count as erased.

All times are milliseconds since the epoch. No reader needs the entries in order, so Redis needs no sorted set for them.
"""

import os
from collections.abc import AsyncIterator, Sequence
from hashlib import blake2b
from typing import Final

import msgspec

from dbgrains.interfaces.full_state_store import FullStateStore
from dbgrains.interfaces.state_store import (
    KEYS,
    SCAN_MAX,
    FencedContext,
    KeyRange,
    NamesPage,
    is_last_page,
)

ERASED: Final = b""
"""The record of a key that has outlived its grain's deletion."""

SUCCEEDED: Final = msgspec.msgpack.encode([[], None])
"""The record of a deleting call without a result. It has no digests either, so there is nothing to erase."""

_FORMAT: Final = b"\xc1"
"""The first byte of each entry. It is invalid as msgpack, so no entry looks like one of a map."""

_TIME_BYTES: Final = 6

_ORDERED: Final = b">"
"""Starts the cursor of a `scan`. An import may bring a cursor of another database, which must not be taken for one."""


def hash_of(key: str) -> bytes:
    return blake2b(key.encode(), digest_size=16).digest()


def entry_name(bucket: int, key_hash: bytes = b"") -> bytes:
    return bucket.to_bytes(_TIME_BYTES) + key_hash


def bucket_in(name: bytes) -> int:
    return int.from_bytes(name[:_TIME_BYTES])


def entry_of(expiry_ms: int, record: bytes) -> bytes:
    return _FORMAT + expiry_ms.to_bytes(_TIME_BYTES) + record


def expiry_in(entry: bytes) -> int:
    return int.from_bytes(entry.removeprefix(_FORMAT)[:_TIME_BYTES])


def record_in(entry: bytes) -> bytes:
    return entry.removeprefix(_FORMAT)[_TIME_BYTES:]


def new_mark() -> bytes:
    return msgspec.msgpack.encode(os.urandom(8))


def with_mark(record: bytes, mark: bytes) -> bytes:
    if not mark or record in (ERASED, SUCCEEDED):
        return record
    return bytes([record[0] + 1]) + record[1:] + mark  # the first byte has the array's length


def erased_unless_marked(entry: bytes, mark: bytes) -> bytes:
    """The entry as an erasure leaves it. An empty `mark` erases nothing."""
    return entry if entry.endswith(mark) or record_in(entry) == SUCCEEDED else entry_of(expiry_in(entry), ERASED)


async def walk_names(
    store: FullStateStore, grain: FencedContext, cursor: bytes, count: int, *, until: bytes | None = None
) -> NamesPage:
    """The next names of a grain's entries, as in `FullStateStore.walk_keys`. Names from `until` on are omitted."""
    if (page := await store.walk_keys(grain, KEYS, cursor, count)) is not None:
        return page if until is None else NamesPage([name for name in page.names if name < until], page.cursor)
    first = cursor.removeprefix(_ORDERED) if cursor.startswith(_ORDERED) else b""
    entries = await store.scan(grain, KEYS, KeyRange(first, until), count)
    names = [name for name, _ in entries]
    return NamesPage(names, None if is_last_page(entries, count) else _ORDERED + names[-1] + b"\0")


async def read_entries(store: FullStateStore, grain: FencedContext, names: Sequence[bytes]) -> dict[bytes, bytes]:
    """The stored entries among `names`."""
    found: list[bytes | None] = []
    while len(found) < len(names):  # the store may return only the first entries, if they are large
        found += await store.read(grain, KEYS, names[len(found) : len(found) + SCAN_MAX])
    return {name: entry for name, entry in zip(names, found, strict=True) if entry}


async def key_pages(
    store: FullStateStore, grain: FencedContext, mark: bytes
) -> AsyncIterator[Sequence[tuple[bytes, bytes]]]:
    """All entries of a grain, in pages that are not empty, as the erasure with `mark` leaves them. Some may repeat."""
    cursor: bytes | None = b""
    while cursor is not None:
        names, cursor = await walk_names(store, grain, cursor, SCAN_MAX)
        if entries := await read_entries(store, grain, sorted(names)):
            yield [(name, erased_unless_marked(entry, mark)) for name, entry in entries.items()]
