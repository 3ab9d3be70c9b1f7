"""Repair: carries out a `PutState` on the member that owns the grain."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from dbgrains.migration.json_state.contents import ListContent, MapContent, ValueContent
from dbgrains.migration.json_state.mistakes import InvalidJsonError
from dbgrains.migration.json_state.states import StateJson
from dbgrains.migration.json_state.to_json import Json
from dbgrains.migration.json_state.values import Value
from dbgrains.migration.put import PutState, conflict_in, decode_states, digest_of_stored, reason_to_skip
from dbgrains.state.access.declared import DeclaredList, DeclaredMap, DeclaredValue
from dbgrains.state.access.locked import PAGE_SIZE, LockedState


class Repair:
    def __init__(self, request: PutState, locked: LockedState, states: Mapping[str, StateJson]) -> None:
        self._request, self._locked, self._states = request, locked, states
        self._values: dict[DeclaredValue, bytes | None] = {}
        """An active grain sees these as soon as they are replaced, so that is the last step."""
        self._stale: set[str] = set()
        """The names of the states that no longer have the basis of the request."""
        self.changed: list[str] = []
        """The names of the states that differ from the request's JSON."""

    async def apply(self) -> bool | str:
        """Returns True if anything was written, or the reason why the grain was skipped."""
        locked = self._locked
        for name, given in decode_states(self._request.states).items():
            try:
                is_changed = await self._prepare(self._states[name], given)
            except InvalidJsonError as error:  # the command found it valid, so the grain has probably changed
                return self._reason_to_skip([name]) or str(error)
            if is_changed:
                self.changed.append(name)
        if not self.changed:
            return False
        if not locked.stored.version and not self._request.version:
            await locked.start_retention()
        # Nothing waits from here until the write has started, so no further save can come in between.
        if reason := self._reason_to_skip(self.changed):
            return reason
        for state, payload in self._values.items():
            locked.replace_value(state, payload)
        return await locked.commit()

    def _reason_to_skip(self, changed: list[str]) -> str:
        """A background task may have called `save_later` since the state was read. That counts as a change."""
        locked, unsaved = self._locked, self._locked.unsaved_values()
        if not (self._request.requires_bases and locked.stored.version):
            return reason_to_skip(self._request.version, locked.stored.version + bool(unsaved))
        conflicts = [name for name in changed if name in self._stale or self._states[name].declared in unsaved]
        return conflict_in(conflicts) if conflicts else ""

    async def _prepare(self, state: StateJson, given: Json) -> bool:
        """Collect the changes of one state. Returns False if it has none."""
        if isinstance(declared := state.declared, DeclaredMap):
            return await self._prepare_map(state, declared, given)
        if isinstance(declared, DeclaredList):
            return await self._prepare_list(state, declared, given)
        return self._prepare_value(state, declared, given)

    def _prepare_value(self, state: StateJson, declared: DeclaredValue, given: Json) -> bool:
        if self._compare_basis(state, {b"": declared.payload_in(self._locked.stored)}):
            result = self._request.bases[state.name].result
            if result is not None and state.converter.is_valid(result):  # this member may have other validators
                self._values[declared] = result
                return True
        before = state.content_of(self._locked.stored)
        assert isinstance(before, ValueContent)
        if (after := before.replaced_by(given)) is not before:
            self._values[declared] = after.value.payload
        return after is not before

    async def _prepare_map(self, state: StateJson, declared: DeclaredMap, given: Mapping[str, Json]) -> bool:
        assert state.keys is not None
        keys, removed = {name: state.keys.key_of(name) for name in given}, self._request.removed.get(state.name, [])
        stored = await self._locked.entries(declared.name, [*keys.values(), *removed])
        self._compare_basis(state, {key: stored.get(key) for key in (*keys.values(), *removed)})
        writes = dict[bytes, bytes | None].fromkeys(key for key in removed if key in stored)
        names = list(given)
        for first in range(0, len(names), PAGE_SIZE):
            page = names[first : first + PAGE_SIZE]
            entries = [(keys[name], stored[keys[name]]) for name in page if keys[name] in stored]
            before = state.content_of(self._locked.stored, entries)
            assert isinstance(before, MapContent)
            writes |= before.replaced_by({name: given[name] for name in page}).writes_since(before)
            await asyncio.sleep(0)  # let other grains run
        if writes:
            self._locked.put_entries(declared, writes, drops_unknown_fields=True)
        return bool(writes)

    async def _prepare_list(self, state: StateJson, declared: DeclaredList, given: list[Json]) -> bool:
        stored, items = dict[bytes, bytes](), list[Value]()
        async for page in self._locked.pages(declared.name):  # other grains run between the pages
            stored.update(page)
            items += (state.converter.read(payload) for _, payload in page)
        self._compare_basis(state, stored)
        before = ListContent(declared, state.converter, items)
        if (after := before.replaced_by(given)) is not before:
            self._locked.replace_items(declared, [item.payload for item in after.items if item.payload is not None])
        return after is not before

    def _compare_basis(self, state: StateJson, payloads: Mapping[bytes, bytes | None]) -> bool:
        """Return True if the command has read these very bytes. Otherwise record the state as stale."""
        basis = self._request.bases.get(state.name)
        if basis is not None and basis.digest == digest_of_stored(payloads, is_new=not self._locked.stored.version):
            return True
        self._stale.add(state.name)
        return False
