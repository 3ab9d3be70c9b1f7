"""StepState: the running steps, open waits and unconsumed signals of one activation."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from dbgrains.reminders.calls import CallId
from dbgrains.reminders.job_entries import find_job
from dbgrains.reminders.slot import REMINDERS
from dbgrains.state.job_steps import signal_inbox
from dbgrains.state.job_steps.records import OpenWait, StepKey, is_open_wait, waits_of
from dbgrains.state.receipts.job_journal import DONE, Journal, record_name


class StepState:
    """The steps, waits and signals that all jobs and attempts of one activation share."""

    __slots__ = ("_journal", "open_waits", "running", "signals")

    def __init__(self, journal: Journal, stored: Mapping[str, bytes]) -> None:
        """`stored` has all values that were loaded."""
        self._journal = journal
        self.running: dict[tuple[CallId, StepKey], asyncio.Event] = {}
        """Each event is set when its step ends. A step can outlive the attempt that started it."""
        self.open_waits: dict[tuple[CallId, str], OpenWait] = {}
        """An index of the journal by job and key, so that a signal finds its waits without decoding each record."""
        for job, records in journal.records.items():
            for key, record in records.items():
                self.index(job, key, record)
        self.signals = signal_inbox.SignalInbox(journal.session, stored)

    @classmethod
    def load(cls, journal: Journal, stored: Mapping[str, bytes]) -> StepState | None:
        """The state in a grain's loaded values. None if they have no step, wait or signal."""
        has_signals = any(name.startswith(signal_inbox.PREFIX) for name in stored)
        return cls(journal, stored) if has_signals or _jobs_with_records(journal) else None

    @property
    def has_waits(self) -> bool:
        """True from a job's first wait or sleep until its records are pruned."""
        return any(waits_of(self._journal, job) for job in self._journal.records)

    def started_jobs(self) -> set[CallId]:
        """The jobs that have a running or recorded step or wait. Some may have finished."""
        return _jobs_with_records(self._journal) | {job for job, _ in self.running}

    async def waiting_jobs(self) -> set[CallId]:
        """The stored jobs that have an open wait or sleep."""
        system = self._journal.session.context.system
        jobs = {job for job, _ in self.open_waits}
        return {job for job in jobs if await find_job(REMINDERS.for_system(system).store, job) is not None}

    def index(self, job: CallId, key: str, record: bytes | None) -> None:
        """Update `open_waits` for a record of the journal that was written, or deleted if it is None."""
        self.open_waits.pop((job, key), None)
        if record is not None and is_open_wait(key, record):
            self.open_waits[job, key] = OpenWait.from_record(record, record_name(job, key))


def _jobs_with_records(journal: Journal) -> set[CallId]:
    """The jobs that have recorded a step or wait."""
    return {job for job, records in journal.records.items() if records.keys() - {DONE}}
