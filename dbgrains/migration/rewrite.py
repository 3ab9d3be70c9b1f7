"""RewriteState: stores some of a grain's values and entries in their current form.

The request only names them. Their owner reads them again, so a call that came after the scan is never undone, and
repeating a request is harmless.
"""

from dbgrains.core.grains.context import EditState
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.state.access.declared import DeclaredList, DeclaredMap, DeclaredState, DeclaredValue, declared_states
lazy from dbgrains.state.access.locked import LockedState, locked_state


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
        """Rewrite the named values and entries in one write. Returns False if they were all up to date."""
        async with locked_state(cell, cls, grain, self.fingerprint) as locked:
            if not locked.stored.version:  # it was deleted after the scan
                return False
            states, rewrite = declared_states(cls), _Rewrite(locked, cell, erases=self.erases)
            for name in self.values:
                if isinstance(state := states.get(name), DeclaredValue):
                    rewrite.add_value(state)
                elif self.erases:  # the class no longer declares this state
                    locked.erase_value(name)
            for name, keys in self.entries.items():
                if isinstance(state := states.get(name), DeclaredMap):
                    await rewrite.add_map_entries(state, keys)
                elif isinstance(state, DeclaredList):
                    await rewrite.add_list_items(state, keys)
                elif self.erases:
                    rewrite.erase_entries(name, keys)
            return await locked.commit()


class _Rewrite:
    """Encodes stored values again with the current classes, and adds those that differ to the commit of `locked`."""

    def __init__(self, locked: LockedState, cell: GrainCell, *, erases: bool) -> None:
        self._locked, self._cell, self._erases = locked, cell, erases

    def add_value(self, state: DeclaredValue) -> None:
        """Rewrite a `State` if its bytes are outdated. If it was never saved, store its default."""
        stored, value = state.payload_in(self._locked.stored), self._locked.current_value(state)
        try:
            payload = self._encode(state, value, stored)
        except TypeError, ValueError:
            if stored is None:
                return  # a default that the type does not allow, such as None, stays unstored
            raise
        if payload != stored:
            self._locked.rewrite_value(state, payload)

    async def add_map_entries(self, state: DeclaredMap, keys: list[bytes]) -> None:
        """Rewrite the outdated ones of these entries."""
        if new_payloads := await self._reencode_entries(state, keys):
            self._locked.put_entries(state, new_payloads, drops_unknown_fields=self._erases)

    async def add_list_items(self, state: DeclaredList, keys: list[bytes]) -> None:
        """Rewrite the outdated ones of these items. An active grain keeps its objects."""
        if new_payloads := await self._reencode_entries(state, keys):
            self._locked.write_entries(state.name, new_payloads)

    def erase_entries(self, name: str, keys: list[bytes]) -> None:
        """Delete entries of a map or list that the class no longer declares."""
        self._locked.write_entries(name, dict.fromkeys(keys, None))  # None deletes an entry

    async def _reencode_entries(self, state: DeclaredMap | DeclaredList, keys: list[bytes]) -> dict[bytes, bytes]:
        """The new bytes of each entry that the current class encodes differently, as after gaining a field.

        An active grain's own object is preferred to decoding the entry again. If the new field is
        `id: UUID = field(default_factory=uuid4)`, decoding would generate another id than its callers have seen.
        """
        in_memory = self._locked.items_in_memory(state)
        new_payloads: dict[bytes, bytes] = {}
        for key, stored in (await self._locked.entries(state.name, keys)).items():
            value = in_memory[key] if key in in_memory else state.codec.decode(stored, self._cell)
            if (payload := self._encode(state, value, stored)) != stored:
                new_payloads[key] = payload
        return new_payloads

    def _encode(self, state: DeclaredState, value: object, stored: bytes | None) -> bytes:
        """The bytes of `value`, with the fields of `stored` that the class lacks, unless those are to be erased."""
        payload = state.codec.encode(value, self._cell, bytes_max=len(stored or b""))
        if stored is None or self._erases:
            return payload
        return state.codec.with_unknown_fields(payload, stored, self._cell) or payload
