"""Reads the unfinished runs of workflows from a database or an export, without a member.

Runs are recognized by their stored values, so those of a workflow that the program lacks are found too.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from itertools import batched, groupby
from pathlib import Path
from typing import Final

import msgspec

from dbgrains.backup.databases import ExportBackend
from dbgrains.backup.export import ATTEMPTS, BATCH_SIZE
from dbgrains.backup.file_format import check_export, read_export
from dbgrains.backup.throttle import throttled
from dbgrains.errors import StorageCorruptError
from dbgrains.interfaces.full_state_store import FullStateStore
from dbgrains.model.identity import ClusterIdentity, from_key_form
from dbgrains.serialization.stored import decode_stored
from dbgrains.state.reader import StateReader
from dbgrains.workflows.checks.check import RunCopy, UnreadableRun
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import Record
from dbgrains.workflows.runs.store import StoredRun, decode_entry

_RECORD: Final = msgspec.msgpack.Decoder(Record)
_RUN_VALUES: Final = frozenset((StoredRun.record.name, StoredRun.run_state.name, StoredRun.run_owner.name))


async def runs_in_database(backend: ExportBackend, workflow: str) -> AsyncIterator[RunCopy | UnreadableRun]:
    """The unfinished runs of `workflow` ('' for all). Only one journal is in memory at a time."""
    seen: set[str] = set()
    async for grains in backend.grains_with_state(workflow):
        new = _possible_runs(set(grains) - seen)
        seen.update(new)
        for batch in batched(sorted(new.values()), BATCH_SIZE):
            flags = await throttled(asyncio.gather(*(_may_be_unfinished(backend.states, name) for name in batch)))
            for name, may_be_unfinished in zip(batch, flags, strict=True):
                if may_be_unfinished and (run := await read_run(backend.states, name)) is not None:
                    yield run


async def runs_in_export(path: Path) -> AsyncIterator[RunCopy | UnreadableRun]:
    """Raises ConfigError unless the file is a complete export."""
    _, end = check_export(path)
    for name in _possible_runs(end.left_out).values():
        yield UnreadableRun(name, "it kept changing during the export")
    for name, lines in groupby(read_export(path), lambda part: RunName(part.kind, part.identity)):
        if not name.owner_kind:
            continue
        parts = list(lines)
        try:
            if (record := _unfinished_record(name, parts[0].values)) is not None:
                pages = (part.maps.get(StoredRun.journal.name, ()) for part in parts)
                yield _decoded(name, record, [payload for page in pages for _, payload in page])
        except StorageCorruptError as error:
            yield UnreadableRun(name, str(error))


async def read_run(states: FullStateStore, name: RunName) -> RunCopy | UnreadableRun | None:
    """Read a run that may be advancing. None if it has ended, or does not exist.

    A journal only grows while its run keeps its seed, so the entries that an earlier record counts are a valid journal.
    A restart or a reused key replaces the journal and the seed, and the run is then read again.
    """
    try:
        record = await _read_record(states, name)
        for _ in range(ATTEMPTS):
            if record is None:
                return None
            journal = await _read_journal(states, name)
            earlier, record = record, await _read_record(states, name)
            if record is not None and record.seed == earlier.seed:
                return _decoded(name, earlier, journal)
    except StorageCorruptError as error:
        return UnreadableRun(name, str(error))
    return UnreadableRun(name, "it kept restarting while it was read")


def _possible_runs(grains: Iterable[str]) -> dict[str, RunName]:
    """The grains, in `key_form`, that are named like runs."""
    identities = {grain: from_key_form(grain) for grain in grains}
    names = {grain: RunName(run.kind, run.identity) for grain, run in identities.items()}
    return {grain: name for grain, name in names.items() if name.owner_kind and name.owner_identity}


async def _may_be_unfinished(states: FullStateStore, name: RunName) -> bool:
    try:
        return await _read_record(states, name) is not None
    except StorageCorruptError:
        return True


async def _read_record(states: FullStateStore, name: RunName) -> Record | None:
    return _unfinished_record(name, (await _reader(states, name).stored()).values)


async def _read_journal(states: FullStateStore, name: RunName) -> list[bytes]:
    return [payload async for page in _reader(states, name).pages(StoredRun.journal.name) for _, payload in page]


def _reader(states: FullStateStore, name: RunName) -> StateReader:
    return StateReader(ClusterIdentity(name.kind, name.identity), None, states)


def _unfinished_record(name: RunName, values: Mapping[str, bytes]) -> Record | None:
    if not _RUN_VALUES.issubset(values):
        return None
    record = decode_stored(_RECORD, values[StoredRun.record.name], f"the record of run {name.id}")
    return record if record.seed and record.ending is None else None


def _decoded(name: RunName, record: Record, journal: Sequence[bytes]) -> RunCopy:
    if len(journal) < record.entries:
        raise StorageCorruptError(f"the journal of run {name.id} has {len(journal)} of {record.entries} entries")
    return RunCopy(name, record, [decode_entry(journal[number], name.id, number) for number in range(record.entries)])
