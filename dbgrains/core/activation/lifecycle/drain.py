"""Deactivation of all grains of a member: `drain` for a graceful shutdown, `fence_all` and `drop` once it is blocked.

A drain activates nothing new. It stops grains in the order of `DrainQueue`: those that need a turn in batches of
`STOPPING_MAX`, and then the idle ones in bulk. Queued callers get an error that says that their call did not start, and
which member to try. `Schedule` divides the time.

On the last member of a cluster, a stopping grain may call a grain that has already stopped. That grain is reactivated
(`Activator.starts_during_drain`) and stopped again in a later round, after its caller.
"""

import asyncio
from collections.abc import Callable, Iterable, KeysView
from contextlib import suppress
from typing import Final, NamedTuple

from dbgrains.actor.fence import Fence
from dbgrains.actor.messages import Stopped, Stopping
from dbgrains.concurrency.time_slice import SCANS_PER_STEP, TURNS_PER_STEP, paced
from dbgrains.core.activation.lifecycle.drain_queue import DrainQueue, has_nothing_to_lose
from dbgrains.core.activation.lifecycle.pending_work import has_stopping_hook, has_unsaved_state
from dbgrains.errors import Outcome, RequestCancelledError
from dbgrains.logs.logger import get_logger
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.activator import Activator
lazy from dbgrains.model.topology import Member

STOPPING_MAX: Final = 256
"""Concurrent deactivations, to spread out their last writes and releases. After `FOLLOW_UPS_S`, busy grains are exempt.
"""

SLOT_S: Final = 0.05
"""The time after which stopping grains give up their slots, unless the database is what they wait for."""

ROUND_WAIT_S: Final = 1.0
"""The longest that a round waits for buffered calls. A stuck one must leave time for the hooks of that round."""

FOLLOW_UPS_S: Final = 1.0
"""The time for which grains still run their messages to themselves, which cannot be redirected. Short, because topics
that leave with the member must still reach these grains at their next location."""

SCAN_SHARE: Final = 0.05
"""The fraction of the time for rescanning the queued grains. The limit keeps the cost per grain constant."""

REPLIES_SHARE: Final = 0.5

CANCEL_SHARE: Final = 0.25

CUT_OFF_SHARE: Final = 0.1

CUT_OFF_MIN_S: Final = 0.25

CUT_OFF_MAX_S: Final = 1.0

ROUNDS_MAX: Final = 4
"""Rounds of stopping reactivated grains, each of which may reactivate others."""

WAIT_MIN_S: Final = 0.01
"""A shorter wait might not advance a coarse clock."""

LOGGED_IDENTITIES_MAX: Final = 3

log = get_logger(__name__)


class Schedule(NamedTuple):
    """The deadlines of a drain, in order. A turn is *stuck* if its grain was stopping at the previous deadline."""

    replies_until: float
    """Until then, grains keep running while callers wait for their replies, or ticks are due."""
    cancel_methods_at: float
    """Stuck methods are cancelled, so that their grains can still save and run `on_stopping`."""
    cancel_hooks_at: float
    """Stuck hooks are cancelled, so that their cleanup runs under a valid lease."""
    cut_off_at: float
    """The remaining activations are fenced and discarded."""
    until: float

    @classmethod
    def between(cls, now: float, until: float) -> Schedule:
        budget_s = until - now
        reserved_s = min(max(CUT_OFF_SHARE * budget_s, CUT_OFF_MIN_S), CUT_OFF_MAX_S, budget_s / 2)
        graceful_s = budget_s - reserved_s
        return cls(
            replies_until=now + graceful_s * REPLIES_SHARE,
            cancel_methods_at=now + graceful_s * (1 - CANCEL_SHARE),
            cancel_hooks_at=now + graceful_s,
            cut_off_at=until - reserved_s / 2,
            until=until,
        )


async def drain(
    activator: Activator, reason: str, until: float, successor: Callable[[str, str], Member | None] | None = None
) -> None:
    """Deactivate all grains by `until`, and cut off those that take longer.

    `successor` returns the next member of a kind and identity, to which its callers are redirected.
    """
    now = activator.system.clock.now
    activator.stopping.follow_ups_until = now() + FOLLOW_UPS_S  # until then, grains run their messages to themselves
    activator.close(reason, successor)  # activate no more grains,
    activator.starts_during_drain = True  # except those that the stopping grains call
    schedule = Schedule.between(now(), until)
    activator.stopping.hooks_until = schedule.cancel_hooks_at
    await _Drain(activator, reason, schedule).run()
    await activator.cancel_tasks()
    # Idle grains were stopped without releasing their identities. Those that are not released in time are freed when
    # the membership ends.
    with suppress(TimeoutError):
        async with asyncio.timeout(until - now()):
            await activator.stopping.deferred.release_all()
    activator.stopping.summary.close()


class _Drain:
    """Stops all grains of a leaving member within its shutdown timeout. The `Schedule` divides that time into stages,
    each more forceful than the last. `_queue` has the grains that were not yet asked to stop. *Urgent* ones have
    unsaved state, running calls or an `on_stopping` hook, and stop in a limited number of *slots*. *Idle* ones stop
    synchronously, in batches.
    """

    def __init__(self, activator: Activator, reason: str, schedule: Schedule) -> None:
        self._activator = activator
        self._stopping = activator.stopping
        self._reason = reason
        self._schedule = schedule
        self._now = activator.system.clock.now
        self._queue = DrainQueue()
        self._stopping_max = STOPPING_MAX
        self._slots_end_at = self._now() + SLOT_S
        self._rescan_at = self._stopping.follow_ups_until
        self._rounds = 0
        self._round_starts_by: float | None = None
        self._discarded: list[GrainCell] = []
        """Idle grains for which no time was left. They are fenced, and no longer among the activations."""

    async def run(self) -> None:
        """Go through the stages. A grain is *stuck* if it has been starting or stopping for a whole stage."""
        activator, schedule = self._activator, self._schedule
        # 1. Save in bulk, after which most grains stop without a turn. Let grains finish their accepted calls.
        if activator.write_behind is not None and activator.leaves_soon:
            await activator.write_behind.start_all(schedule.replies_until)
        await self._stop_grains(schedule.replies_until)

        # 2. Cancel stuck methods, so that their grains still have time to save and to run `on_stopping`.
        stuck = self._pending_cells()
        await self._stop_grains(schedule.cancel_methods_at)
        self._cancel_turns(cell for cell in self._pending_cells() if _is_cancelled_early(cell, is_stuck=cell in stuck))

        # 3. Cancel stuck hooks too. Built-in kinds that drain themselves are cancelled only in stage 2.
        stuck = self._pending_cells()
        await self._stop_grains(schedule.cancel_hooks_at)
        self._cancel_turns(cell for cell in stuck if not cell.hosted.kind.drains_itself)
        await self._discard_idle()

        # 4. Block all effects of the grains that remain, and abandon them.
        await self._stop_grains(schedule.cut_off_at)
        _log_cut_off(activator, self._discarded)
        await self._cut_off_all()

    async def _stop_grains(self, until: float) -> None:
        """Stop grains in batches, until none is left and their buffered one-way calls have run, or until `until`."""
        activator, queue, now = self._activator, self._queue, self._now
        while (not activator.is_empty or activator.has_calls_left) and now() < until:
            if not queue:  # grains that were still starting may have become active
                await self._refill()
            elif now() >= self._rescan_at:  # queued grains still serve calls, so an idle one may have become urgent
                await self._scan(self._active_cells())

            if now() >= self._slots_end_at:
                self._renew_slots()
            for cell in queue.take(min(self._free_slots, TURNS_PER_STEP)):
                self._passivate(cell)
            # Idle grains leave the CPU to the urgent ones, but not for so long that their own callers would suffer.
            stops_idle = queue.has_idle and (not queue.has_urgent or now() >= self._schedule.replies_until)
            if stops_idle:
                queue.stop_idle_batch()

            if stops_idle or (queue and self._free_slots > 0):
                await asyncio.sleep(0)  # the next batch can start right away
            else:
                await self._wait_for_progress(until)

    async def _wait_for_progress(self, until: float) -> None:
        """Wait until a grain has started or stopped, the queue is due for a scan, or the time is `until`."""
        activator = self._activator
        if self._queue:
            wake_at = min(until, self._rescan_at, self._slots_end_at)
        elif self._stopping.count:
            wake_at = until
        else:  # buffered one-way calls report no progress, so poll them
            wake_at = self._now()
        if not activator.is_empty or activator.has_calls_left:
            await activator.tasks.progress(max(wake_at - self._now(), WAIT_MIN_S))

    def _renew_slots(self) -> None:
        """Keep slow hooks from delaying the other grains. A backlog of writes would only grow, until they time out."""
        self._slots_end_at = self._now() + SLOT_S
        is_database_busy = self._activator.system._load.store_pending >= max(STOPPING_MAX, 1)
        if not is_database_busy:
            self._stopping_max = self._stopping.working_count + STOPPING_MAX

    @property
    def _free_slots(self) -> int:
        return self._stopping_max - self._stopping.working_count

    def _passivate(self, cell: GrainCell) -> None:
        if cell.hosted.active.get(cell.identity) is cell:  # otherwise it has begun to stop since it was queued
            self._activator.passivate(cell, self._schedule.replies_until)

    def _active_cells(self) -> list[GrainCell]:
        """The active grains of this round."""
        kinds, reactivated = self._activator.kinds.values(), self._activator.reactivated
        return [cell for hosted in kinds if hosted.active for cell in hosted.active.values() if cell not in reactivated]

    def _pending_cells(self) -> KeysView[GrainCell]:
        """The grains that are starting or stopping, as an ordered set."""
        pending = (activation for hosted in self._activator.kinds.values() for activation in hosted.pending.values())
        return dict.fromkeys(activation.cell for activation in pending if activation.cell is not None).keys()

    async def _refill(self) -> None:
        """Queue the active grains. Start the next round if only reactivated grains remain, without their callers."""
        activator = self._activator
        cells = self._active_cells()
        if not cells and any(hosted.active for hosted in activator.kinds.values()) and self._may_start_round():
            self._rounds, self._round_starts_by = self._rounds + 1, None
            activator.starts_during_drain = self._rounds < ROUNDS_MAX
            activator.reactivated.clear()
            cells = self._active_cells()
        await self._scan(cells)

    def _may_start_round(self) -> bool:
        """False while the reactivated grains have callers: stopping grains, or the buffered calls of stopped ones.

        Buffered calls are retried at different times. With a round for each, the last ones would find no round left.
        They do not delay the first round, whose hooks may be slow, or use the time that is reserved for hooks.
        """
        if self._stopping.count:
            return False
        if self._round_starts_by is None:
            self._round_starts_by = min(self._now() + ROUND_WAIT_S, self._schedule.cancel_methods_at)
        return not (self._rounds and self._activator.has_calls_left and self._now() < self._round_starts_by)

    async def _scan(self, cells: list[GrainCell]) -> None:
        """Sort `cells` into the queue. After `FOLLOW_UPS_S`, also stop the busy ones regardless of `STOPPING_MAX`.

        Otherwise a busy grain would keep starting calls while it is queued, and have no time left to finish them. A
        large member stops them in its first scan, because it cannot afford another one so soon.
        """
        began_at = self._now()
        busy = await self._queue.fill(cells)
        pause_s = (self._now() - began_at) / SCAN_SHARE
        if began_at >= self._rescan_at or pause_s > FOLLOW_UPS_S:
            self._rescan_at = self._now() + max(FOLLOW_UPS_S, pause_s)
            async for cell in paced(busy, TURNS_PER_STEP):
                self._passivate(cell)

    def _cancel_turns(self, cells: Iterable[GrainCell]) -> None:
        system = self._activator.system
        for cell in cells:
            if cell.is_idle or cell.is_stopped:
                continue
            if _is_in_hook(cell):
                hook = "on_stopping" if isinstance(cell.message, Stopping) else "on_stopped"
                if has_unsaved_state(cell) and not has_stopping_hook(cell):
                    hook = "save_later"
                event = f"{hook} cancelled, because it took too long"  # logged, because no caller gets the error
                system.summary.warning(event, {"identity": cell.identity}, member=system.id, kind=cell.kind)
                self._stopping.lost_work.record_hook(cell)
            text = f"member {system.id} leaves ({self._reason}) and the turn of {cell.describe()} took too long"
            cell.cancel_awaited(RequestCancelledError(text, outcome=Outcome.MAY_HAVE_RUN))

    async def _discard_idle(self) -> None:
        """Remove the remaining idle grains without stopping them, because time is short, and stop the busy ones.

        Otherwise they would accept calls until the drain ends, and fail them then. A call that finds no active grain on
        a leaving member is redirected to another member instead.
        """
        expired_lease = Fence(self._activator.system.clock.boottime)  # never valid
        async for cell in paced(self._active_cells(), SCANS_PER_STEP):
            if self._now() > self._schedule.cut_off_at:
                return
            if cell.hosted.active.get(cell.identity) is cell and has_nothing_to_lose(cell):
                cell.change_fence(expired_lease)  # its timers and tasks must not act once another member has the grain
                self._stopping.remove_active(cell)
                self._discarded.append(cell)
            elif not cell.is_idle:
                self._passivate(cell)

    async def _cut_off_all(self) -> None:
        """Fence the activations that did not stop in time, and finalize as many as time allows."""
        activator = self._activator
        expired_lease = Fence(activator.system.clock.boottime)  # never valid, so its grains can neither reply nor save
        busy: list[GrainCell] = []
        idle: list[GrainCell] = []
        async for cell in paced(activator.cells(), SCANS_PER_STEP):
            cell.change_fence(expired_lease)  # all of them first, because the loop below may run out of time
            if cell.is_idle:
                idle.append(cell)
            else:
                busy.append(cell)
        for number, cell in enumerate(busy + idle + self._discarded, 1):
            activator.drop(cell, self._reason)
            cell.cut_off()
            if number % TURNS_PER_STEP == 0:
                await asyncio.sleep(0)
                if self._now() > self._schedule.until:
                    break


def _is_cancelled_early(cell: GrainCell, *, is_stuck: bool) -> bool:
    """True if a drain cancels the grain's turn along with the stuck methods. Hooks and pending saves get more time."""
    if cell.hosted.kind.drains_itself:  # a built-in kind, which takes the cancellation as the end of its own drain
        return True
    return is_stuck and not (_is_in_hook(cell) or _waits_to_save(cell))


def _is_in_hook(cell: GrainCell) -> bool:
    """True during the Stopping or Stopped turn of an application's grain. Built-in kinds expect to be cancelled."""
    return isinstance(cell.message, Stopping | Stopped) and not cell.hosted.kind.drains_itself


def _waits_to_save(cell: GrainCell) -> bool:
    """True if a grain needs a lease renewal for its pending saves. Cancelling that wait would lose them."""
    return has_unsaved_state(cell) and not cell.may_act


def _log_cut_off(activator: Activator, discarded: list[GrainCell]) -> None:
    """Log the grains that did not stop in time: as an error, unless they had nothing to lose."""
    about = {
        "member": activator.system.id,
        "shutdown_timeout_s": activator.config.shutdown_timeout_s,
        "help": "raise ClusterConfig.shutdown_timeout_s, and the time that your supervisor waits before SIGKILL",
    }
    if discarded:
        log.warning("idle grains were cut off, without losing data", count=len(discarded), **about)
    for hosted in activator.kinds.values():
        if cells := hosted.cells():
            log.error(
                "grains did not stop", kind=hosted.name, count=len(cells),
                unsaved=sum(has_unsaved_state(cell) for cell in cells),
                waiting_messages=sum(len(cell.box or ()) for cell in cells),
                identities=[cell.identity for cell in cells[:LOGGED_IDENTITIES_MAX]], **about,
            )  # fmt: skip


def fence_all(activator: Activator, reason: str) -> int:
    """Activate nothing more, and block the effects of all activations without yielding. Returns their number."""
    activator.close(reason)
    expired_lease = Fence(activator.system.clock.boottime)
    cells = activator.cells()
    for cell in cells:
        cell.change_fence(expired_lease)
    return len(cells)


async def drop(activator: Activator, reason: str) -> None:
    """Fence all activations, then stop them in batches without releasing their grants."""
    fence_all(activator, reason)
    async for cell in paced(activator.cells(), TURNS_PER_STEP):
        activator.drop(cell, reason)
    activator.stopping.summary.close()
