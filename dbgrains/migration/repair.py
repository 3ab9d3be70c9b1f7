"""Repair: carries out a `PutState` on the member that owns the grain."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dbgrains.migration.json_state.from_json import InvalidJsonError
from dbgrains.migration.json_state.states import StateJson
from dbgrains.migration.json_state.to_json import Json
from dbgrains.migration.put import reason_to_skip
from dbgrains.state.access.declared import DeclaredList, DeclaredMap, DeclaredValue
from dbgrains.state.access.locked import PAGE_SIZE, LockedState


class Repair:
    def __init__(self, locked: LockedState, states: Mapping[str, StateJson]) -> None:
        self._locked, self._states = locked, states
        self._values: dict[DeclaredValue, bytes | None] = {}
        """An active grain sees these as soon as they are replaced, so that is the last step."""
        self.changed: list[str] = []
        """The names of the states that differ."""

    async def apply(
        self, given: Mapping[str, Json], removed: Mapping[str, Sequence[bytes]], version: int | None
    ) -> bool | str:
        """Returns True if anything was written, or the reason why the grain was skipped."""
        locked = self._locked
        try:
            for name, value in given.items():
                if await self._prepare(self._states[name], value, removed.get(name, ())):
                    self.changed.append(name)
        except InvalidJsonError as error:
            return reason_to_skip(version, locked.stored.version) or str(error)
        if not self.changed:
            return False
        if not locked.stored.version and not version:
            await locked.start_retention()
        # Nothing waits from here until the write has started, so no further save can come in between.
        if reason := reason_to_skip(version, locked.stored.version + locked.has_pending_saves):
            return reason
        for state, payload in self._values.items():
            locked.replace_value(state, payload)
        return await locked.commit()

    async def _prepare(self, state: StateJson, given: Json, removed: Sequence[bytes]) -> bool:
        """Collect the changes of one state. Returns False if it has none."""
        if isinstance(declared := state.declared, DeclaredMap):
            return await self._prepare_map(state, declared, given, removed)
        if isinstance(declared, DeclaredList):
            return await self._prepare_list(state, declared, given)
        stored = self._locked.stored
        if (new := state.replace_value(given, state.value_in(stored), is_new=not stored.version)) is not None:
            self._values[declared] = new.payload
        return new is not None

    async def _prepare_map(
        self, state: StateJson, declared: DeclaredMap, given: Mapping[str, Json], removed: Sequence[bytes]
    ) -> bool:
        changes = dict[bytes, bytes | None].fromkeys(await self._locked.entries(declared.name, removed))
        names = list(given)
        for first in range(0, len(names), PAGE_SIZE):
            page = {name: given[name] for name in names[first : first + PAGE_SIZE]}
            stored = await self._locked.entries(declared.name, list(map(state.key_named, page)))
            changes |= {key: new.payload for key, new in state.replace_entries(page, stored).items()}
        if changes:
            self._locked.put_entries(declared, changes, drops_unknown_fields=True)
        return bool(changes)

    async def _prepare_list(self, state: StateJson, declared: DeclaredList, given: Sequence[Json]) -> bool:
        stored = [state.read(payload) async for page in self._locked.pages(declared.name) for _, payload in page]
        if (items := state.replace_items(given, stored)) is not None:
            self._locked.replace_items(declared, [item.payload for item in items if item.payload is not None])
        return items is not None
