"""Repair: carries out a `PutState` on the member that owns the grain."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from dbgrains.interfaces.state_store import KeyRange, MapWrite, is_last_page
from dbgrains.migration.editing import LockedState
from dbgrains.migration.json_state.from_json import InvalidJsonError
from dbgrains.migration.json_state.states import StateJson, Stored, states_of
from dbgrains.migration.json_state.to_json import Json
from dbgrains.migration.put import reason_to_skip
from dbgrains.state.commit.changes import Changes, ListChange
from dbgrains.state.declaration import indexes_of, storage_key_of
from dbgrains.state.deletion.expiry import postpone_expiry
from dbgrains.state.list import SavedList, StateList, item_key
from dbgrains.state.map import SavedMap, StateMap

_PAGE: Final = 200
"""Entries that are read and converted before other grains get the event loop."""


class Repair:
    def __init__(self, locked: LockedState) -> None:
        self._locked, self._cell = locked, locked.session.context
        self._changes = Changes()
        self._values: dict[StateJson, bytes | None] = {}
        """An active grain sees these as soon as they join `_changes`, so that is the last step."""
        self.changed: list[str] = []
        """The names of the states that differ."""

    async def apply(
        self, given: Mapping[str, Json], removed: Mapping[str, Sequence[bytes]], version: int | None
    ) -> bool | str:
        """Returns True if anything was written, or the reason why the grain was skipped."""
        locked, states = self._locked, states_of(self._locked.cls, self._cell)
        try:
            for name, value in given.items():
                size = self._changes.size
                await self._compare(states[name], value, removed.get(name, ()))
                self.changed += [name] * (self._changes.size > size or states[name] in self._values)
        except InvalidJsonError as error:
            return reason_to_skip(version, locked.stored.version) or str(error)
        if not self.changed:
            return False
        if not locked.stored.version and not version and locked.grain is None:
            await postpone_expiry(self._cell)  # first, so that a crash leaves no grain without it
        # A background task may have called `save_later` since the pending saves were stored. Nothing waits from here
        # until the write has started.
        if reason := reason_to_skip(version, locked.stored.version + locked.session.has_pending_saves):
            return reason
        for state, payload in self._values.items():
            self._add_value(state, payload)
        await locked.write(self._changes)
        return True

    async def _compare(self, state: StateJson, given: Json, removed: Sequence[bytes]) -> None:
        stored = self._locked.stored
        if isinstance(state.state, StateMap):
            await self._add_entries(state, given, removed)
        elif isinstance(state.state, StateList):
            if (items := state.replace_items(given, await self._stored_items(state))) is not None:
                self._add_items(state, [item.payload for item in items if item.payload is not None])
        elif found := state.replace_value(given, state.value_in(stored), is_new=not stored.version):
            self._values[state] = found.payload

    def _add_value(self, state: StateJson, payload: bytes | None) -> None:
        locked = self._locked
        has_single_state = indexes_of(locked.cls).has_single_state
        key, metadata = storage_key_of(state.state.name, locked.stored, has_single_state=has_single_state)
        memory = next((one for one in locked.session.values if one.storage_key == key), None)
        self._changes.add(
            Changes(values={key: payload, **metadata}) if memory is None else memory.start_repair(payload)
        )

    async def _add_entries(self, state: StateJson, given: Mapping[str, Json], removed: Sequence[bytes]) -> None:
        declared, names = state.state, list(given)
        assert isinstance(declared, StateMap)
        entries = dict[bytes, bytes | None].fromkeys(await self._locked.entries(declared.name, removed))
        for first in range(0, len(names), _PAGE):
            page = {name: given[name] for name in names[first : first + _PAGE]}
            stored = await self._locked.entries(declared.name, list(map(state.key_named, page)))
            entries |= {key: found.payload for key, found in state.replace_entries(page, stored).items()}
        if entries:
            loaded = self._locked.loaded(declared)
            saved = loaded._drop_unknown_fields if isinstance(loaded, SavedMap) else None
            metadata = declared._metadata_for(self._locked.stored, self._cell)
            self._changes.add(Changes(values=metadata, maps={declared.name: MapWrite(entries)}, saved=saved))

    async def _stored_items(self, state: StateJson) -> list[Stored]:
        store, items, rest = self._locked.session.store, list[Stored](), KeyRange()
        while self._locked.stored.version:
            page = await store.scan(self._cell, state.state.name, rest, _PAGE)
            items += (state.read(payload) for _, payload in page)
            if is_last_page(page, _PAGE):
                break
            rest = KeyRange(page[-1][0] + b"\x00")
        return items

    def _add_items(self, state: StateJson, payloads: list[bytes]) -> None:
        declared = state.state
        if isinstance(loaded := self._locked.loaded(declared), SavedList):
            items = [declared._codec.decode(payload, self._cell) for payload in payloads]
            self._changes.add(Changes(lists={declared.name: ListChange(loaded, items, payloads, clears=True)}))
        else:
            entries = {item_key(number): payload for number, payload in enumerate(payloads)}
            self._changes.add(Changes(maps={declared.name: MapWrite(entries, clears=True)}))
