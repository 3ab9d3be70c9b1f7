"""Adds the JSON of their state to exported grains.

Scripts read this JSON, so values keep the released forms of `JsonForm`. `dbgrains state get` has other forms, because
`state put` must convert them back. They are used here only for a value that does not load.
"""

from collections.abc import Iterator
from functools import cache, partial
from typing import Final

import msgspec

from dbgrains.backup.file_format import LINE_MB_MAX, MB, ExportedGrain
from dbgrains.cluster.cluster import Cluster
from dbgrains.errors.failure_text import summary_of
from dbgrains.interfaces.state_store import StoredValues, has_only_keys
from dbgrains.management.member.json_form import JsonForm
from dbgrains.repair.json_state.states import StateJson, states_of
from dbgrains.state.access.declared import DeclaredValue

_LINE_BYTES_MAX: Final = LINE_MB_MAX * MB - len("\r\n")
"""What an import accepts by default."""

_SHORTER_FORMS: Final = (partial(JsonForm, None, shortens_bytes=True), partial(JsonForm, 60_000))
"""The first loses least, because the content of bytes is in `values` too."""


class Readable:
    def __init__(self, program: Cluster | None) -> None:
        self._program = program
        self._states_of = cache(self._find_states)
        self.invalid: dict[str, None] = {}
        """An ordered set of the grains with a value that does not load."""
        self.shortened: dict[str, None] = {}
        """An ordered set of the grains whose whole JSON would make a line too long for an import."""

    def add_to(self, part: ExportedGrain, *, is_first: bool = True) -> ExportedGrain:
        """The first part of a grain names all its states. Each other part has only its own entries and items."""
        if has_only_keys(part.values, part.maps):  # the defaults would look like its state
            return part
        converter = _PartConverter(part, self._program)
        for state in self._states_of(part.kind):
            if is_first or (state.is_collection and state.declared.name in part.maps):
                converter.add(state)
        if converter.errors:
            self.invalid[f"{part.kind}/{part.identity}"] = None
        whole = converter.line()
        if not (whole.readable and _is_too_long(whole)) or _is_too_long(part):  # shortening is needless, or useless
            return whole
        self.shortened[f"{part.kind}/{part.identity}"] = None
        return next((line for line in converter.shorter_lines() if not _is_too_long(line)), part)

    def _find_states(self, kind: str) -> list[StateJson]:
        hosted = None if self._program is None else self._program.kinds.get(kind)
        cls = None if hosted is None else hosted.class_with_states
        return [] if cls is None else list(states_of(cls, self._program).values())


def _is_too_long(line: ExportedGrain) -> bool:
    return len(msgspec.json.encode(line)) > _LINE_BYTES_MAX


class _PartConverter:
    def __init__(self, part: ExportedGrain, program: Cluster | None) -> None:
        self._part, self._program = part, program
        self._form = JsonForm(characters=None)
        self._contents: dict[str, object] = {}
        self.readable: dict[str, object] = {}
        self.errors: dict[str, str] = {}

    def add(self, state: StateJson) -> None:
        try:
            content = self._content_of(state)
            self.readable[state.name] = self._form.of(content)
            self._contents[state.name] = content
        except Exception as error:  # noqa: BLE001 - such as an undefined type, which must not fail a backup
            self.readable[state.name], self.errors[state.name] = None, summary_of(error)

    def line(self) -> ExportedGrain:
        return msgspec.structs.replace(self._part, readable=dict(self.readable), errors=self.errors)

    def shorter_lines(self) -> Iterator[ExportedGrain]:
        """Shorten one state after the other, largest first, and yield the line after each step."""
        for new_form in _SHORTER_FORMS:
            for name in sorted(self._contents, key=lambda name: -len(msgspec.json.encode(self.readable[name]))):
                form = new_form()
                self.readable[name] = form.of(self._contents[name])
                if form.is_shortened:
                    yield self.line()

    def _content_of(self, state: StateJson) -> object:
        declared, entries = state.declared, self._part.maps.get(state.declared.name, ())
        if isinstance(declared, DeclaredValue):
            payload = declared.payload_in(StoredValues(self._part.version, self._part.values))
            return declared.new_default() if payload is None else self._load(state, payload, state.name)
        if state.keys is None:
            return [self._load(state, payload, f"{state.name}[{index}]") for index, (_, payload) in enumerate(entries)]
        return {
            state.keys.loaded(key): self._load(state, payload, f"{state.name}[{state.keys.name_of(key)!r:.80}]")
            for key, payload in entries
        }

    def _load(self, state: StateJson, payload: bytes, path: str) -> object:
        """Return the value. If it does not load, record the error, and return its stored form."""
        try:
            return state.declared.codec.decode(payload, self._program)
        except Exception:  # noqa: BLE001 - a validator may raise anything
            stored = state.converter.read(payload)
            self.errors[path] = stored.error
            return stored.masked
