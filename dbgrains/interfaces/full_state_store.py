"""FullStateStore: the interface through which dbgrains uses every state store. `capabilities` explains the adapter."""

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dbgrains.config.durability import Durability
from dbgrains.errors import ConfigError
from dbgrains.interfaces.capabilities import capability, default
from dbgrains.interfaces.state_index import IndexedStore, PagedIndexStore
from dbgrains.interfaces.state_store import (
    KEYS_ONLY,
    BatchReadableStore,
    FencedContext,
    NamesPage,
    ReadableStore,
    StoredValues,
    TransactionalStore,
)

if TYPE_CHECKING:
    from dbgrains.interfaces.state_store import StateStore as _Required
else:
    _Required = object  # the metaclass of a protocol would make `isinstance` slow for each built-in store


class FullStateStore(_Required):
    """A StateStore with a default or a refusal for each optional member."""

    durability: Durability = "primary"
    """A store with "replicated" must implement `ReplicatedStore`."""
    drops_ranges: bool = False
    """True if it supports maps and `MapWrite.drops_before`, which idempotency keys need."""
    forgets_grains: bool = False
    """True if it supports `Write.forgets`."""
    _forgets_inactive_grains: bool = False
    """True if it accepts a deletion from a `PastActivation`."""
    _forgets_in_part: bool = False
    """True if it supports `Write._keeps_keys` and `Write._keeps_reminders`."""

    @default
    def keeps(self, reminders: Any) -> bool:
        """See `KeepsReminders`."""
        return False

    @default
    async def keep_indexes(self, activation: FencedContext, versions: str) -> None:
        """See `IndexedStore`."""

    @default
    async def look(self, identity: FencedContext) -> StoredValues:
        """See `ReadableStore`. `open` is no substitute, because it would fence out a running activation."""
        raise ConfigError(
            f"cannot inspect or index {identity.cluster_identity} without activating it: the state store {self!r} has "
            "no method `look`"
        )

    @default
    async def reread_record(self, activation: FencedContext) -> StoredValues:
        """Read the record of a running activation."""
        return await (self.open(activation) if capability(self, ReadableStore) is None else self.look(activation))

    @default
    async def read_version(self, activation: FencedContext) -> int:
        """The version that `reread_record` would return. A database reads it without the values."""
        return (await self.reread_record(activation)).version

    @default
    async def look_at_values(
        self, grains: Sequence[FencedContext], names: Sequence[str]
    ) -> Sequence[Mapping[str, bytes] | None]:
        """For each grain, those of the named values that it has. None for a grain without data."""
        if (batching := capability(self, BatchReadableStore)) is None:
            return await look_at_each([self.look(grain) for grain in grains], names)
        found = list(await batching.look_many([grain.cluster_identity for grain in grains], [*names, KEYS_ONLY]))
        # Only the whole record shows whether a marked grain has more than idempotency keys.
        marked = [position for position, values in enumerate(found) if values and KEYS_ONLY in values]
        reread = await look_at_each([self.look(grains[position]) for position in marked], names)
        for position, values in zip(marked, reread, strict=True):
            found[position] = values
        return found

    @default
    async def walk_keys(self, identity: FencedContext, name: str, cursor: bytes, count: int) -> NamesPage | None:
        """Read about `count` keys of a map, in any order. None if the caller must use `scan` instead.

        An empty or unknown `cursor` starts at the beginning. A key that exists throughout is returned at least once.
        It is for stores in which the order of a map takes extra space.
        """
        return None

    @default
    def indexes_or_error(self, kind: str) -> IndexedStore:
        if (store := capability(self, IndexedStore)) is None:
            raise ConfigError(f"grains of kind {kind!r}: {self!r} has no indexes")
        return store

    @default
    def paged_or_error(self, kind: str) -> PagedIndexStore:
        if (store := capability(self, PagedIndexStore)) is None:
            raise ConfigError(
                f"grains of kind {kind!r}: descending=True and count() need the methods find_descending and "
                f"count_entries, which {self!r} lacks. See PagedIndexStore in dbgrains/interfaces/state_index.py"
            )
        return store

    @default
    def transactions_or_error(self, grain: str) -> TransactionalStore:
        if (store := capability(self, TransactionalStore)) is None:
            raise ConfigError(
                f"state of {grain}: tx.connection() needs a state store that shares its transactions, and {self!r} has "
                "no method `begin`. Use postgres= or a PostgresStateStore"
            )
        return store


async def look_at_each(
    reads: Sequence[Awaitable[StoredValues]], names: Sequence[str]
) -> list[Mapping[str, bytes] | None]:
    """`look_many` for a store that can read only one grain at a time."""
    return [
        {name: stored.values[name] for name in names if name in stored.values} if stored.has_data else None
        for stored in await asyncio.gather(*reads)
    ]
