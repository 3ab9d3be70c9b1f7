"""Journal: what a grain records, with its state, about the jobs that it runs.

A job is delivered at least once. So its transaction also stores the value `@call <grain> <number>`, and a duplicate
that finds this record is skipped. `grain` is the one with which the job is stored. A job can have more records, named
`@call <grain> <number> <key>`. Those are the steps of 0.10.0 or earlier: see `Journal.has_steps`.

Records are fenced writes of the activation. They are pruned some time after their job has left the outbox. A duplicate
that arrives even later finds no stored job, and so commits nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from dbgrains.actor.cells.urgent import run_later
from dbgrains.errors import DbgrainsError
from dbgrains.reminders.calls import CallId
from dbgrains.reminders.job_entries import ended_jobs
from dbgrains.reminders.slot import REMINDERS
from dbgrains.state.commit.changes import Changes
from dbgrains.util.backoff import backoff_s

if TYPE_CHECKING:
    from dbgrains.reminders.store import ReminderStore
    from dbgrains.state.session import StateSession

PREFIX: Final = "@call "
"""Starts the name of each record. No state has a name with a space."""

DONE: Final = " "
"""The key of the record that a job has committed. No step has this key, not even one with an empty name."""

PRUNE_S: Final = 10.0
"""Delay before pruning. A database that has just lost its last writes may have a deleted job again."""

PRUNE_MAX_S: Final = 600.0

NEXT_PAGE_S: Final = 0.01
"""Delay before the next page is pruned. A busy grain would otherwise gather records without limit."""

PAGE_MAX: Final = 256
"""Jobs that are checked together."""

BACKLOG_MAX: Final = 16
BACKLOG_BYTES_MAX: Final = 64_000
"""A grain that loads the records of more jobs, or more bytes, prunes them before it starts."""


class JobRecords(msgspec.Struct):
    """The records of one activation. Its session has this object from the first record until the last is pruned."""

    by_job: dict[CallId, dict[str, bytes]] = {}
    has_prune_timer: bool = False


class Journal:
    """Reads and writes the records of one activation, by job and key. The records are in `session.job_records`."""

    __slots__ = ("session",)

    def __init__(self, session: StateSession) -> None:
        self.session = session

    def load(self, stored: Mapping[str, bytes]) -> None:
        """Pick the records out of `stored`, the values that the grain has loaded."""
        if values := {name: value for name, value in stored.items() if name.startswith(PREFIX)}:
            self._apply(values)

    @property
    def records(self) -> Mapping[CallId, Mapping[str, bytes]]:
        """All records, as of the last write whose outcome is known."""
        held = self.session.job_records
        return {} if held is None else held.by_job

    async def read(self, job: CallId, key: str) -> bytes | None:
        """Return a record. A write to it with an unknown outcome is settled first."""
        await self.session.settle_value(record_name(job, key))
        return self.get(job, key)

    def get(self, job: CallId, key: str) -> bytes | None:
        """Return a record as of the last write whose outcome is known."""
        return self.records.get(job, {}).get(key)

    def changes(self, job: CallId, records: Mapping[str, bytes | None]) -> Changes:
        """The changes that write these records. None deletes one."""
        return self._changes({record_name(job, key): value for key, value in records.items()})

    def has_steps(self, job: CallId) -> bool:
        """True if the job is half-way through the former `outbox.step`. Running it would repeat finished steps."""
        return bool(self.records.get(job, {}).keys() - {DONE})

    async def has_unfinished_steps(self) -> bool:
        jobs = list(filter(self.has_steps, self.records))
        return bool(jobs) and len(await ended_jobs(self._store, jobs)) < len(jobs)

    async def is_done(self, job: tuple[str, str]) -> bool:
        """True if the job has committed. StateConflictError if the database has lost that commit."""
        job = CallId(*job)
        if await self.read(job, DONE) is None:
            return False
        await self.session.check_stored(record_name(job, DONE))
        return True

    async def has_committed(self, job: CallId) -> bool:
        """Like `is_done`, after settling every write of the job's records whose outcome is unknown."""
        session, prefix = self.session, record_name(job, DONE)
        for name in [name for name in session.values_in_doubt if name.startswith(prefix)]:
            await session.settle_value(name)
        return await self.is_done(job)

    async def record_done(self, job: tuple[str, str]) -> None:
        """Record, in the block that the running code is in, that the job is done."""
        await self.session.save(self.changes(CallId(*job), {DONE: b""}))

    async def done_jobs(self) -> list[CallId]:
        """The jobs that are recorded as done. Some may still be stored."""
        for name in [name for name in self.session.values_in_doubt if name.startswith(PREFIX)]:
            await self.session.settle_value(name, may_have_read=True)
        return [job for job, records in self.records.items() if DONE in records]

    def _changes(self, values: Mapping[str, bytes | None]) -> Changes:
        return Changes(values=values, saved=partial(self._apply, values))

    def _apply(self, values: Mapping[str, bytes | None]) -> None:
        session = self.session
        held = session.job_records = session.job_records or JobRecords()
        for name, value in values.items():
            job, key = parse_name(name)
            records = held.by_job.setdefault(job, {})
            if value is None:
                records.pop(key, None)
            else:
                records[key] = value
            if not records:
                del held.by_job[job]
        if held.by_job and not held.has_prune_timer:
            self._prune_later(held, PRUNE_S, attempt=1)

    # --- pruning ------------------------------------------------------------------------------------------

    async def _delete(self, *jobs: CallId) -> None:
        """Delete the records of jobs that are no longer stored."""
        if names := [record_name(job, key) for job in jobs for key in self.records.get(job, ())]:
            await self.session.save(self._changes(dict.fromkeys(names)))

    async def prune_backlog(self) -> None:
        """Prune now if much was loaded: the timer never fires in activations shorter than `PRUNE_S`."""
        while len(self.records) > BACKLOG_MAX or self._size() > BACKLOG_BYTES_MAX:
            if await self._prune() < PAGE_MAX // 2:
                return

    def _size(self) -> int:
        return sum(len(key) + len(value) for records in self.records.values() for key, value in records.items())

    def _prune_later(self, held: JobRecords, delay_s: float, *, attempt: int) -> None:
        run_later(self.session.context, delay_s, partial(self._prune_periodically, held, attempt))
        held.has_prune_timer = True

    async def _prune_periodically(self, held: JobRecords, attempt: int) -> None:
        """Prune one page. If nothing can be deleted, back off by `attempt`, from `PRUNE_S` up to `PRUNE_MAX_S`."""
        if held is not self.session.job_records:  # the state was reloaded, which has started another timer
            return
        has_more = len(held.by_job) >= PAGE_MAX
        try:
            pruned_count = await self._prune()
        finally:
            held.has_prune_timer = False
        if not held.by_job:
            if held is self.session.job_records:
                self.session.job_records = None
        elif not pruned_count:
            delay_s = backoff_s(attempt, first_s=PRUNE_S, max_s=PRUNE_MAX_S, jitter=0.0, random=0.0)
            self._prune_later(held, delay_s, attempt=attempt + 1)
        elif has_more:
            self._prune_later(held, NEXT_PAGE_S, attempt=0)
        else:
            self._prune_later(held, PRUNE_S, attempt=1)

    async def _prune(self) -> int:
        """Check one page of jobs, and delete the records of those that are no longer stored. Returns their count."""
        jobs = list(islice(self.records, PAGE_MAX))
        with suppress(DbgrainsError):  # the timer retries
            gone = await ended_jobs(self._store, jobs)
            await self._delete(*gone)
            if (held := self.session.job_records) is not None:
                for job in jobs:
                    if job in held.by_job:
                        held.by_job[job] = held.by_job.pop(job)  # the next page starts with the unchecked jobs
            return len(gone)
        return 0

    @property
    def _store(self) -> ReminderStore:
        return REMINDERS.for_system(self.session.context.system).store

    def __repr__(self) -> str:
        return f"Journal({len(self.records)} jobs)"


def record_name(job: CallId, key: str) -> str:
    name = f"{PREFIX}{job.grain} {job.number}"
    return name if key == DONE else f"{name} {key}"


def parse_name(name: str) -> tuple[CallId, str]:
    """The job and the key in a `record_name`."""
    _, grain, number, *key = name.split(" ", 3)
    return CallId(grain, number), key[0] if key else DONE
