"""RewriteState: stores some of a grain's values and entries in their current form.

The request only names them. Their owner reads them again, so a call that came after the scan is never undone, and
repeating a request is harmless.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.core.grains.context import EditState
from dbgrains.state.access.declared import DeclaredList, DeclaredMap, DeclaredState, DeclaredValue, declared_states
from dbgrains.state.access.locked import LockedState, locked_state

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
        async with locked_state(cell, cls, grain, self.fingerprint) as locked:
            if not locked.stored.version:  # it was deleted after the scan
                return False
            states, rewrite = declared_states(cls), _Rewrite(locked, cell, erases=self.erases)
            for name in self.values:
                if isinstance(state := states.get(name), DeclaredValue):
                    rewrite.add_value(state)
                elif self.erases:
                    locked.erase_value(name)
            for name, keys in self.entries.items():
                if isinstance(state := states.get(name), DeclaredMap | DeclaredList):
                    await rewrite.add_entries(state, keys)
                elif self.erases:
                    locked.write_entries(name, dict.fromkeys(keys))
            return await locked.commit()


class _Rewrite:
    """Adds the values whose current form differs from their stored bytes to the changes of `locked`."""

    def __init__(self, locked: LockedState, cell: GrainCell, *, erases: bool) -> None:
        self._locked, self._cell, self._erases = locked, cell, erases

    def add_value(self, state: DeclaredValue) -> None:
        stored, value = state.payload_in(self._locked.stored), self._locked.current_value(state)
        try:
            payload = self._encode(state, value, stored)
        except (TypeError, ValueError):
            if stored is None:
                return  # a default that the type does not allow, such as None, stays unstored
            raise
        if payload != stored:
            self._locked.rewrite_value(state, payload)

    async def add_entries(self, state: DeclaredMap | DeclaredList, keys: list[bytes]) -> None:
        in_memory = self._locked.items_in_memory(state)  # callers may have seen the ids that loading has generated
        changed: dict[bytes, bytes] = {}
        for key, stored in (await self._locked.entries(state.name, keys)).items():
            value = in_memory[key] if key in in_memory else state.codec.decode(stored, self._cell)
            if (payload := self._encode(state, value, stored)) != stored:
                changed[key] = payload
        if changed and isinstance(state, DeclaredMap):
            self._locked.put_entries(state, changed, drops_unknown_fields=self._erases)
        elif changed:
            self._locked.write_entries(state.name, changed)

    def _encode(self, state: DeclaredState, value: object, stored: bytes | None) -> bytes:
        """The bytes of `value`, with the fields of `stored` that the class lacks, unless those are to be erased."""
        payload = state.codec.encode(value, self._cell, bytes_max=len(stored or b""))
        if stored is None or self._erases:
            return payload
        return state.codec.with_unknown_fields(payload, stored, self._cell) or payload
