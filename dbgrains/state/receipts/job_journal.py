"""Journal: the jobs that have committed on a grain, which it records with its state.

A job is delivered at least once. So its transaction also stores the value `@call <grain> <number>`, and a duplicate
that finds this record is skipped. `grain` is the one with which the job is stored.

Records are fenced writes of the activation. They are pruned some time after their job has left the outbox. A duplicate
that arrives even later finds no stored job, and so commits nothing.

A transaction that deletes the grain can store no value. Its record is an idempotency key with the same name instead.

A record whose name has further words belongs to a job with steps, an older format: see `jobs/queue/stepped_jobs`. So do
the stored signals.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from dbgrains.errors import ConfigError, DbgrainsError
from dbgrains.jobs.queue.calls import CallId
from dbgrains.jobs.queue.job_entries import ended_jobs
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.model.identity import key_form
from dbgrains.serialization.stored import decode_stored
from dbgrains.state.commit.changes import Changes
from dbgrains.state.reader import StateReader
from dbgrains.state.receipts.key_entries import ERASED
from dbgrains.state.store_selection import declared_state_store
from dbgrains.util.backoff import backoff_s
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.store import FullReminderStore
lazy from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.state.session import StateSession

PREFIX: Final = "@call "
"""Starts the name of each record. No state has a name with a space."""

SIGNAL_PREFIX: Final = "@signal "

SIGNAL_RETENTION_US: Final = 7 * 86_400 * SECOND_US
"""The retention of a signal for jobs with steps, which a job that has not started yet may still consume."""

_SIGNAL_DECODER: Final = msgspec.msgpack.Decoder(tuple[int, bytes])
"""The time at which a signal was sent, and its value."""

DELETING_JOB_KEEP_S: Final = 7 * 86_400.0
"""Retention of the key of a job that has deleted its grain. A duplicate may wait for a stopped cluster to restart."""

PRUNE_S: Final = 10.0
"""Delay before pruning. A database that has just lost its last writes may have a deleted job again."""

PRUNE_MAX_S: Final = 600.0

NEXT_PAGE_S: Final = 0.01
"""Delay before the next page is pruned. A busy grain would otherwise gather records without limit."""

PAGE_MAX: Final = 256
"""Jobs that are checked together."""

BACKLOG_MAX: Final = 16
"""A grain that loads the records of more jobs prunes them before it starts."""


class JobRecords(msgspec.Struct):
    """The records of one grain. Its session has this object from the first record until the last is pruned."""

    committed: dict[CallId, None] = {}
    """An ordered set, which starts with the jobs that pruning checks next."""
    steps: dict[CallId, list[str]] = {}
    """For each job that has recorded steps, the names of those records."""
    signals: dict[str, bytes] = {}
    """The records of unconsumed signals, by name."""
    has_prune_timer: bool = False


def job_records_among(value_names: Iterable[str]) -> JobRecords:
    records = JobRecords()
    for name in value_names:
        if name.startswith(PREFIX):
            _, grain, number, *step = name.split(" ", 3)
            if step:
                records.steps.setdefault(CallId(grain, number), []).append(name)
            else:
                records.committed[CallId(grain, number)] = None
    return records


async def read_job_records(cluster: CoreCluster, receiver: ClusterIdentity) -> JobRecords:
    """Read a grain's records without activating it. Its class may no longer declare any state."""
    stored = await StateReader(receiver, cluster.system, declared_state_store(cluster)).stored()
    return job_records_among(stored.values)


async def has_stored_steps(cluster: CoreCluster, job: tuple[str, str], receiver: ClusterIdentity) -> bool:
    try:
        return job in (await read_job_records(cluster, receiver)).steps
    except ConfigError:  # the cluster has no state store, or one that only activations can read
        return False


class Journal:
    """Reads and writes `session.job_records`, which has the records as of the last write whose outcome is known."""

    __slots__ = ("session",)

    def __init__(self, session: StateSession) -> None:
        self.session = session

    def load(self, values: Mapping[str, bytes]) -> None:
        """Pick the records out of the values that the grain has loaded."""
        records = job_records_among(values)
        records.signals = {name: value for name, value in values.items() if name.startswith(SIGNAL_PREFIX)}
        if records.committed or records.steps or records.signals:
            self.session.job_records = records
            self._start_pruning(records)

    @property
    def committed(self) -> Collection[CallId]:
        records = self.session.job_records
        return () if records is None else records.committed

    @property
    def with_steps(self) -> Collection[CallId]:
        """The jobs that have recorded steps here. Some may have been removed since."""
        records = self.session.job_records
        return () if records is None else records.steps

    async def has_unfinished_steps(self) -> bool:
        jobs = list(self.with_steps)
        return bool(jobs) and len(await ended_jobs(self._store, jobs)) < len(jobs)

    async def is_done(self, job: tuple[str, str]) -> bool:
        """True if the job has committed. StateConflictError if the database has lost that commit."""
        session, name = self.session, _record_name(job)
        await session.settle_value(name)
        if job in self.committed:
            await session.check_stored(name)
            return True
        if not session.has_keys or (key := self.key_of(job)) is None:
            return False
        is_new = (block := session.transaction) is not None and key in block._new_keys
        return not is_new and await session.find_key(key, 0.0) is not None

    def key_of(self, job: tuple[str, str]) -> str | None:
        """The key that records `job` if it deletes the grain. None if that write also removes it from its outbox."""
        context = self.session.context
        is_removed = job[0] == key_form(context.kind, context.identity) and self.session.keeps(self._store)
        return None if is_removed else _record_name(job)

    def keep_record(self, job: CallId, deletion: Changes) -> None:
        """Make `deletion` record that `job` is done."""
        if (key := self.key_of(job)) is not None:
            deletion.add(self.session.keys.adding(key, ERASED, DELETING_JOB_KEEP_S, 0.0))

    async def record_done(self, job: tuple[str, str]) -> None:
        """Record, in the transaction that the running code is in, that the job is done."""
        await self.session.save(Changes(values={_record_name(job): b""}, saved=partial(self._add, CallId(*job))))

    async def done_jobs(self) -> list[CallId]:
        """The jobs that are recorded as done. Some may still be stored."""
        for name in [name for name in self.session.values_in_doubt if name.startswith(PREFIX)]:
            await self.session.settle_value(name, may_have_read=True)
        return list(self.committed)

    def _add(self, job: CallId) -> None:
        records = self.session.job_records = self.session.job_records or JobRecords()
        records.committed[job] = None
        self._start_pruning(records)

    # --- pruning ------------------------------------------------------------------------------------------

    async def prune_loaded(self, records: JobRecords) -> None:
        """Prune steps, signals and a backlog at the start: no timer fires in activations shorter than `PRUNE_S`."""
        with suppress(DbgrainsError):  # the next activation retries
            if records.steps and (ended := await ended_jobs(self._store, list(records.steps))):
                names = [name for job in ended for name in records.steps.pop(job)]
                await self.session.save(Changes(values=dict.fromkeys(names)))
            signals, records.signals = records.signals, {}
            if not records.steps and (expired := [name for name in signals if self._has_expired(name, signals[name])]):
                await self.session.save(Changes(values=dict.fromkeys(expired)))
        while len(records.committed) > BACKLOG_MAX:
            if await self._prune(records) < PAGE_MAX // 2:
                return

    def _has_expired(self, name: str, signal: bytes) -> bool:
        sent_us, _ = decode_stored(_SIGNAL_DECODER, signal, f"the record {name!r}")
        return sent_us < self._store.now_us - SIGNAL_RETENTION_US

    def _start_pruning(self, records: JobRecords) -> None:
        if records.committed and not records.has_prune_timer:
            self._prune_later(records, PRUNE_S, attempt=1)

    def _prune_later(self, records: JobRecords, delay_s: float, *, attempt: int) -> None:
        self.session.context.run_later(delay_s, partial(self._prune_periodically, records, attempt))
        records.has_prune_timer = True

    async def _prune_periodically(self, records: JobRecords, attempt: int) -> None:
        """Prune one page. If nothing can be deleted, back off by `attempt`, from `PRUNE_S` up to `PRUNE_MAX_S`."""
        if records is not self.session.job_records:  # the session has ended
            return
        has_more = len(records.committed) >= PAGE_MAX
        try:
            pruned_count = await self._prune(records)
        finally:
            records.has_prune_timer = False
        if not records.committed:
            if not records.steps:
                self.session.job_records = None
        elif not pruned_count:
            delay_s = backoff_s(attempt, first_s=PRUNE_S, max_s=PRUNE_MAX_S, jitter=0.0, random=0.0)
            self._prune_later(records, delay_s, attempt=attempt + 1)
        elif has_more:
            self._prune_later(records, NEXT_PAGE_S, attempt=0)
        else:
            self._prune_later(records, PRUNE_S, attempt=1)

    async def _prune(self, records: JobRecords) -> int:
        """Check one page of jobs, and delete the records of those that are no longer stored. Returns their count."""
        committed = records.committed
        jobs = list(islice(committed, PAGE_MAX))
        with suppress(DbgrainsError):  # the timer retries
            if ended := await ended_jobs(self._store, jobs):
                deletions = dict.fromkeys(map(_record_name, ended))
                await self.session.save(Changes(values=deletions, saved=partial(_discard, committed, ended)))
            for job in jobs:
                if job in committed:
                    committed[job] = committed.pop(job)  # the next page starts with the unchecked jobs
            return len(ended)
        return 0

    @property
    def _store(self) -> FullReminderStore:
        return REMINDERS.for_system(self.session.context.system).store


def _discard(committed: dict[CallId, None], jobs: Iterable[CallId]) -> None:
    for job in jobs:
        committed.pop(job, None)


def _record_name(job: tuple[str, str]) -> str:
    grain, number = job
    return f"{PREFIX}{grain} {number}"
