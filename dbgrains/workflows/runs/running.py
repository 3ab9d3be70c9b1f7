"""RunningAttempts: the attempts of one run that are queued, in flight, or lack their outcome in the journal."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, NamedTuple, cast

from dbgrains.actor.process import Headers
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.queue.tickets import Flow
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import key_form
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, AttemptEnded, AttemptId
from dbgrains.workflows.runs.member_limits import STEP_SLOT, StepSlot, WorkflowLimits
from dbgrains.workflows.runs.propagation import run_in_context
lazy from dbgrains.api.grain import GrainCell
lazy from dbgrains.workflows.children import ChildStep
lazy from dbgrains.workflows.replay.attempt import Attempt

SLOW_STEP_S: Final = 2.0
"""While a deadlock is possible, each step that has taken this long may be waiting for a queued run."""

log = get_logger(__name__)


class Finished(NamedTuple):
    """What one write stores about the attempts."""

    outcomes: Sequence[AttemptEnded] = ()
    epoch: int | None = None
    """The earliest `Attempt.epoch` of these outcomes."""
    failing: str = ""
    """See `RunningAttempts.failing`."""


NOTHING_FINISHED: Final = Finished()


def is_active(cell: GrainCell) -> bool:
    """False once the deactivation has started. No further attempt starts then."""
    return cell.hosted.active.get(cell.identity) is cell


class RunningAttempts:
    """The attempts of one run's steps that are queued or in flight. A member limits the runs that execute steps, so an
    attempt needs a *slot*. The job that has woken the run stays in flight too, and counts against its kind's limit.
    """

    def __init__(
        self, cell: GrainCell, limits: WorkflowLimits, flush: Callable[[], Coroutine[object, None, None]]
    ) -> None:
        self._cell, self._limits, self._flush = cell, limits, flush
        self._slots: dict[AttemptId, StepSlot] = {}
        self._jobs: list[asyncio.Timeout] = []
        """Ends each call of the run's job that is in flight."""
        self._attempts: dict[AttemptId, Attempt] = {}
        self._outcomes = deque[AttemptEnded]()
        self._failing: dict[AttemptId, str] = {}
        self.tasks = TaskSet(log, "workflow task failed")

    def __len__(self) -> int:
        return len(self._attempts)

    @property
    def has_outcomes(self) -> bool:
        return bool(self._outcomes)

    @property
    def delay(self) -> str:
        """Describes the oldest call that is being resent. Empty if there is none."""
        resent = next((attempt for attempt in self._attempts.values() if attempt.last_error), None)
        return "" if resent is None else _describe(resent)

    @property
    def failing(self) -> str:
        """Like `delay`, but only after many resends. The text is stored, so it does not follow each new error."""
        return next(iter(self._failing.values()), "")

    @property
    def is_evictable(self) -> bool:
        """True if all attempts can be withdrawn, and no queue counts the run."""
        return not self._jobs and all(map(self._is_withdrawable, self._attempts))

    def start(self, attempts: Iterable[Attempt], headers: Headers) -> None:
        """Skips those in flight, which the replay of a blocked run requests again."""
        children: list[Attempt] = []
        for attempt in attempts:
            if attempt.id not in self._attempts:
                self._attempts[attempt.id] = attempt
                attempt.report_failing = partial(self._report_failing, attempt.id)
                if attempt.action.signature.kind == "child":  # it takes no slot, because its parents might hold all
                    children.append(attempt)
                else:
                    self.spawn(self._run_in_slot(attempt, headers))
        if children:
            self.spawn(self._start_children(children, headers))

    def withdraw(self, attempts: Iterable[AttemptId]) -> None:
        """End those of `attempts` that wait for their slot, unless an earlier activation may have run them."""
        for attempt in filter(self._is_withdrawable, attempts):
            self._slots[attempt].close()

    async def drain(self) -> None:
        """Wait until the attempts in flight have their outcomes in the journal. No further one starts."""
        self._close_queued_slots()
        await self.tasks.idle()

    def close(self) -> None:
        """Cancel all attempts, and drop the reference to the driver."""
        self.tasks.cancel()
        self._flush = _flush_nothing

    @asynccontextmanager
    async def holding_job(self) -> AsyncIterator[None]:
        """Enclose the wait of the run's job, which `unblock_others` may end."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as job:
                self._jobs.append(job)
                try:
                    yield
                finally:
                    self._jobs.remove(job)

    def unblock_others(self, *, is_stalled: bool, has_waiting_grain: bool) -> None:
        """Called periodically to free the capacity that this run holds, if other work may be waiting for it.

        For example, a step calls a grain, whose method awaits a second run, which needs the step's slot: a deadlock.
        Either flag is a sign of that: no queued run has started for long, or a grain's method is waiting for a run.
        A slow step then *lends* its slot: it keeps running, but no longer counts against the limit.
        """
        if is_stalled or has_waiting_grain:
            for slot in self._slots.values():
                slot.lend_if_slow(slot.loop.time() - SLOW_STEP_S, is_stalled=is_stalled)
        if is_active(self._cell):
            if any(slot.is_lent for slot in self._slots.values()):
                self._release_jobs()  # let this run's job return: the second run may need its capacity in the queue
        else:  # this run is being deactivated, which would wait for its queued attempts and its job
            self._close_queued_slots()
            if not self.tasks:
                self._release_jobs()

    def take(self) -> Finished:
        """Remove as many finished attempts as one write can store."""
        if not self._attempts:
            return NOTHING_FINISHED
        taken: list[AttemptEnded] = []
        epochs: list[int] = []
        size = 0
        while self._outcomes and len(taken) < BATCH_ENTRIES_MAX and size < BATCH_BYTES_MAX:
            ended = self._outcomes.popleft()
            taken.append(ended)
            if (epoch := self._attempts.pop(ended.id).epoch) is not None:
                epochs.append(epoch)
            self._failing.pop(ended.id, None)
            size += len(ended.payload)
        return Finished(taken, min(epochs, default=None), self.failing)

    def spawn(self, work: Coroutine[object, None, None]) -> None:
        """Run `work` outside the current turn, whose deadline and call chain must not apply to it."""
        self._cell.system.start_context.new().run(self.tasks.spawn, work, "dbgrains workflow")

    def _release_jobs(self) -> None:
        """End each `holding_job` block, by making its timeout expire now."""
        for job in self._jobs:
            if not job.expired():
                job.reschedule(0)

    def _report_failing(self, attempt: AttemptId) -> None:
        if attempt not in self._failing:
            self._failing[attempt] = _describe(self._attempts[attempt])
            self.spawn(self._flush())

    def _is_withdrawable(self, attempt: AttemptId) -> bool:
        return attempt in self._slots and self._slots[attempt].is_queued and not self._attempts[attempt].may_have_run

    def _close_queued_slots(self) -> None:
        for slot in self._slots.values():
            if slot.is_queued:
                slot.close()

    async def _start_children(self, children: Sequence[Attempt], headers: Headers) -> None:
        async def run(child: Attempt) -> None:
            await self._record(await self._run(child, headers))

        def start(child: Attempt) -> bool:
            if may_start := is_active(self._cell):
                self.spawn(run(child))
            return may_start

        parent = key_form(self._cell.kind, self._cell.identity)
        work = [(Flow("children", cast("ChildStep", child.action).run_of(child), parent), child) for child in children]
        await REMINDERS.for_system(self._cell.system).pacer.start_each(work, start)

    async def _run_in_slot(self, attempt: Attempt, headers: Headers) -> None:
        is_function = attempt.action.signature.kind == "function"
        slot = self._slots[attempt.id] = StepSlot(self._limits, self._cell, is_function=is_function)
        STEP_SLOT.set(slot)
        try:
            if is_active(self._cell) and await slot.acquire() and is_active(self._cell):
                ended = await self._run(attempt, headers)
            elif attempt.may_have_run:  # it stays without an outcome, so the next activation repeats it
                return
            else:
                ended = attempt.withdrawn()
        finally:
            self._slots.pop(attempt.id).close()
        await self._record(ended)

    async def _run(self, attempt: Attempt, headers: Headers) -> AttemptEnded:
        try:
            ended = await run_in_context(self._cell, attempt, headers)
        except Exception as error:  # noqa: BLE001  every attempt needs an outcome
            ended = attempt.unusable(error)
        if ended.error:
            run = RunName(self._cell.kind, self._cell.identity)
            about = {"run": run.id, "step": attempt.id.name, "attempt": attempt.id.attempt, "error": ended.error}
            self._cell.system.summary.warning("workflow step failed", about, kind=run.kind)
        return ended

    async def _record(self, ended: AttemptEnded) -> None:
        self._outcomes.append(ended)
        await self._flush()


async def _flush_nothing() -> None:
    """A step may outlive its cancellation, but a stopped run stores no outcome."""


def _describe(resent: Attempt) -> str:
    return f"step {resent.id.name!r} is being retried after {resent.last_error}"
