"""Reads the stored state of many grains, without a member.

A scan holds a snapshot for only one batch. Otherwise PostgreSQL could not vacuum what a migration replaces.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dbgrains.backup.databases import ExportBackend
from dbgrains.backup.throttle import throttled
from dbgrains.interfaces.state_store import KeyRange, StoredValues, is_last_page
from dbgrains.model.identity import ClusterIdentity, from_key_form, name_digest
from dbgrains.state.reader import StateReader

BATCH_SIZE: Final = 200

PAGE_SIZE: Final = 200

_FIRST_PAGE_SIZE: Final = 20
"""The first pages of a whole batch are in memory together."""

type Page = Sequence[tuple[bytes, bytes]]


@dataclass(frozen=True, slots=True)
class ScannedGrain:
    reader: StateReader
    stored: StoredValues
    first_pages: Mapping[str, Page]
    is_whole: bool
    """True if `first_pages` is known to have all entries."""

    @property
    def identity(self) -> ClusterIdentity:
        return self.reader.cluster_identity

    @property
    def has_more_pages(self) -> bool:
        return not self.is_whole and not all(is_last_page(page, _FIRST_PAGE_SIZE) for page in self.first_pages.values())

    async def entries(self, name: str) -> Page:
        return [entry async for page in self.pages(name) for entry in page]

    async def pages(self, name: str) -> AsyncIterator[Page]:
        """Yield the entries of a map or list in key order. Later pages may show later writes."""
        page, size = self.first_pages.get(name, ()), _FIRST_PAGE_SIZE
        while page:
            yield page
            if self.is_whole or is_last_page(page, size):
                return
            rest, size = KeyRange(page[-1][0] + b"\x00"), PAGE_SIZE
            page = await throttled(self.reader.store.scan(self.reader, name, rest, size))


async def scan_grains(
    backend: ExportBackend, kind: str, collections_of: Callable[[ClusterIdentity], Collection[str] | None]
) -> AsyncIterator[list[ScannedGrain]]:
    """Yield each grain of `kind` ('' for all kinds) that has state once, in batches.

    `collections_of` returns the names of the maps and lists to read for a grain, or None to skip the grain.
    """
    seen: set[bytes] = set()
    async for names in backend.grains_with_state(kind):
        wanted: list[tuple[str, Collection[str]]] = []
        for name in names:
            digest = name_digest(name)
            if digest not in seen and (collections := collections_of(from_key_form(name))) is not None:
                seen.add(digest)
                wanted.append((name, collections))
        for first in range(0, len(wanted), BATCH_SIZE):
            yield await throttled(read_grains(backend, dict(wanted[first : first + BATCH_SIZE])))


async def read_grains(backend: ExportBackend, wanted: Mapping[str, Collection[str]]) -> list[ScannedGrain]:
    """`wanted` has the names of the maps and lists to read, by grain. Grains without state are omitted."""
    async with backend.snapshot():
        small = await backend.small_grains(list(wanted))
    readers = {name: StateReader(from_key_form(name), None, backend.states) for name in wanted}
    found = [
        ScannedGrain(
            readers[name],
            StoredValues(record.version, record.values, maps=list(record.maps)),
            record.maps,
            is_whole=True,
        )
        for name, record in small.items()
    ]
    found += await asyncio.gather(*(_read(readers[name], wanted[name]) for name in wanted if name not in small))
    return [grain for grain in found if grain.stored.has_data]


async def _read(reader: StateReader, collections: Collection[str]) -> ScannedGrain:
    stored = await reader.stored()
    pages = {name: await reader.store.scan(reader, name, KeyRange(), _FIRST_PAGE_SIZE) for name in collections}
    return ScannedGrain(reader, stored, pages, is_whole=False)
