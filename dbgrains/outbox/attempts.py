"""Records the start and the end of an attempt in the job's entry, on the member that runs the job.

A queue counts the failures that it receives. It cannot count a *lost* attempt, which ended without an outcome: the
queue may have crashed with the job, and does not know which of its calls had started. So the job's turn sets
`Progress.running` before the method starts. A later turn that finds it still set counts a loss. Jobs that only waited
behind the lost attempt are not counted, and neither is a request that joins the running turn.

This costs two writes, so it is done only for *tracked* attempts: see `rules.is_tracked`. A keyed job from
another grain also records each start, for `rerun`.

Each write here voids the version that the queue has read. So after a success the turn removes the entry itself, and
after a failure the queue reads the entry again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from msgspec.structs import replace

from dbgrains.core.activation.turns.across import is_moving
from dbgrains.core.activation.turns.job_attempt import SUSPENDED, is_suspension
from dbgrains.core.cluster.extensions import core_cluster
from dbgrains.core.cluster.timeline import epoch_of, pinned
from dbgrains.core.grains.method import BytesCall, InvalidValue
from dbgrains.errors import DbgrainsError, GrainError, NonRetryableError, Outcome, RequestError, SerializationError
from dbgrains.jobs.queue.calls import RUN_JOB, CallId, check_still_due, is_acknowledged, job_of, skips_duplicates
from dbgrains.jobs.queue.job_entries import apply_changes, find_job, finish_job, write_progress
from dbgrains.jobs.queue.rules import after_loss
from dbgrains.jobs.queue.stepped_jobs import HAS_STEPS, held
from dbgrains.model.headers import TRACKED_HEADER, UNSURE_HEADER
from dbgrains.model.identity import key_form
from dbgrains.serialization.plain import as_stored
from dbgrains.state.receipts.job_journal import has_stored_steps
from dbgrains.state.session import session_of
lazy from dbgrains.core.activation.turns.turn import Turn
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.jobs.queue.store import ReminderStore
lazy from dbgrains.state.receipts.job_journal import Journal

FINISH_BACKOFFS_S: Final = (0.05, 0.2, 0.5, 1.0)
"""Backoffs while a finished job cannot be removed. They outlast a reconnect. The grain's other calls wait for them."""


async def record_attempt(
    store: ReminderStore, grain: GrainBase, turn: Turn, attempt: Callable[[], Awaitable[object]]
) -> object:
    """Run the `attempt` of the job that has called `turn`."""
    job, session = job_of(turn.headers), session_of(grain)
    assert job is not None
    if job.name == RUN_JOB:  # a run counts its own losses, and its expiry must not need a write to a full database
        return await attempt()
    return await _Recorder(store, job, turn, None if session is None else session.journal).run(attempt)


async def check_reminder(store: ReminderStore, turn: Turn) -> None:
    """Raise before a reminder's method starts, if an earlier turn has cancelled or postponed that reminder."""
    if not _checks_its_entry(turn):
        with _not_counted_as_failure():
            await check_still_due(store, key_form(turn.cell.kind, turn.cell.identity), turn.headers or {})
            turn.cell.check_fence()


def _checks_its_entry(turn: Turn) -> bool:
    """True for a transactional method, which reads the entry of its reminder or job in order to acknowledge it."""
    return skips_duplicates(core_cluster(turn.cell.system), turn.cell.kind, turn.method)


class _Recorder:
    """Records one attempt of a job in the job's stored entry. An attempt sets `running` there before it starts, so
    that the next attempt can detect a crash. `journal` is the grain's own record of the job's commit.
    """

    def __init__(self, store: ReminderStore, job: CallId, turn: Turn, journal: Journal | None) -> None:
        self._store, self._job, self._turn, self._journal = store, job, turn, journal
        self._epoch = epoch_of(store)

    async def run(self, attempt: Callable[[], Awaitable[object]]) -> object:
        """Run the job's method, and record its start and its end where that is worth the writes."""
        headers = self._turn.headers or {}
        is_tracked = TRACKED_HEADER in headers  # the queue wants crashes counted, for example because this is a retry
        may_have_run = UNSURE_HEADER in headers  # the call was resent after an unknown outcome
        cell = self._turn.cell
        may_miss_change = self._job.has_key and self._job.grain != key_form(cell.kind, cell.identity)
        records_start = (is_tracked or may_have_run or may_miss_change) and not _will_be_rejected(self._turn)
        if records_start or (self._journal is not None and self._job in self._journal.with_steps):
            with _not_counted_as_failure():
                await self._record_start()
        elif self._job.has_key and not _checks_its_entry(self._turn):
            with _not_counted_as_failure():
                await self._check_stored()
        try:
            result = await attempt()
        except Exception as error:
            if is_moving(error):
                if records_start:
                    await self._undo_start()
            elif not is_suspension(error):
                with _not_counted_as_failure():
                    await self._remove_if_committed()
            raise
        # The queue normally removes a finished job. It cannot after the write above, which has changed the entry's
        # version. And a job's deduplication key must be free before the grain's next call.
        if records_start or self._job.has_key:
            await self._remove_job()
        return result

    async def _check_stored(self) -> None:
        """While this call has waited, its job may have been cancelled, and stored again for later under its key."""
        if await find_job(self._store, self._job) is None:
            raise GrainError("the job has ended", code=SUSPENDED)
        self._turn.cell.check_fence()

    async def _record_start(self) -> None:
        """Mark the job as running. Its method runs if this returns, and does not run if this raises.

        The code `SUSPENDED` tells the queue to count no failure, and to follow what the job's entry now specifies.
        """
        has_steps = await self._has_steps()
        if not has_steps and self._journal is not None and await self._journal.is_done(self._job):
            return  # an earlier attempt has committed, so the method's transaction skips this duplicate
        store = self._store
        stored = await find_job(store, self._job)
        if stored is None or stored.read()[1].failed:  # cancelled, finished, or failed permanently
            raise GrainError("the job has ended", code=SUSPENDED)
        if has_steps:
            await apply_changes(store, held(stored))
            raise GrainError(HAS_STEPS, code=SUSPENDED)
        plan, progress = stored.read()
        if not plan.method:
            return  # leave the entry unchanged: this member cannot decode it
        self._turn.cell.check_fence()
        if not progress.running:
            await write_progress(store, stored, replace(progress, running=True), store.now_us)
            return
        # The previous attempt set `running` and never had an outcome. Count it as lost, and back off before a rerun.
        retry = after_loss(plan, progress, stored.due_us, store.now_us, self._turn.cell.system.random.random())
        if retry.progress.failed:
            raise NonRetryableError(retry.progress.error)
        await write_progress(store, stored, retry.progress, retry.at_us)
        raise GrainError(retry.progress.error, code=SUSPENDED)

    async def _undo_start(self) -> None:
        """The method has not run here, so the next activation must not count a loss."""
        with suppress(DbgrainsError):
            self._turn.cell.check_fence()
            if (stored := await find_job(self._store, self._job)) is not None and stored.read()[1].running:
                await write_progress(self._store, stored, replace(stored.read()[1], running=False), self._store.now_us)

    async def _has_steps(self) -> bool:
        if self._journal is not None:
            return self._job in self._journal.with_steps
        cell = self._turn.cell  # its class may have declared state only for the steps
        return await has_stored_steps(core_cluster(cell.system), self._job, cell.cluster_identity)

    async def _remove_if_committed(self) -> None:
        """Remove the job of a failed attempt if its transaction was applied, although the reply was lost."""
        if self._journal is not None and await self._journal.is_done(self._job):
            # `pinned` makes the removal fail if the database has failed over since this attempt started. The new
            # primary may lack the commit, so the job must then stay and run again.
            with pinned(self._epoch):
                await finish_job(self._store, self._job)

    async def _remove_job(self) -> None:
        """Remove the job. If that fails, its queue removes it or runs it again."""
        for backoff_s in FINISH_BACKOFFS_S:
            with suppress(DbgrainsError), pinned(self._epoch if is_acknowledged(self._turn) else None):
                self._turn.cell.check_fence()
                await finish_job(self._store, self._job)
                return
            if is_acknowledged(self._turn):
                return  # a duplicate is harmless, and repeats a commit that the database has lost
            await asyncio.sleep(backoff_s)


def _will_be_rejected(turn: Turn) -> bool:
    """True if this member cannot decode the arguments. A newer one then gets the call, and must not count a loss."""
    message = turn.cell.message if turn.message is None else turn.message
    if isinstance(message, BytesCall):
        try:
            as_stored(message.method.arguments.check, message.payload)
        except SerializationError:
            return True
    return False


@contextmanager
def _not_counted_as_failure() -> Iterator[None]:
    """Report an error of the database or the lease so that the queue backs off, but counts no failed attempt."""
    try:
        yield
    except GrainError:
        raise
    except DbgrainsError as error:
        raise InvalidValue(RequestError(str(error), outcome=Outcome.MAY_HAVE_RUN)) from error
