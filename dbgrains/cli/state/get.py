"""`dbgrains state get`: reads the complete state of grains from the database."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from typing import Final, NamedTuple

import msgspec

from dbgrains.api.cluster import Cluster
from dbgrains.cli.backup.databases import ExportBackend
from dbgrains.cli.backup.scan import Page, ScannedGrain, read_grains, scan_grains
from dbgrains.cli.commands.export_commands import progress_reporter
from dbgrains.errors import ConfigError
from dbgrains.migration.json_state.states import grain_json, states_of
from dbgrains.migration.json_state.to_json import Json
from dbgrains.migration.schemas.program import application_kinds
from dbgrains.model.identity import grain_name, key_form
from dbgrains.state.access.declared import DeclaredValue
from dbgrains.state.session import check_complete

ATTEMPTS: Final = 5
"""Attempts to read a grain that keeps changing."""

_KEPT_CHANGING: Final = "the grain kept changing, so its maps and lists may be newer than its version and its values"


class Selection(NamedTuple):
    kind: str
    identity: str = ""
    prefix: str = ""

    def __str__(self) -> str:
        if self.identity:
            return grain_name(self.kind, self.identity)
        return f"kind {self.kind!r}" + (f" with the prefix {self.prefix!r}" if self.prefix else "")


class Line(msgspec.Struct, omit_defaults=True):
    grain: str
    version: int
    state: dict[str, Json]
    errors: dict[str, str] = {}


class _Read(NamedTuple):
    grain: ScannedGrain
    entries: Mapping[str, Page]
    is_consistent: bool = True


def class_of(program: Cluster, kind: str) -> type:
    """The class that declares a kind's state. Raises ConfigError."""
    cls: type | None = program.kinds[kind].class_with_states if kind in program.kinds else None
    if cls is None or kind not in application_kinds(program):
        kinds = sorted(name for name, one in application_kinds(program).items() if one.class_with_states is not None)
        raise ConfigError(f"--program declares no state for kind {kind!r:.80}, only for: {', '.join(kinds) or 'none'}")
    return cls


async def get_states(
    backend: ExportBackend, program: Cluster, selection: Selection, write: Callable[[Line], None], *, masks: bool
) -> None:
    """Pass each stored grain of the selection to `write`, in no particular order."""
    states = states_of(class_of(program, selection.kind), program).values()
    collections = [one.declared.name for one in states if not isinstance(one.declared, DeclaredValue)]
    count, show_progress = 0, progress_reporter("grains read")
    async for batch in _batches(backend, selection, collections):
        async for grain, entries, is_consistent in _with_entries(backend, batch, collections):
            name = grain_name(grain.identity.kind, grain.identity.identity)
            check_complete(name, grain.stored)
            state, errors = grain_json(states, grain.stored, entries, masks=masks)
            write(Line(name, grain.stored.version, state, errors if is_consistent else errors | {"": _KEPT_CHANGING}))
        show_progress(count := count + len(batch))


async def _batches(
    backend: ExportBackend, selection: Selection, collections: Collection[str]
) -> AsyncIterator[list[ScannedGrain]]:
    kind, identity, prefix = selection
    if identity:
        yield await read_grains(backend, {key_form(kind, identity): collections})
        return
    async for batch in scan_grains(backend, kind, lambda one: collections if one.identity.startswith(prefix) else None):
        yield batch


async def _with_entries(
    backend: ExportBackend, batch: list[ScannedGrain], collections: Collection[str]
) -> AsyncIterator[_Read]:
    """Small grains are read together, and large ones one at a time. A grain that was deleted meanwhile is omitted."""
    for grain in batch:
        if grain.is_whole or not collections:
            yield _Read(grain, grain.first_pages)
    others = [grain for grain in batch if collections and not grain.is_whole]
    small = (_read(backend, grain, collections) for grain in others if not grain.has_more_pages)
    for found in filter(None, await asyncio.gather(*small)):
        yield found
    for grain in others:
        if grain.has_more_pages and (large := await _read(backend, grain, collections)) is not None:
            yield large


async def _read(backend: ExportBackend, grain: ScannedGrain, collections: Collection[str]) -> _Read | None:
    """Read all entries, and start again if a write came in between."""
    attempts, name = 1, key_form(grain.identity.kind, grain.identity.identity)
    while True:
        entries = {one: await grain.entries(one) for one in collections}
        is_consistent = grain.is_whole or await grain.reader.stored() == grain.stored
        if is_consistent or attempts == ATTEMPTS:
            return _Read(grain, entries, is_consistent)
        if not (again := await read_grains(backend, {name: collections})):
            return None
        grain, attempts = again[0], attempts + 1
