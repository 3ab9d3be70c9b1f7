"""Changes a grain's stored state for an operator, with the writer of the activation that owns it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

from dbgrains.errors import ClusterStateError
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.state.commit.changes import Changes
from dbgrains.state.declaration import Declaration, declarations_of, indexes_of, new_session
from dbgrains.state.reader import StateReader
from dbgrains.state.session import StateSession, session_of

if TYPE_CHECKING:
    from dbgrains.core.activation.activation import GrainCell
    from dbgrains.core.grains.context import GrainBase

_PAGE: Final = 200


@dataclass(frozen=True, slots=True)
class LockedState:
    """The stored values of a grain, while no other write can change them."""

    session: StateSession
    stored: StoredValues
    cls: type
    grain: GrainBase | None
    """None if the grain is not active."""

    def loaded(self, state: Declaration[Any]) -> object:
        """The attribute of an active grain; None for an inactive one."""
        return None if self.grain is None else state.__get__(self.grain, self.cls)

    async def entries(self, name: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """The stored entries of a map or list. Missing keys are omitted."""
        found: list[bytes | None] = []
        while self.stored.version and (page := keys[len(found) : len(found) + _PAGE]):
            found += await self.session.store.read(self.session.context, name, page)
        return {key: payload for key, payload in zip(keys, found, strict=False) if payload is not None}

    async def write(self, changes: Changes) -> None:
        """Store `changes` with the resulting index entries. Their `saved` callbacks update an active grain."""
        self._add_index_entries(changes)
        try:
            await self.session.write(changes, is_locked=True)
        except BaseException as error:
            if self.grain is not None:  # settles a write without a reply before the grain's next turn
                self.session.roll_back_after(error, changes.saves, even_outside_methods=True)
            raise

    def _add_index_entries(self, changes: Changes) -> None:
        indexes, cluster = indexes_of(self.cls), self.session.context.system.cluster
        if not indexes.versions:
            return
        values = {**self.stored.values, **self.session.defaults, **changes.values}
        after = replace(self.stored, values={key: value for key, value in values.items() if value is not None})
        try:
            found = indexes.of(lambda one: one._stored_value(after, cluster, has_single_state=indexes.has_single_state))
        except Exception:  # noqa: BLE001 - another value does not load, so the grain keeps the entries that it has
            self.session.index = IndexWrite(self.stored.index_versions) if self.stored.index_versions else None
        else:
            changes.index |= found.values
            self.session.index = replace(self.session.index or found, versions=found.versions)


@asynccontextmanager
async def locked_state(cell: GrainCell, cls: type, grain: GrainBase | None) -> AsyncIterator[LockedState]:
    """An active grain first stores its pending saves. An inactive one decodes nothing, and keeps its retention time."""
    cell.check_fence()
    if (session := session_of(grain)) is None:
        session = new_session(cell, cls)
        stored = await session.open()
        async with session.locked():
            yield LockedState(session, stored, cls, None)
        return
    await session.save_pending()
    async with session.locked():
        stored = await StateReader(cell.cluster_identity, cell.system, session.store).stored()
        yield LockedState(session, stored, cls, grain)


@lru_cache(maxsize=1024)
def fingerprint_of(cls: type) -> str:
    """A digest of the names, fields and versions of a class's states."""

    def facts(state: Declaration[Any]) -> Iterator[object]:
        yield state.name, type(state).__name__, state._history.version, sorted(state._history.steps)
        for node in state._codec.reader_of(state._history.version).node.walk():
            yield [field.keys for field in getattr(node, "fields", ())]

    return sha256(repr([list(filter(None, facts(state))) for state in declarations_of(cls)]).encode()).hexdigest()[:16]


def check_fingerprint(cell: GrainCell, cls: type, fingerprint: str) -> None:
    if fingerprint_of(cls) != fingerprint:
        raise ClusterStateError(f"member {cell.system.id} has other state types for {cell.kind!r} than --program")
