"""Journal: what a grain records, with its state, about the jobs that it runs.

    @call <grain> <number>                      the job has committed its changes, and must not run again
    @call <grain> <number> <step>               the result of a step, or the reason why it has none
    @call <grain> <number> <step> function      the name of the function that returned this result
    @call <grain> <number> <step> error         a failure of the step that the job caught
    @call <grain> <number> <step> cancelled     the job cancelled the step after so many seconds, and continued
    @call <grain> <number> <step> type          the type of a result whose function has no annotation
    @call <grain> <number> <step> nested        the step ran inside another one, so a replay may skip it
    @call <grain> <number> @wait <signal> <n>   the job's nth wait for a signal: open, or its outcome
    @call <grain> <number> @sleep <n>           its nth sleep

`grain` is the one with which the job is stored. `step` is a name, followed by a number from its second use on.
0.2.0 reads only the first two forms, and prunes all of them.

Records are fenced writes of the activation. They are pruned some time after their job has left the outbox. A duplicate
that arrives even later finds no stored job, and so commits nothing. `replay` has the steps and waits that use them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from dbgrains.errors import DbgrainsError
from dbgrains.jobs.entries import ended_jobs, find_job
from dbgrains.model.identity import encoded
from dbgrains.reminders.calls import CallId, job_of
from dbgrains.reminders.slot import REMINDERS
from dbgrains.serialization.stored import decode_stored
from dbgrains.state.changes import Changes

if TYPE_CHECKING:
    from dbgrains.activation.turn import Turn
    from dbgrains.reminders.store import ReminderStore
    from dbgrains.state.session import StateSession

PREFIX: Final = "@call "
"""Starts the name of each record. No state has a name with a space."""

DONE: Final = " "
"""The key of the record that a job has committed. No step has this key, not even one with an empty name."""

WAIT_MARK: Final = "@"
"""Starts the keys of waits and sleeps. Step names are percent-encoded, so they cannot start with it."""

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

# The first byte of the record of a step or wait.
RESULT: Final = b"="
NO_RESULT: Final = b"!"
TIMED_OUT: Final = b"-"
_OPEN: Final = b"?"


class StepKey(NamedTuple):
    """Identifies a step in its job. The properties are the keys of its records."""

    name: str
    repetition: int

    @property
    def result(self) -> str:
        return f"{encoded(self.name)} {self.repetition}" if self.repetition else encoded(self.name)

    @property
    def function(self) -> str:
        return f"{self.result} function"

    @property
    def error(self) -> str:
        return f"{self.result} error"

    @property
    def cancelled(self) -> str:
        return f"{self.result} cancelled"

    @property
    def type(self) -> str:
        return f"{self.result} type"

    @property
    def nested(self) -> str:
        return f"{self.result} nested"

    def __str__(self) -> str:
        return repr(self.name[:40]) + (f" #{self.repetition + 1}" if self.repetition else "")


class OpenWait(msgspec.Struct, frozen=True):
    """A wait or sleep that has no outcome yet."""

    signal: str
    """Empty for a sleep."""
    since_us: int
    until_us: int
    job_version: int
    """The version of the job's entry that the last suspension replaces: see `jobs.entries`."""

    def as_record(self) -> bytes:
        return _OPEN + msgspec.json.encode(self)

    @classmethod
    def from_record(cls, record: bytes, name: str) -> OpenWait:
        return decode_stored(msgspec.json.Decoder(cls), record[1:], f"the journal record {name!r}")


class Journal:
    """The records of one activation, by job and key."""

    def __init__(self, session: StateSession, stored: Mapping[str, bytes]) -> None:
        """`stored` has all values that were loaded."""
        self.session = session
        self.open_waits: dict[tuple[CallId, str], OpenWait] = {}
        self.running_steps: dict[tuple[CallId, StepKey], asyncio.Event] = {}
        """Each event is set when its step ends. A step can outlive the attempt that started it."""
        self._records: dict[CallId, dict[str, bytes]] = {}
        self._prunes_in_s = 0.0
        """The delay of the pruning timer; 0 if it is not set."""
        self._apply({name: value for name, value in stored.items() if name.startswith(PREFIX)})

    async def read(self, job: CallId, key: str) -> bytes | None:
        """Return a record. A write to it with an unknown outcome is settled first."""
        await self.session.writer.settle_value(_name_of(job, key))
        return self.get(job, key)

    def get(self, job: CallId, key: str) -> bytes | None:
        """Return a record as of the last write whose outcome is known."""
        return self._records.get(job, {}).get(key)

    def changes(self, job: CallId, records: Mapping[str, bytes | None]) -> Changes:
        """The changes that write these records. None deletes one."""
        return self._changes({_name_of(job, key): value for key, value in records.items()})

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Hold the grain's write lock, with every earlier write settled. Write with `is_locked=True` inside."""
        await self.session.begin_transaction()
        try:
            yield
        finally:
            self.session.end_transaction()

    async def is_done(self, job: tuple[str, str]) -> bool:
        """True if the job has committed. StateConflictError if the database has lost that commit."""
        job = CallId(*job)
        if await self.read(job, DONE) is None:
            return False
        await self.session.writer.check_stored(_name_of(job, DONE))
        return True

    async def has_committed(self, job: CallId) -> bool:
        """Like `is_done`, after settling every write of the job's records whose outcome is unknown."""
        writer, prefix = self.session.writer, _name_of(job, DONE)
        for name in [name for name in writer.values_in_doubt if name.startswith(prefix)]:
            await writer.settle_value(name)
        return await self.is_done(job)

    def count_results(self, job: CallId) -> int:
        """The number of the job's steps that have finished."""
        return sum(key.endswith(" function") for key in self._records.get(job, ()))

    async def record_done(self, job: tuple[str, str]) -> None:
        """Record, in the block that the running code is in, that the job is done."""
        await self.session.save(self.changes(CallId(*job), {DONE: b""}))

    def steps_of(self, job: CallId) -> list[str]:
        """The keys of a job's finished steps, except the nested ones, which a replay may skip."""
        records = self._records.get(job, {})
        return [key for key in records if f"{key} function" in records and f"{key} nested" not in records]

    def waits_of(self, job: CallId) -> list[str]:
        """The keys of a job's waits and sleeps, open or ended."""
        return [key for key in self._records.get(job, ()) if key.startswith(WAIT_MARK)]

    @property
    def has_waits(self) -> bool:
        """True from a job's first wait or sleep until its records are pruned."""
        return any(map(self.waits_of, self._records))

    def warn_of_skipped_records(self, turn: Turn) -> None:
        """Warn if the job of `turn` has returned without reaching a wait or step that an earlier attempt reached."""
        job = job_of(turn.headers) if self._records else None
        if job is None or turn.job is None or self._records.get(job, {}).keys() <= {DONE}:
            return
        reached = () if turn.job.replay is None else turn.job.replay.reached
        if skipped := [key for key in (*self.waits_of(job), *self.steps_of(job)) if key not in reached]:
            self.warn(
                turn,
                "replayed job returned before a recorded wait or step, and is now finished",
                {"skipped": skipped[0].removeprefix(WAIT_MARK)},
                help="a resumed job runs from the top: read state that may change in a step, and do not rename steps",
            )

    def warn(self, turn: Turn, event: str, details: Mapping[str, str], *, help: str) -> None:
        """Log a mistake in the method that `turn` runs, once."""
        context = self.session.context
        about = {"identity": context.identity, **details}
        context.system.summary.warning_once(event, about, kind=context.kind, method=turn.method, help=help)

    def _changes(self, values: Mapping[str, bytes | None]) -> Changes:
        return Changes(values=values, saved=partial(self._apply, values))

    def _apply(self, values: Mapping[str, bytes | None]) -> None:
        for name, value in values.items():
            job, key = _parse(name)
            records = self._records.setdefault(job, {})
            self.open_waits.pop((job, key), None)
            if value is None:
                records.pop(key, None)
                if not records:
                    del self._records[job]
                continue
            records[key] = value
            if _is_open_wait(key, value):
                self.open_waits[job, key] = OpenWait.from_record(value, name)
        if self._records and not self._prunes_in_s:
            self._prune_later(PRUNE_S)

    # --- for `forget` -------------------------------------------------------------------------------------

    async def done_jobs(self) -> list[CallId]:
        """The jobs that are recorded as done. Some may still be stored."""
        for name in [name for name in self.session.writer.values_in_doubt if name.startswith(PREFIX)]:
            await self.session.writer.settle_value(name, may_have_read=True)
        return [job for job, records in self._records.items() if DONE in records]

    def started_jobs(self) -> set[CallId]:
        """The jobs that have a running or recorded step or wait. Some may have finished."""
        recorded = {job for job, records in self._records.items() if records.keys() - {DONE}}
        return recorded | {job for job, _ in self.running_steps}

    async def waiting_jobs(self) -> set[CallId]:
        """The stored jobs that have an open wait or sleep."""
        jobs = {job for job, _ in self.open_waits}
        return {job for job in jobs if await find_job(self._store, job) is not None}

    # --- pruning ------------------------------------------------------------------------------------------

    async def clean_up(self, job: CallId) -> None:
        """Delete the records of a job, unless it is still stored. A queue of 0.3.0 requests this without checking."""
        if await find_job(self._store, job) is None:
            await self._delete(job)

    async def _delete(self, *jobs: CallId) -> None:
        """Delete the records of jobs that are no longer stored."""
        if names := [_name_of(job, key) for job in jobs for key in self._records.get(job, ())]:
            await self.session.save(self._changes(dict.fromkeys(names)))

    async def prune_backlog(self) -> None:
        """Prune now if much was loaded: the timer never fires in activations shorter than `PRUNE_S`."""
        while len(self._records) > BACKLOG_MAX or self._size() > BACKLOG_BYTES_MAX:
            if await self._prune() < PAGE_MAX // 2:
                return

    def _size(self) -> int:
        return sum(len(key) + len(value) for records in self._records.values() for key, value in records.items())

    def _prune_later(self, seconds: float) -> None:
        self.session.context.run_later(seconds, self._prune_periodically)
        self._prunes_in_s = seconds

    async def _prune_periodically(self) -> None:
        """Prune one page. While nothing can be deleted, the interval doubles from `PRUNE_S` up to `PRUNE_MAX_S`."""
        next_s = min(max(2 * self._prunes_in_s, PRUNE_S), PRUNE_MAX_S)
        has_more = len(self._records) >= PAGE_MAX
        try:
            if await self._prune():
                next_s = NEXT_PAGE_S if has_more else PRUNE_S
        finally:
            self._prunes_in_s = 0.0
        if self._records:
            self._prune_later(next_s)

    async def _prune(self) -> int:
        """Check one page of jobs, and delete the records of those that are no longer stored. Returns their count."""
        jobs = list(islice(self._records, PAGE_MAX))
        with suppress(DbgrainsError):  # the timer retries
            gone = await ended_jobs(self._store, jobs)
            await self._delete(*gone)
            for job in jobs:
                if job in self._records:
                    self._records[job] = self._records.pop(job)  # the next page starts with the unchecked jobs
            return len(gone)
        return 0

    @property
    def _store(self) -> ReminderStore:
        return REMINDERS.for_system(self.session.context.system).store

    def __repr__(self) -> str:
        return f"Journal({len(self._records)} jobs)"


def jobs_with_steps(stored: Mapping[str, bytes]) -> list[CallId]:
    """The jobs that have a step, wait or sleep in these values of a grain. Some may have ended."""
    records = (_parse(name) for name in stored if name.startswith(PREFIX))
    return sorted({job for job, key in records if key != DONE})


def _is_open_wait(key: str, value: bytes) -> bool:
    return key.startswith(WAIT_MARK) and value.startswith(_OPEN)


def _name_of(job: CallId, key: str) -> str:
    name = f"{PREFIX}{job.grain} {job.number}"
    return name if key == DONE else f"{name} {key}"


def _parse(name: str) -> tuple[CallId, str]:
    _, grain, number, *key = name.split(" ", 3)
    return CallId(grain, number), key[0] if key else DONE
