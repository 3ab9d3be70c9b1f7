"""Reads the stored reminders and jobs from a database or an export, without a member."""

import asyncio
from collections.abc import AsyncIterator, Collection
from itertools import batched, chain
from pathlib import Path

from dbgrains.backup.databases import ExportBackend
from dbgrains.backup.export import BATCH_SIZE
from dbgrains.backup.file_format import read_export
from dbgrains.backup.throttle import throttled
from dbgrains.jobs.queue.store import StoredReminder
from dbgrains.model.identity import ClusterIdentity, from_key_form, key_form
from dbgrains.state.reader import StateReader
from dbgrains.state.receipts.job_journal import PREFIX, JobRecords, job_records_among


class EntriesInDatabase:
    def __init__(self, backend: ExportBackend, skipped_kinds: Collection[str]) -> None:
        self._backend, self._skipped_kinds = backend, skipped_kinds

    async def __aiter__(self) -> AsyncIterator[StoredReminder]:
        """Entries are read by grain, because the pages of a queue shift while members work on it."""
        store, seen = self._backend.reminders, set[str]()
        async for grains in store.grains(""):
            new = sorted(grain for grain in set(grains) - seen if from_key_form(grain).kind not in self._skipped_kinds)
            seen.update(new)
            for grains in batched(new, BATCH_SIZE):
                found = await throttled(asyncio.gather(*map(store.of_grain, grains)))
                for entry in chain(*found):
                    yield entry

    async def records_of(self, receiver: ClusterIdentity) -> JobRecords:
        stored = await StateReader(receiver, None, self._backend.states).stored()
        return job_records_among(stored.values)


class EntriesInExport:
    """The file must have passed `check_export`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._record_names: dict[ClusterIdentity, list[str]] | None = None

    async def __aiter__(self) -> AsyncIterator[StoredReminder]:
        for grain in read_export(self._path):
            for reminder in grain.reminders:
                yield StoredReminder(
                    key_form(grain.kind, grain.identity),
                    reminder.name,
                    0,
                    reminder.due_us,
                    reminder.plan,
                    reminder.progress,
                )

    async def records_of(self, receiver: ClusterIdentity) -> JobRecords:
        if self._record_names is None:  # one pass for all receivers, because the file has no index
            self._record_names = {}
            for part in read_export(self._path):
                if names := [name for name in part.values if name.startswith(PREFIX)]:
                    self._record_names.setdefault(ClusterIdentity(part.kind, part.identity), []).extend(names)
        return job_records_among(self._record_names.get(receiver, ()))
