"""The limits on the runs that one member executes concurrently.

Each attempt of a function or grain call needs a `StepSlot`, however its run woke. The run's job stays in flight while
it waits for one, and the scheduler limits those jobs (`jobs/queue/routing`). So the rest of a backlog stays stored.

A step that waits for another run *lends* its slot, and its run releases the job. The other run may need both.

A grain method can await a run too, and any slow grain call of a workflow may be waiting for that method. So slow grain
calls do not count during such a wait.

Indirect waits cannot be seen, such as for a lock that another run holds, or by polling `status()`. `steps_max` is
strict even then, but the limit on running runs yields: if no queued run has started for `STALL_S`, the steps in flight
stop counting. So if all steps take over a minute, 1,000 more runs start each minute.

If runs lose their member repeatedly, as when it runs out of memory, the next member lowers that limit to a quarter for
each crash after the first, and logs `resuming fewer runs at a time after repeated crashes`. The limit recovers slowly
during the backlog, and within three minutes after it.

A cancellation or a shutdown removes a queued step without using an attempt. A cancellation still waits for a cleanup
step, and for a step that may have run before a crash.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from contextvars import ContextVar
from math import ceil, inf
from typing import Final

from dbgrains.errors import OverloadedError
from dbgrains.jobs.queue.routing import RUNNING_MAX

START_BACKOFF_S: Final = 0.25

RUNNING_MIN: Final = 10
"""Crashes do not lower the limit on running runs below this number."""

LOWERING: Final = 0.8
RECOVERY: Final = 1.1

STALL_S: Final = 60.0
"""If no queued run starts for this long, the steps in flight may be waiting for one, such as the holder of a lock."""

REPLAYS_MAX: Final = 4
SHORT_ENTRIES: Final = 20
"""Longer journals queue for their replay. Together they would block the event loop until the lease expired."""

STEP_SLOT: Final = ContextVar["StepSlot | None"]("dbgrains_step_slot", default=None)


class MemberLimits:
    """Shared by all workflows of a member."""

    def __init__(self) -> None:
        self._replays = asyncio.Semaphore(REPLAYS_MAX)
        self.has_waiting_grain = False
        """True if a grain's method has waited for a run since the latest check of the runs."""

    def replaying(self, entries: int) -> AbstractAsyncContextManager[None]:
        return self._replays if entries > SHORT_ENTRIES else nullcontext()


class WorkflowLimits:
    """The limits of one workflow on a member."""

    def __init__(self, workflow: str, steps_max: int | None) -> None:
        self._workflow = workflow
        self.runs_max = max(RUNNING_MAX, steps_max or 0)
        """The limit of `runs`, unless crashes have lowered it."""
        self.runs = Permits(self.runs_max)
        self.steps = None if steps_max is None else Permits(steps_max)
        self.new_runs: set[object] = set()
        """The runs that have been running since their start. Only they delay further starts; a backlog does not."""
        self._first_queued: StepSlot | None = None
        self._first_since = 0.0

    def admit(self, run: object) -> None:
        """Count a new run. Raises OverloadedError, which callers retry until their deadline."""
        if len(self.new_runs) >= self.runs_max:
            raise OverloadedError(
                f"{self.runs_max:,} runs of {self._workflow} are running steps on this member, so this one was not "
                "started. Retry later, add members, raise `steps_max`, or queue the start with `outbox.call`",
                retry_after_s=START_BACKOFF_S,
            )
        self.new_runs.add(run)

    def longest_wait_s(self) -> float:
        """The time for which the oldest queued attempt has been waiting for its slot."""
        slots = [*self.runs.waiting, *(self.steps.waiting if self.steps else ())]
        return max((slot.loop.time() - slot.created_at for slot in slots if slot.is_queued), default=0.0)

    def check_stalled(self, now: float) -> bool:
        """Called periodically. True if the queue of runs has not moved for `STALL_S`."""
        if (first := self.runs.first_waiting) is not self._first_queued:
            self._first_queued, self._first_since = first, now
        return first is not None and now - self._first_since >= STALL_S

    def note_losses(self, losses: int) -> bool:
        """Lower the limit for a run whose members keep crashing, perhaps from a lack of memory. True if it did.

        Each loss after the first leaves a quarter. It takes several runs to get there, because a single one says
        nothing about their number.
        """
        floor = max(RUNNING_MIN, self.runs_max >> 2 * max(0, losses - 1))
        if self.runs.limit <= floor:
            return False
        self.runs.resize(max(floor, int(self.runs.limit * LOWERING)))
        return True

    def recover(self) -> None:
        """Called periodically. A lowered limit rises only slowly while much of it is in use."""
        limit = self.runs.limit
        self.runs.resize(min(self.runs_max, limit + 1 if 2 * self.runs.in_use >= limit else ceil(limit * RECOVERY)))


class Permits:
    """A resizable first-in, first-out semaphore, in which the slots of one owner share a permit.

    An owner is in `_holders` or in `_waiters`, never in both. There are waiters only while it is full.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._holders: dict[object, set[StepSlot]] = {}
        self._waiters = OrderedDict[object, dict[StepSlot, asyncio.Event]]()

    @property
    def in_use(self) -> int:
        return len(self._holders)

    @property
    def waiting(self) -> list[StepSlot]:
        return [slot for slots in self._waiters.values() for slot in slots]

    @property
    def first_waiting(self) -> StepSlot | None:
        return next((slot for slots in self._waiters.values() for slot in slots), None)

    def request(self, owner: object, slot: StepSlot, *, is_urgent: bool) -> asyncio.Event | None:
        """Take a permit, or return an event that is set when the request is granted or released."""
        if owner in self._holders or self.in_use < self.limit:
            self._holders.setdefault(owner, set()).add(slot)
            return None
        event = self._waiters.setdefault(owner, {}).setdefault(slot, asyncio.Event())
        if is_urgent:
            self._waiters.move_to_end(owner, last=False)
        return event

    def release(self, owner: object, slot: StepSlot) -> None:
        """End the request of `slot`, if it has one."""
        if slot in (waiting := self._waiters.get(owner, {})):
            waiting.pop(slot).set()
            if not waiting:
                del self._waiters[owner]
        elif (holding := self._holders.get(owner)) is not None:
            holding.discard(slot)
            if not holding:
                del self._holders[owner]
                self._grant()

    def resize(self, limit: int) -> None:
        self.limit = limit
        self._grant()

    def _grant(self) -> None:
        while self._waiters and self.in_use < self.limit:
            owner, waiting = self._waiters.popitem(last=False)
            self._holders[owner] = set(waiting)
            for event in waiting.values():
                event.set()


class StepSlot:
    """The permits that one attempt of a step needs to run: its own under `steps_max`, and then that of its run. While a
    step waits for another run, it *lends* them: it releases them, because that run may need them to finish.
    """

    def __init__(self, limits: WorkflowLimits, run: object, *, is_function: bool) -> None:
        """`is_function` is False for a call of a grain, to which `steps_max` does not apply."""
        self._limits, self._run, self._is_function = limits, run, is_function
        self._needs: list[tuple[Permits, object]] = [(limits.runs, run)]
        """The semaphores to acquire, in order, each with an owner. Attempts with the same owner share one permit."""
        if is_function and limits.steps is not None:
            unique_owner = object()
            self._needs.insert(0, (limits.steps, unique_owner))
        self.loop = asyncio.get_running_loop()
        self.created_at = self.loop.time()
        self.is_queued = False
        """True while the attempt waits to start."""
        self._started_at = inf  # so that an attempt that has not started never counts as slow
        self._loans = 0
        self._is_closed = False

    @property
    def is_lent(self) -> bool:
        return self._loans > 0

    async def acquire(self) -> bool:
        """Wait until the attempt may start. False if the slot was closed first."""
        self.is_queued = True
        await self._take_permits(is_urgent=False)
        self.is_queued, self._started_at = False, self.loop.time()
        return not self._is_closed

    def close(self) -> None:
        self._is_closed = True
        self._release()

    def lend_if_slow(self, started_before: float, *, is_stalled: bool) -> None:
        """Stop counting an attempt that may be waiting for a run.

        A function's memory is what the limit protects, so it takes a stall to lend its slot. `steps_max` is strict.
        """
        may_lend = not self._is_function or (is_stalled and self._limits.steps is None)
        if may_lend and self._started_at < started_before:
            self._lend()

    @asynccontextmanager
    async def lent(self) -> AsyncIterator[None]:
        """Release the permits for the duration of the block, and then reacquire them at the front of the queue.

        Several tasks of a step may be in such blocks, so only the last one to leave reacquires them. A cancelled block
        does not, because waiting would delay the cancellation.
        """
        self._lend()  # increments `_loans`
        is_cancelled = False
        try:
            yield
        except asyncio.CancelledError, GeneratorExit:
            is_cancelled = True
            raise
        finally:
            self._loans -= 1
            if not is_cancelled:
                await self._take_permits(is_urgent=True)

    def _lend(self) -> None:
        self._loans += 1
        self._limits.new_runs.discard(self._run)
        self._release()

    async def _take_permits(self, *, is_urgent: bool) -> None:
        for permits, owner in self._needs:
            if self._is_closed or self.is_lent:
                return
            if (granted := permits.request(owner, self, is_urgent=is_urgent)) is not None:
                self._limits.new_runs.discard(self._run)
                await granted.wait()

    def _release(self) -> None:
        for permits, owner in self._needs:
            permits.release(owner, self)


def waiting_for_run() -> AbstractAsyncContextManager[None]:
    """Lend the slot of the calling step, if there is one, and it belongs to this event loop."""
    slot = STEP_SLOT.get()
    return slot.lent() if slot is not None and slot.loop is asyncio.get_running_loop() else nullcontext()
