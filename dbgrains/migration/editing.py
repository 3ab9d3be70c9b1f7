"""Changes a grain's stored state for an operator, with the writer of the activation that owns it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.state.commit.changes import Changes
from dbgrains.state.declaration import indexes_of, new_session
from dbgrains.state.reader import StateReader
from dbgrains.state.session import StateSession, session_of

if TYPE_CHECKING:
    from dbgrains.core.activation.activation import GrainCell
    from dbgrains.core.grains.context import GrainBase


@dataclass(frozen=True, slots=True)
class LockedState:
    """The stored values of a grain, while no other write can change them."""

    session: StateSession
    stored: StoredValues
    cls: type
    grain: GrainBase | None
    """None if the grain is not active."""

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
