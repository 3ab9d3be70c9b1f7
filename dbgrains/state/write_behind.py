"""WriteBehind: starts the saves of `SavedValue.save_later` on one member, so that they meet their deadlines.

A value knows whether its save is *pending* (`ValueInMemory.has_pending_save`), and `save_schedule` when each grain is
due. Its pending values are encoded between two of its turns, and written by a task, so that a slow write blocks no
read. `save_slots` limits these tasks. If the schedule forecasts a missed deadline, saves start early. If that is not
enough, `core/overload/held_grains` slows the callers down. `last_saves` has the saves of a grain that stops.
"""

import asyncio
from collections import deque
from contextvars import Context
from functools import partial
from math import inf
from typing import Final, cast

from dbgrains.concurrency.tasks import TaskSet, new_task
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.logs.logger import get_logger
from dbgrains.state.save_schedule import TICK_S, SaveSchedule
from dbgrains.state.save_slots import RETRY_S, SaveSlots
from dbgrains.state.session import StateSession, session_of
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.protocols import ActivationHost
lazy from dbgrains.core.activation.view import ActivationView

WITHIN_MAX_S: Final = 86_400

START_EARLY_S: Final = 0.25
"""Saves start early if they would otherwise be this late."""

HOLD_CALLS_S: Final = 0.75
"""Calls are held while saves will be this late."""

SAVES_PER_RELEASE: Final = 4
"""One held grain runs after this many saves, so that a long backlog slows callers down without stopping them."""

WARN_S: Final = 5.0
"""A save that is overdue for this long is logged. It is also the interval of that check."""

SWEEP_S: Final = 0.5
"""The interval at which a stopping member saves all pending values."""

SAVES_PER_STEP: Final = 128
BYTES_PER_STEP: Final = 256_000
"""Limits of one event-loop iteration."""

SLOT_POLL_S: Final = 0.005

log = get_logger(__name__)


class WriteBehind:
    """The grains of one member that have pending saves. Each is scheduled, waits for its turn to end, or is writing."""

    def __init__(self, activator: ActivationHost) -> None:
        self._activator = activator
        self._now = activator.system.clock.now
        self._schedule: SaveSchedule[StateSession] = SaveSchedule()
        self._slots = SaveSlots(self._now)
        self._waiting_for_turn: set[StateSession] = set()
        self._writes: dict[StateSession, asyncio.Task[Exception | None]] = {}
        self._unmet_deadlines: dict[StateSession, float] = {}
        """The original deadlines of the grains that have left the schedule, until a write succeeds."""
        self._sweep: deque[StateSession] = deque()
        """The grains that a stopping member saves next, whatever their deadlines."""
        self._sweep_at = self._warn_at = -inf
        self._tasks = TaskSet(log)
        self._needs_task = True
        self.closed: set[StateSession] = set()
        """The stopping grains that have begun their last write, and therefore reject `save_later`."""

    @classmethod
    def of(cls, session: StateSession) -> WriteBehind:
        activator = session.context.hosted.activator
        if activator.write_behind is None:
            activator.write_behind = cls(activator)
        return cast("WriteBehind", activator.write_behind)

    def add(self, session: StateSession, within_s: float) -> None:
        """Schedule the pending saves of a grain, unless they are already due earlier."""
        self._schedule.add(session, self._now() + within_s)
        if self._needs_task:
            self._needs_task = False
            # In an empty context, or the task would keep the turn and the trace of this call.
            Context().run(self._tasks.spawn, self._run(), "dbgrains write-behind")

    def remove(self, session: StateSession) -> None:
        """Called when an activation has ended or restarts, which cancels a turn that it has not started."""
        self._schedule.remove(session)
        self._waiting_for_turn.discard(session)
        self._unmet_deadlines.pop(session, None)
        self.closed.discard(session)
        session.context.hosted.saving_for_eviction.discard(session.context)
        if (write := self._writes.pop(session, None)) is not None:
            write.cancel()

    @property
    def has_outage(self) -> bool:
        return self._slots.has_outage

    def is_writing(self, session: StateSession) -> bool:
        # `asyncio.run` cancels all tasks at its end, even before their first step, and grains still save after that.
        return session in self._writes and not self._writes[session].cancelled()

    # --- `PendingSaves`, for the core ---------------------------------------------------------------------

    @property
    def overdue_s(self) -> float:
        oldest = min(self._schedule.first_deadline, min(self._unmet_deadlines.values(), default=inf))
        return max(self._now() - oldest, 0.0)

    def has_saved_since(self, cell: ActivationView, asked_at: float) -> bool:
        session = session_of(grain_in(cell))
        return session is None or self._unmet_deadlines.get(session, self._schedule.deadline_of(session)) > asked_at

    def save_soon(self, cell: ActivationView) -> None:
        session = session_of(grain_in(cell))
        if session is None:
            return
        if session in self._unmet_deadlines:
            self._unmet_deadlines[session] = min(self._unmet_deadlines[session], self._now())
        elif self._slots.free_count > 0 and cell in cell.hosted.saving_for_eviction:
            self._start(session)  # waiting for the next tick would take the kind far beyond `max_active`
        else:
            self.add(session, 0)

    async def start_all(self, until: float) -> None:
        sweep = self._sweep = deque(self._schedule)
        while sweep and not self.has_outage and self._now() < until:
            await self._start_batch(-inf)

    async def close(self) -> None:
        self._needs_task = False
        writes = list(self._writes.values())
        for write in writes:
            write.cancel()
        await self._tasks.close()
        await asyncio.gather(*writes, return_exceptions=True)

    # --- deciding when to save ----------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            await asyncio.sleep(TICK_S)
            has_backlog = False
            while self._schedule or self._unmet_deadlines:
                self._warn_if_overdue()
                has_backlog = await self._save_for_one_tick(self._plan(has_backlog=has_backlog))
            self._needs_task = True
        finally:
            self._sweep.clear()
            self._activator.held.set_holding(False)

    def _plan(self, *, has_backlog: bool) -> float:
        """Decide whether calls are held during the next tick, and return the latest deadline whose saves may start."""
        now = due_by = self._now()
        if self._activator.leaves_soon and not self._sweep and now >= self._sweep_at:
            self._sweep, self._sweep_at = deque(self._schedule), now + SWEEP_S
        is_behind = False
        if not self.has_outage:  # otherwise neither remedy would store anything
            for deadline, late_s in self._schedule.forecast(now):
                if late_s > START_EARLY_S:
                    due_by = max(due_by, deadline)
                is_behind |= late_s > HOLD_CALLS_S
        self._activator.held.set_holding(is_behind and has_backlog)
        return due_by

    async def _save_for_one_tick(self, due_by: float) -> bool:
        """Start saves as fast as slots become free. Returns whether some were waiting for the whole tick."""
        began_at, saved_before = self._now(), self._slots.saved_count
        while (elapsed_s := self._now() - began_at) < TICK_S:
            if not self._has_next(due_by):
                await asyncio.sleep(TICK_S - elapsed_s)
                return False
            await self._start_batch(due_by)
        if not self.has_outage:
            self._schedule.record_rate(self._slots.saved_count - saved_before, elapsed_s)
        return True

    def _has_next(self, due_by: float) -> bool:
        return bool(self._sweep) or self._schedule.first_deadline <= due_by

    async def _start_batch(self, due_by: float) -> None:
        """Start the saves of one event-loop iteration, and wait until they have taken their slots."""
        count, size = min(self._slots.free_count, SAVES_PER_STEP), 0
        for _ in range(count):
            if size > BYTES_PER_STEP or not self._has_next(due_by):
                break
            session = self._sweep.popleft() if self._sweep else self._schedule.first()
            if session in self._schedule:
                size += sum(
                    len(value.last_valid.payload or b"") for value in session.values if value.last_valid is not None
                )
                self._start(session)
        await asyncio.sleep(0 if count > 0 else SLOT_POLL_S)

    def _warn_if_overdue(self) -> None:
        if self._now() < self._warn_at:
            return
        self._warn_at = self._now() + WARN_S
        if (overdue_s := self.overdue_s) > WARN_S:
            system = self._activator.system
            system.summary.warning(
                "save_later is overdue", {"overdue_s": round(overdue_s, 1)}, member=system.id,
                help="a crash would lose more than `within`; check the database, the member's CPU and long methods",
            )  # fmt: skip

    # --- saving one grain ---------------------------------------------------------------------------------

    def _start(self, session: StateSession) -> None:
        self._unmet_deadlines.setdefault(session, self._schedule.remove(session))
        is_stopping = session.context.has_begun_to_stop()  # its last turn saves
        if is_stopping or session in self._writes or session in self._waiting_for_turn:
            return
        if session.context.may_act:
            self._spawn_write(session, holds_mailbox=False)
        else:  # if all such saves waited for the lease, they would start simultaneously when it returns
            self._slots.record_failure()
            self.add(session, RETRY_S)

    def write_in_turn(self, session: StateSession) -> asyncio.Task[Exception | None]:
        """Return the grain's current write, or start one. The caller must hold the mailbox until it has yielded."""
        return self._writes[session] if self.is_writing(session) else self._spawn_write(session, holds_mailbox=True)

    def _spawn_write(self, session: StateSession, *, holds_mailbox: bool) -> asyncio.Task[Exception | None]:
        work = self._write(session, holds_mailbox=holds_mailbox)
        task = self._writes[session] = new_task(work, name="dbgrains save_later", context=Context())
        return task

    async def _write_after_turn(self, session: StateSession) -> None:
        if session in self._waiting_for_turn:
            self._waiting_for_turn.remove(session)
            self.write_in_turn(session)
            await asyncio.sleep(0)

    async def _write(self, session: StateSession, *, holds_mailbox: bool) -> Exception | None:
        """Write a grain's pending values, or arrange that for the end of its turn, which may have changed only some."""
        cell = session.context
        if not holds_mailbox and session.has_pending_saves and not cell.is_between_turns():
            del self._writes[session]
            if not cell.has_begun_to_stop():
                self._waiting_for_turn.add(session)
                cell.run_next(partial(self._write_after_turn, session))
            return None

        self._unmet_deadlines.setdefault(session, self._schedule.remove(session))
        if session.has_pending_saves and (session.lock is None or not session.lock.transactions):
            self._slots.take(session)  # not behind a transaction, or a few slow ones would delay all other saves
        # Without a turn of its own, the write would count as a side effect of whichever call runs concurrently.
        CURRENT_TURN.set(turn := cell.background_turn("save_later"))
        is_saved = False
        try:
            error = await try_pending_saves(session)
            is_saved = error is None
        finally:
            turn.is_over = True
            self._slots.release(session, is_saved=is_saved)
            is_active = self._writes.pop(session, None) is not None
        if is_active and is_saved:
            self._saved(session)
        elif is_active:
            self.add(session, RETRY_S)
        return error

    def _saved(self, session: StateSession) -> None:
        del self._unmet_deadlines[session]
        if session.has_pending_saves and session not in self._schedule:  # a later change became due during the write
            self.add(session, 0)
        if self._slots.saved_count % SAVES_PER_RELEASE == 0:
            self._activator.held.release(1)
        cell = cast("GrainCell", session.context)  # the core's eviction needs all of it
        if cell in cell.hosted.saving_for_eviction:
            self._activator.stopping.deactivate_for_capacity(cell)


async def try_pending_saves(session: StateSession) -> Exception | None:
    """Save the grain's pending values in one write. If they are still pending, log the error and return it."""
    if not session.has_pending_saves:
        return None
    try:
        await session.save_pending()
    except Exception as error:  # noqa: BLE001 - there is no caller to raise it to
        if session.has_pending_saves:  # otherwise a concurrent commit has stored them, or `forget` has discarded them
            context = session.context
            context.system.summary.warning(
                "save_later failed", {"identity": context.identity}, error, kind=context.kind
            )
            return error
    return None
