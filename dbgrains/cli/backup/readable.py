"""Adds the JSON of their state to exported grains."""

from __future__ import annotations

from functools import cache

import msgspec

from dbgrains.api.cluster import Cluster
from dbgrains.cli.backup.file_format import ExportedGrain
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.migration.json_state.states import StateJson, grain_json, states_of
from dbgrains.util.failure_text import summary_of


class Readable:
    def __init__(self, program: Cluster | None) -> None:
        self._program = program
        self._states_of = cache(self._find_states)
        self.invalid: dict[str, None] = {}
        """An ordered set of the grains with a value that does not load."""

    def add_to(self, part: ExportedGrain, *, is_first: bool = True) -> ExportedGrain:
        """The first part of a grain names all its states. Each other part has only its own entries and items."""
        stored, readable, errors = StoredValues(part.version, part.values), dict[str, object](), dict[str, str]()
        for state in self._states_of(part.kind):
            if is_first or (not state.state._is_value and state.state.name in part.maps):
                try:
                    found = grain_json([state], stored, part.maps, masks=True)
                except Exception as error:  # noqa: BLE001 - such as an undefined type, which must not fail a backup
                    errors[state.attribute] = summary_of(error)
                else:
                    readable |= found.state
                    errors |= found.errors
        if errors:
            self.invalid[f"{part.kind}/{part.identity}"] = None
        return msgspec.structs.replace(part, readable=readable, errors=errors)

    def _find_states(self, kind: str) -> list[StateJson]:
        hosted = None if self._program is None else self._program.kinds.get(kind)
        cls = None if hosted is None else hosted.class_with_states
        return [] if cls is None else list(states_of(cls, self._program).values())
