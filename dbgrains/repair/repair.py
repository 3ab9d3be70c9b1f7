"""Repair: carries out a `PutState` on the member that owns the grain."""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from dbgrains.repair.json_state.contents import ListContent, MapContent, ValueContent
from dbgrains.repair.json_state.mistakes import InvalidJsonError
from dbgrains.repair.json_state.states import StateJson
from dbgrains.repair.json_state.to_json import Json
from dbgrains.repair.json_state.values import Value
from dbgrains.repair.put import (
    GrainSkippedError,
    PutState,
    conflict_in,
    decode_states,
    digest_of_stored,
    reason_to_skip,
)
from dbgrains.serialization.deep_values import extra_frames
from dbgrains.state.access.declared import DeclaredList, DeclaredMap, DeclaredValue
from dbgrains.state.access.locked import PAGE_SIZE, LockedState


class _Change(NamedTuple):
    """A planned change of one state. Planning has no effect on the grain."""

    state: StateJson
    add_to_commit: Callable[[], None]


class Repair:
    def __init__(self, request: PutState, locked: LockedState, states: Mapping[str, StateJson]) -> None:
        self._request, self._locked, self._states = request, locked, states

    async def apply(self) -> list[str]:
        """Write the states that differ from the request's JSON, and return their names.

        Raises GrainSkippedError, and writes nothing, if the JSON is invalid or would overwrite a newer save.
        """
        locked = self._locked
        changes, stale_names = await self._plan()
        if not changes:
            return []
        creates_grain = not locked.stored.version and not self._request.version
        if creates_grain:  # otherwise its `forget_after` would only start with its first call
            await locked.start_retention()
        # Nothing is awaited from this check until the write has started, so no save can come in between.
        names = [change.state.name for change in changes]
        self._check_no_conflict(names, stale_names)
        # An active grain sees a new value immediately, so values come after maps and lists, whose step may raise.
        with extra_frames():
            for change in sorted(changes, key=lambda change: not change.state.is_collection):
                change.add_to_commit()
        return names if await locked.commit() else []

    async def _plan(self) -> tuple[list[_Change], set[str]]:
        """The changes to make, and the names of the states that were written after the command had read them."""
        changes, stale_names = list[_Change](), set[str]()
        for name, given in decode_states(self._request.states).items():
            state = self._states[name]
            stored = await self._read_replaced_bytes(state, given)
            if is_stale := not self._is_as_expected(name, stored):
                stale_names.add(name)
            try:
                change = await self._plan_state(state, stored, given, is_stale=is_stale)
            except InvalidJsonError as error:
                # The command has found this JSON valid, so a conflict is the likely cause, and the better message.
                self._check_no_conflict([name], stale_names)
                raise GrainSkippedError(str(error)) from None
            if change is not None:
                changes.append(change)
        return changes, stale_names

    def _check_no_conflict(self, names: list[str], stale_names: set[str]) -> None:
        """Raise GrainSkippedError if writing these states would overwrite something that the operator has not seen.

        That includes a `save_later` that a background task has called since the lock was taken.
        """
        version, unsaved = self._locked.stored.version, self._locked.unsaved_values()
        if self._request.compares_states and version:
            conflicts = [name for name in names if name in stale_names or self._states[name].declared in unsaved]
            if conflicts:
                raise GrainSkippedError(conflict_in(conflicts))
            return
        version_after_pending_save = version + 1 if unsaved else version
        if reason := reason_to_skip(self._request.version, version_after_pending_save):
            raise GrainSkippedError(reason)

    async def _read_replaced_bytes(self, state: StateJson, given: Json) -> dict[bytes, bytes | None]:
        """The stored bytes that the request replaces, in the layout of `digest_of_stored`.

        A value or a list is replaced whole. A map may be large, so only the entries that the request names are read.
        """
        declared = state.declared
        if isinstance(declared, DeclaredValue):
            return {b"": declared.payload_in(self._locked.stored)}
        if state.keys is None:  # a list
            return {key: payload async for page in self._locked.pages(declared.name) for key, payload in page}
        keys = [*map(state.keys.key_of, given), *self._request.removed.get(state.name, ())]
        found = await self._locked.entries(declared.name, keys)
        return {key: found.get(key) for key in keys}

    def _is_as_expected(self, name: str, stored: Mapping[bytes, bytes | None]) -> bool:
        """True if the state still has the bytes that the command has read."""
        expected, is_new = self._request.expected.get(name), not self._locked.stored.version
        return expected is not None and expected.digest == digest_of_stored(stored, is_new=is_new)

    async def _plan_state(
        self, state: StateJson, stored: Mapping[bytes, bytes | None], given: Json, *, is_stale: bool
    ) -> _Change | None:
        """None if the state already equals `given`. Raises InvalidJsonError."""
        declared = state.declared
        if isinstance(declared, DeclaredValue):
            with extra_frames():
                return self._plan_value(state, declared, given, is_stale=is_stale)
        entries = {key: payload for key, payload in stored.items() if payload is not None}
        if isinstance(declared, DeclaredMap):
            return await self._plan_map(state, declared, entries, given)
        assert isinstance(declared, DeclaredList)
        return await self._plan_list(state, declared, list(entries.values()), given)

    def _plan_value(self, state: StateJson, declared: DeclaredValue, given: Json, *, is_stale: bool) -> _Change | None:
        """Replace the value of a `State` by `given`. None if they are equal.

        Converting JSON is slow, so this reuses the bytes that the command has computed. That is wrong if the value has
        changed since (`is_stale`), because they contain its old secrets, or if this member's validators reject them.
        """
        payload = None if is_stale else self._request.expected[state.name].new_payload
        if payload is None or not state.converter.is_valid(payload):
            before = state.content_of(self._locked.stored)
            assert isinstance(before, ValueContent)
            if (after := before.after_put(given)) is before:
                return None
            payload = after.value.payload
        return _Change(state, partial(self._locked.replace_value, declared, payload))

    async def _plan_map(
        self, state: StateJson, declared: DeclaredMap, stored: Mapping[bytes, bytes], given: Mapping[str, Json]
    ) -> _Change | None:
        """Store the `given` entries of a `StateMap`, and delete the request's `removed` ones. None if nothing differs.

        JSON has strings as keys, such as "17", and the database has their encoded bytes.
        """
        assert state.keys is not None
        removed = self._request.removed.get(state.name, ())
        writes: dict[bytes, bytes | None] = {key: None for key in removed if key in stored}  # None deletes an entry
        given_entries = list(given.items())
        for start in range(0, len(given_entries), PAGE_SIZE):
            page = dict(given_entries[start : start + PAGE_SIZE])
            stored_page = [(key, stored[key]) for key in map(state.keys.key_of, page) if key in stored]
            with extra_frames():
                before = state.content_of(self._locked.stored, stored_page)
                assert isinstance(before, MapContent)
                after = before.after_put(page)
            writes |= after.writes_since(before)
            await asyncio.sleep(0)  # converting is slow, so let other grains run
        if not writes:
            return None
        return _Change(state, partial(self._locked.put_entries, declared, writes, drops_unknown_fields=True))

    async def _plan_list(
        self, state: StateJson, declared: DeclaredList, stored: list[bytes], given: list[Json]
    ) -> _Change | None:
        """Replace all items of a `StateList` by the `given` ones. None if they are equal."""
        items: list[Value] = []
        for start in range(0, len(stored), PAGE_SIZE):
            with extra_frames():
                items += map(state.converter.read, stored[start : start + PAGE_SIZE])
            await asyncio.sleep(0)  # converting is slow, so let other grains run
        before = ListContent(declared, state.converter, items)
        with extra_frames():
            after = before.after_put(given)
        if after is before:
            return None
        payloads = [item.payload for item in after.items if item.payload is not None]
        return _Change(state, partial(self._locked.replace_items, declared, payloads))
