"""StateReader: reads the declared states of one grain for operators.

Values of an active grain are in its memory. The entries of its maps, and everything of a grain that is not active, come
from the store. Nothing is written, and no turn is waited for.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_store import KeyRange, ReadableStore, StateStore, StoredValues, is_last_page

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dbgrains.actor.fence import Gate
    from dbgrains.model.identity import ClusterIdentity
    from dbgrains.state.encoding.versioned import VersionedCodec

ENTRIES_MAX: Final = 50
"""Entries of a map, and items of a list, that are read."""

BYTES_MAX: Final = 1_000_000
"""A stored value with more bytes is not decoded: the event loop of the member would stand still for some 10 ms."""


@dataclass(frozen=True, slots=True)
class StateReader:
    """Reads for one grain. For the store it is the context of an activation that never writes."""

    cluster_identity: ClusterIdentity
    system: Any
    store: StateStore
    grain: Any = None
    """The object of the activation, with its states loaded; None if there is none."""
    is_only: bool = False
    """True if the class has one single value."""
    token: int = 0
    gate: Gate | None = None

    async def stored(self) -> StoredValues:
        """The stored values. ConfigError if the store shows them to activations only."""
        if not isinstance(self.store, ReadableStore):
            raise ConfigError(f"{self.store!r} can be read by active grains only: it has no method `look`")
        return await self.store.look(self)

    async def entries(
        self, name: str, count: int, *, backwards: bool = False
    ) -> tuple[Sequence[tuple[bytes, bytes]], bool]:
        """The first `count` stored entries of a map, or the last ones, and whether there are more."""
        found = await self.store.scan(self, name, KeyRange(), count + 1, backwards=backwards)
        return found[:count], len(found) > count or not is_last_page(found, count + 1)

    def decode(self, codec: VersionedCodec, payload: bytes) -> Any:
        """The stored value, or words about one that is very large."""
        return codec.decode(payload) if len(payload) <= BYTES_MAX else f"({len(payload):,} bytes, too many to show)"
