"""RewriteState: stores some of a grain's values and entries in their current form.

The request only names them. Their owner reads them again, so a call that came after the scan is never undone, and
repeating a request is harmless.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from dbgrains.core.grains.context import EditState
from dbgrains.interfaces.state_store import MapWrite
from dbgrains.migration.editing import LockedState, check_fingerprint, locked_state
from dbgrains.state.commit.changes import Changes
from dbgrains.state.declaration import Declaration, declarations_of, indexes_of, storage_key_of
from dbgrains.state.encoding.versioned import VersionedCodec
from dbgrains.state.list import SavedList
from dbgrains.state.map import SavedMap, StateMap
from dbgrains.state.value import State

if TYPE_CHECKING:
    from dbgrains.core.activation.activation import GrainCell
    from dbgrains.core.grains.context import GrainBase


class RewriteState(EditState, frozen=True, tag=True):
    """The reply is True if anything was written."""

    values: list[str]
    entries: dict[str, list[bytes]]
    """The keys of entries and items, by the name of their state."""
    erases: bool
    """True to erase the fields, and the named states, that the class lacks."""
    fingerprint: str
    """Keeps a deployment that starts during a migration from rewriting values with code that was not checked."""

    async def apply(self, cell: GrainCell, cls: type, grain: GrainBase | None) -> bool:
        check_fingerprint(cell, cls, self.fingerprint)
        async with locked_state(cell, cls, grain) as locked:
            if not locked.stored.version:  # it was deleted after the scan
                return False
            rewrite = _Rewrite(locked, erases=self.erases)
            for name in self.values:
                rewrite.add_value(name)
            for name, keys in self.entries.items():
                await rewrite.add_entries(name, keys)
            if rewrite.changes.size:
                await locked.write(rewrite.changes)
            return bool(rewrite.changes.size)


class _Rewrite:
    """Collects the changes of one request."""

    def __init__(self, locked: LockedState, *, erases: bool) -> None:
        self._locked, self._erases = locked, erases
        self._cell = locked.session.context
        self._states: dict[str, Declaration[Any]] = {one.name: one for one in declarations_of(locked.cls)}
        self.changes = Changes()

    def add_value(self, name: str) -> None:
        locked, state = self._locked, self._states.get(name)
        if not isinstance(state, State):
            key, _ = storage_key_of(name, locked.stored, has_single_state=False)
            if self._erases and key in locked.stored.values:
                # A State that is declared later must not take the unnamed value's place, so `OWNER` stays.
                self.changes.add(Changes(values={key: None}))
            return
        key, metadata = storage_key_of(name, locked.stored, has_single_state=indexes_of(locked.cls).has_single_state)
        stored = locked.stored.values.get(key)
        load = state._default if stored is None else partial(state._codec.decode, stored, self._cell)
        value, memory = load(), next((one for one in locked.session.values if one.storage_key == key), None)
        # Callers may have seen an id that loading has generated, so an active grain's own object is the one to store.
        # But outside transactions that may have unsaved changes, which are stored only if there is no other way.
        if memory is not None and (
            locked.session.is_transactional or memory.snapshot(load()) != memory.snapshot(value)
        ):
            value = memory.current
        payload = stored
        with suppress(*(TypeError, ValueError) if stored is None else ()):  # a default that the type does not allow
            payload = self._encode(state._codec, value, stored)
        if payload is not None and payload != stored:
            saved = None if memory is None else partial(memory.record_rewrite, payload)
            self.changes.add(Changes(values={key: payload, **metadata}, saved=saved))

    async def add_entries(self, name: str, keys: list[bytes]) -> None:
        locked, state = self._locked, self._states.get(name)
        if state is None or state._is_value:
            if self._erases:
                self.changes.add(Changes(maps={name: MapWrite(dict.fromkeys(keys))}))
            return
        loaded = locked.loaded(state)
        in_memory = loaded._by_key() if isinstance(loaded, SavedList) else {}
        entries: dict[bytes, bytes | None] = {}
        for key, stored in (await locked.entries(name, keys)).items():
            value = in_memory[key] if key in in_memory else state._codec.decode(stored, self._cell)
            if (payload := self._encode(state._codec, value, stored)) != stored:
                entries[key] = payload
        if entries:
            metadata = state._metadata_for(locked.stored, self._cell) if isinstance(state, StateMap) else None
            saved = loaded._drop_unknown_fields if isinstance(loaded, SavedMap) and self._erases else None
            self.changes.add(Changes(values=metadata, maps={name: MapWrite(entries)}, saved=saved))

    def _encode(self, codec: VersionedCodec, value: object, stored: bytes | None) -> bytes:
        payload = codec.encode(value, self._cell, bytes_max=len(stored or b""))
        if stored is None or self._erases:
            return payload
        return codec.with_unknown_fields(payload, stored, self._cell) or payload
