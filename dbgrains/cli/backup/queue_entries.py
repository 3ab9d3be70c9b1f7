"""Reads the stored reminders and jobs from a database or an export, without a member."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection
from itertools import chain
from pathlib import Path

from dbgrains.cli.backup.databases import ExportBackend
from dbgrains.cli.backup.export import BATCH_SIZE
from dbgrains.cli.backup.file_format import read_export
from dbgrains.cli.backup.throttle import throttled
from dbgrains.model.identity import ClusterIdentity, from_key_form, key_form
from dbgrains.reminders.calls import CallId
from dbgrains.reminders.store import StoredReminder
from dbgrains.state.reader import StateReader
from dbgrains.state.receipts.job_journal import DONE, PREFIX, parse_name


class EntriesInDatabase:
    def __init__(self, backend: ExportBackend, skipped_kinds: Collection[str]) -> None:
        self._backend, self._skipped_kinds = backend, skipped_kinds

    async def __aiter__(self) -> AsyncIterator[StoredReminder]:
        """Entries are read by grain, because the pages of a queue shift while members work on it."""
        store, seen = self._backend.reminders, set[str]()
        async for grains in store.grains(""):
            new = sorted(one for one in set(grains) - seen if from_key_form(one).kind not in self._skipped_kinds)
            seen.update(new)
            for first in range(0, len(new), BATCH_SIZE):
                found = await throttled(asyncio.gather(*map(store.of_grain, new[first : first + BATCH_SIZE])))
                for entry in chain(*found):
                    yield entry

    async def has_records(self, job: CallId, receiver: ClusterIdentity, *, of_steps: bool = False) -> bool:
        stored = await StateReader(receiver, None, self._backend.states).stored()
        return _has_records(_records_in(stored.values), job, of_steps=of_steps)


class EntriesInExport:
    """The file must have passed `check_export`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._records: set[tuple[CallId, bool]] | None = None

    async def __aiter__(self) -> AsyncIterator[StoredReminder]:
        for grain in read_export(self._path):
            for one in grain.reminders:
                yield StoredReminder(
                    key_form(grain.kind, grain.identity), one.name, 0, one.due_us, one.plan, one.progress
                )

    async def has_records(self, job: CallId, receiver: ClusterIdentity, *, of_steps: bool = False) -> bool:
        if self._records is None:
            self._records = {record for grain in read_export(self._path) for record in _records_in(grain.values)}
        return _has_records(self._records, job, of_steps=of_steps)


def _records_in(value_names: Collection[str]) -> set[tuple[CallId, bool]]:
    """Each job, and whether its record is that of a step."""
    return {(job, key != DONE) for job, key in (parse_name(name) for name in value_names if name.startswith(PREFIX))}


def _has_records(records: Collection[tuple[CallId, bool]], job: CallId, *, of_steps: bool) -> bool:
    return (job, True) in records or (not of_steps and (job, False) in records)
