"""`dbgrains state get`: reads the complete state of grains from the database."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from typing import Final, NamedTuple

from dbgrains.backup.databases import ExportBackend
from dbgrains.backup.scan import Page, ScannedGrain, read_grains, scan_grains
from dbgrains.cli.commands.export_commands import progress_reporter
from dbgrains.cli.state.lines import Digests, Line, StateDigest, digest_of
from dbgrains.cluster.cluster import Cluster
from dbgrains.errors import ConfigError
from dbgrains.migration.schemas.program import application_kinds
from dbgrains.model.identity import grain_name, key_form
from dbgrains.repair.json_state.states import StateJson, states_of
from dbgrains.repair.json_state.to_json import ABSENT
from dbgrains.serialization.deep_values import extra_frames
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


class _Read(NamedTuple):
    grain: ScannedGrain
    entries: Mapping[str, Page]
    is_consistent: bool = True
    """False if the grain was written between the reads of its values and of its entries."""


def class_of(program: Cluster, kind: str) -> type:
    """The class that declares a kind's state. Raises ConfigError."""
    cls: type | None = program.kinds[kind].class_with_states if kind in program.kinds else None
    if cls is None or kind not in application_kinds(program):
        kinds = sorted(name for name, kind in application_kinds(program).items() if kind.class_with_states is not None)
        raise ConfigError(f"--program declares no state for kind {kind!r:.80}, only for: {', '.join(kinds) or 'none'}")
    return cls


async def get_states(
    backend: ExportBackend, program: Cluster, selection: Selection, write: Callable[[Line], None], *, masks: bool
) -> None:
    """Pass each stored grain of the selection to `write`, in no particular order."""
    states = states_of(class_of(program, selection.kind), program).values()
    collections = [state.declared.name for state in states if state.is_collection]
    count, show_progress = 0, progress_reporter("grains read")
    async for batch in _batches(backend, selection, collections):
        async for read in _with_entries(backend, batch, collections):
            with extra_frames():
                write(_line_of(read, states, masks=masks))
        count += len(batch)
        show_progress(count)


def _line_of(read: _Read, states: Iterable[StateJson], *, masks: bool) -> Line:
    name = grain_name(read.grain.identity.kind, read.grain.identity.identity)
    check_complete(name, read.grain.stored)
    digests = Digests(digest_of(name), {})
    line = Line(name, read.grain.stored.version, {}, {}, digests)
    for state in states:
        content = state.content_of(read.grain.stored, read.entries.get(state.declared.name, ()))
        if (shown := content.json(masks=masks)) is not ABSENT:
            line.state[state.name] = shown
            digests.state[state.name] = str(StateDigest.of(shown, state.declared.version))
            line.errors |= {path: value.error for path, value in content.values() if value.error}
    if not read.is_consistent:
        line.errors[""] = _KEPT_CHANGING
    return line


async def _batches(
    backend: ExportBackend, selection: Selection, collections: Collection[str]
) -> AsyncIterator[list[ScannedGrain]]:
    kind, identity, prefix = selection
    if identity:
        yield await read_grains(backend, {key_form(kind, identity): collections})
        return
    async for batch in scan_grains(
        backend, kind, lambda grain: collections if grain.identity.startswith(prefix) else None
    ):
        yield batch


async def _with_entries(
    backend: ExportBackend, batch: list[ScannedGrain], collections: Collection[str]
) -> AsyncIterator[_Read]:
    """Small grains are read together, and large ones one at a time. A grain that was deleted meanwhile is omitted."""
    small, large = [], []
    for grain in batch:
        if grain.is_whole or not collections:  # one read has got everything
            yield _Read(grain, grain.first_pages)
        elif grain.has_more_pages:
            large.append(grain)
        else:
            small.append(grain)
    for read in await asyncio.gather(*(_read(backend, grain, collections) for grain in small)):
        if read is not None:
            yield read
    for grain in large:
        if (read := await _read(backend, grain, collections)) is not None:
            yield read


async def _read(backend: ExportBackend, grain: ScannedGrain, collections: Collection[str]) -> _Read | None:
    """Read all entries, and start again if a write came in between."""
    attempts, name = 1, key_form(grain.identity.kind, grain.identity.identity)
    while True:
        entries = {collection: await grain.entries(collection) for collection in collections}
        is_consistent = grain.is_whole or await grain.reader.stored() == grain.stored
        if is_consistent or attempts == ATTEMPTS:
            return _Read(grain, entries, is_consistent)
        if not (again := await read_grains(backend, {name: collections})):
            return None
        grain, attempts = again[0], attempts + 1
