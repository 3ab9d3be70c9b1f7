"""LockedState: changes a grain's stored state for an operator, with the writer of the activation that owns it."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from dbgrains.errors import ClusterStateError
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import KeyRange, MapWrite, StoredValues, is_last_page
from dbgrains.state.access.declared import (
    DeclaredList,
    DeclaredMap,
    DeclaredState,
    DeclaredValue,
    declared_states,
    fingerprint_of,
)
from dbgrains.state.commit.changes import Changes, ListChange
from dbgrains.state.commit.plain_saves import start_repair
from dbgrains.state.declaration import indexes_of, storage_key_of
from dbgrains.state.deletion.expiry import postpone_expiry
from dbgrains.state.list import item_key
from dbgrains.state.loader import new_session
from dbgrains.state.reader import StateReader
from dbgrains.state.session import StateSession, session_of
from dbgrains.state.tracking.change_authors import compare
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.state.commit.value_in_memory import ValueInMemory

PAGE_SIZE: Final = 200
"""Entries that are read before other grains get the event loop."""


class LockedState:
    """The stored values of a grain, while no other write can change them. It collects changes until `commit`.

    An active grain's memory follows the changes. `grain` is None if it is not active.
    """

    def __init__(self, session: StateSession, stored: StoredValues, cls: type, grain: GrainBase | None) -> None:
        self._session, self._cls, self._grain = session, cls, grain
        self._changes = Changes()
        self.stored = stored if stored.has_data else StoredValues(0, {})
        """Empty if the grain has only idempotency keys, so that a change creates it."""

    # --- reading ------------------------------------------------------------------------------------------

    def unsaved_values(self) -> list[DeclaredValue]:
        """The states on which a background task has called `save_later` since `stored` was read."""
        if not self._session.has_pending_saves:
            return []
        values = (state for state in declared_states(self._cls).values() if isinstance(state, DeclaredValue))
        return [state for state in values if (memory := self._memory_of(state)) and memory.has_pending_save]

    @property
    def version(self) -> int:
        """The grain's version, also after `commit`."""
        return self._session.version

    async def entries(self, name: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Read entries of a map or list. Missing keys are omitted."""
        found: list[bytes | None] = []
        while self.stored.version and (page := keys[len(found) : len(found) + PAGE_SIZE]):
            found += await self._session.store.read(self._session.context, name, page)
        return {key: payload for key, payload in zip(keys, found, strict=False) if payload is not None}

    async def pages(self, name: str) -> AsyncIterator[Sequence[tuple[bytes, bytes]]]:
        """All entries of a map or list, in key order."""
        rest = KeyRange()
        while self.stored.version:
            yield (page := await self._session.store.scan(self._session.context, name, rest, PAGE_SIZE))
            if is_last_page(page, PAGE_SIZE):
                return
            rest = KeyRange(page[-1][0] + b"\x00")

    def current_value(self, state: DeclaredValue) -> Any:
        """The object to store again when a value gets its current form.

        Loading may have generated an id that callers have seen since, so an active grain's own object is the right
        one. But outside transactions that may have unsaved changes, so it is used only if loading is not repeatable.
        """
        payload = state.payload_in(self.stored)
        load = state.new_default if payload is None else partial(state.codec.decode, payload, self._session.context)
        value = load()
        if (memory := self._memory_of(state)) is None:
            return value
        compare(memory)  # undoes the mutation of a `@readonly` method
        is_repeatable = not self._session.is_transactional and memory.snapshot(load()) == memory.snapshot(value)
        return value if is_repeatable else memory.current

    def items_in_memory(self, state: DeclaredMap | DeclaredList) -> Mapping[bytes, Any]:
        """The objects of an active grain's list, by key. A map has none."""
        return {} if self._grain is None or isinstance(state, DeclaredMap) else self._loaded(state)._by_key()

    # --- changing -----------------------------------------------------------------------------------------

    def rewrite_value(self, state: DeclaredValue, payload: bytes) -> None:
        """Store other bytes for the same value. An active grain keeps its object."""
        key, metadata = state.key_in(self.stored)
        memory = self._memory_of(state)
        saved = None if memory is None else partial(memory.record_rewrite, payload)
        self._changes.add(Changes(values={key: payload, **metadata}, saved=saved))

    def replace_value(self, state: DeclaredValue, payload: bytes | None) -> None:
        """Store another value, or with None the default. An active grain sees it at once, so `commit` must follow."""
        if (memory := self._memory_of(state)) is not None:
            self._changes.add(start_repair(self._session, memory, payload))
        else:
            key, metadata = state.key_in(self.stored)
            self._changes.add(Changes(values={key: payload, **metadata}))

    def erase_value(self, name: str) -> None:
        """Remove the value of a state that the class lacks."""
        key, _ = storage_key_of(name, self.stored, has_single_state=False)
        if key in self.stored.values:  # `OWNER` stays, so that a later State does not take the unnamed value's place
            self._changes.add(Changes(values={key: None}))

    def put_entries(
        self, state: DeclaredMap, entries: Mapping[bytes, bytes | None], *, drops_unknown_fields: bool
    ) -> None:
        """None removes an entry. An active grain remembers the unknown fields of entries, unless they are dropped."""
        metadata = state._declaration._metadata_for(self.stored, self._session.context)
        saved = self._loaded(state)._drop_unknown_fields if drops_unknown_fields and self._grain is not None else None
        self._changes.add(Changes(values=metadata, maps={state.name: MapWrite(dict(entries))}, saved=saved))

    def write_entries(self, name: str, entries: Mapping[bytes, bytes | None]) -> None:
        """Change only the stored bytes, of a list or of a state that the class lacks. None removes an entry."""
        self._changes.add(Changes(maps={name: MapWrite(dict(entries))}))

    def replace_items(self, state: DeclaredList, payloads: list[bytes]) -> None:
        if self._grain is None:
            entries = {item_key(number): payload for number, payload in enumerate(payloads)}
            self._changes.add(Changes(maps={state.name: MapWrite(entries, clears=True)}))
        else:
            items = [state.codec.decode(payload, self._session.context) for payload in payloads]
            change = ListChange(self._loaded(state), items, payloads, clears=True)
            self._changes.add(Changes(lists={state.name: change}))

    async def start_retention(self) -> None:
        """Give a new grain the `forget_after` of its class. Call it before `commit`, so that no crash can skip it."""
        if self._grain is None:  # an active grain does so with its first write
            await postpone_expiry(self._session.context)

    async def commit(self) -> bool:
        """Store the changes with the resulting index entries, in one write. Returns False if there are none."""
        if not self._changes.size:
            return False
        self._add_index_entries()
        try:
            await self._session.write(self._changes, is_locked=True)
        except BaseException as error:
            if self._grain is not None:  # settles a write without a reply before the grain's next turn
                self._session.roll_back_after(error, self._changes.saves, even_outside_methods=True)
            raise
        return True

    def _add_index_entries(self) -> None:
        """Compute the grain's index entries from its values after the changes.

        A write also names the versions of the indexes whose entries the grain has, and a build repairs the others.
        """
        indexes, session = indexes_of(self._cls), self._session
        if not indexes.versions:
            return
        values = {**self.stored.values, **session.defaults, **self._changes.values}
        after = replace(self.stored, values={key: value for key, value in values.items() if value is not None})
        cluster = session.context.system.cluster
        try:
            found = indexes.of(
                lambda declaration: declaration._stored_value(after, cluster, has_single_state=indexes.has_single_state)
            )
        except Exception:  # noqa: BLE001 - another value does not load, so the grain keeps the entries that it has
            session.index = IndexWrite(self.stored.index_versions) if self.stored.index_versions else None
        else:
            self._changes.index |= found.values
            session.index = replace(session.index or found, versions=found.versions)

    def _memory_of(self, state: DeclaredValue) -> ValueInMemory[Any] | None:
        key, _ = state.key_in(self.stored)
        return next((value for value in self._session.values if value.storage_key == key), None)

    def _loaded(self, state: DeclaredState) -> Any:
        """The `SavedMap` or `SavedList` of the active grain."""
        return state._declaration.__get__(self._grain, self._cls)


@asynccontextmanager
async def locked_state(
    cell: ActivationView, cls: type, grain: GrainBase | None, fingerprint: str
) -> AsyncIterator[LockedState]:
    """An active grain first stores its pending saves. An inactive one decodes nothing, and keeps its retention time.

    Raises ClusterStateError if the operator's code has another `fingerprint_of` the class.
    """
    if fingerprint_of(cls) != fingerprint:
        raise ClusterStateError(f"member {cell.system.id} has other state types for {cell.kind!r} than --program")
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
