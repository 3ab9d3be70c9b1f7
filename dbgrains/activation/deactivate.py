"""ActivationStopper: from the decision to end an activation to the release of its grant.

An activation ends when it was idle for too long (`sweep_idle`), when its kind has more than `max_active` others that
were used later, when the grain itself, the lookup or an operator ends it, and when its member leaves. One that another
member is to have (`Activator.hand_over`) ends in the same way, but its callers are sent on, as when the member leaves.

The grant goes back to the lookup after the Stopped turn. Requests that came meanwhile are then admitted again, in
order. So this process never has two activations of one identity. An activation that has lost its lease is dropped
instead: its effects are blocked at once, and there is nothing to release.

A member that leaves calls `drain`: it starts nothing new, stops all activations side by side within a limit, and lets
running turns finish. An activation that owes answers goes on until it has given them (`lets_answer`). Callers that
still wait are told that nothing was run for them, and which member to ask. A member that the others have blocked has
nothing to finish: `fence` blocks the effects of all its activations in one step, and `drop` ends them in many.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from dbgrains.activation.activation import GrainCell
from dbgrains.activation.delivery import deliver, refuse
from dbgrains.activation.hosted_kind import PendingActivation, PendingPhase, cells_of
from dbgrains.actor.fence import Gate
from dbgrains.actor.messages import POISON_PILL, PoisonPill, Stopped, Stopping
from dbgrains.actor.process import ReplyTo
from dbgrains.actor.scheduler.budget import Slices
from dbgrains.errors import ActivationFailedError, DbgrainsError, FencedError, Outcome, RequestCancelledError
from dbgrains.grains.context import GrainBase
from dbgrains.interfaces.plugins import BulkRelease
from dbgrains.logger import get_logger
from dbgrains.util.awaitables import step_to_end
from dbgrains.util.can_wait import Handling, handling_of
from dbgrains.util.log_summary import LogSummary

if TYPE_CHECKING:
    from dbgrains.activation.catalog import Activator
    from dbgrains.activation.hosted_kind import ActivationTasks, HostedKind
    from dbgrains.actor.mailbox import Queued
    from dbgrains.interfaces.plugins import Activation, IdentityLookup
    from dbgrains.model.topology import Member

STOPPING_MAX: Final = 256
"""Activations that stop at the same time, so that their last turns and releases do not come all at once. After
`OWN_MESSAGES_S` this limit does not hold for busy ones."""

STOPS_PER_STEP: Final = 32
"""Activations whose stop begins in one iteration of the event loop: a leaving member still answers others."""

CANCEL_SHARE: Final = 0.25
"""Last part of the time, reserved for turns that had to be cancelled."""

ANSWERS_SHARE: Final = 0.5
"""First part of the time, in which activations give the answers that they owe. They need the rest to stop."""

OWN_MESSAGES_S: Final = 1.0
"""Time in which the grains of a leaving member run their messages to themselves, which can't be sent on. It is short,
because topics that leave with the member must still reach these grains at their next place."""

ANSWERS_POLL_MIN_S: Final = 0.01

ANSWERS_POLL_MAX_S: Final = 0.1
"""Pause between two checks of an activation that owes answers; it doubles up to this."""

LATE_ROUNDS_MAX: Final = 4
"""Rounds in which a leaving member ends activations that others needed for their own end: they may need more."""

STUCK_NAMED_MAX: Final = 3
"""Activations that the log names when many did not stop in time."""

CUT_OFF_MIN_S: Final = 0.25

CUT_OFF_SHARE: Final = 0.1
"""Last part of the time, in which activations that did not stop are cut off one by one. What is left then ends with the
process; none of it can act any more."""

CUT_OFF_AFTER_S: Final = 1.0
"""Longest time that the next activation of an identity waits for a dropped one, which may still be cleaning up."""

SWEEPS_PER_TIMEOUT: Final = 8

SWEEP_MIN_S: Final = 0.01

SWEEP_MAX_S: Final = 60.0

CELLS_PER_STEP: Final = 2_000
"""Activations checked before other tasks of the event loop get a turn."""

DECISION_POLL_S: Final = 0.05
"""Time between two checks of a lease that is in doubt."""

log = get_logger(__name__)


class ActivationStopper:
    """Stops activations, for one activator."""

    def __init__(self, activator: Activator, lookup: IdentityLookup, tasks: ActivationTasks) -> None:
        self._activator = activator
        self._system = activator.system
        self._timeout_s = activator.config.activation_timeout_s
        self._tasks = tasks
        self._lookup = lookup
        self._give_back = lookup.give_back if isinstance(lookup, BulkRelease) else None
        self._releases_at_once = handling_of(lookup.release) is Handling.ASYNC_CANNOT_WAIT
        self.summary = LogSummary(log)
        """Joins the log lines of activations that all end at the same time."""
        self._slices = Slices(activator.system)
        """Thousands of activations are dropped at the same time, and have the same time to end."""
        self._hooks_logged: set[str] = set()
        lease = activator.config.lease
        self._decision_s = lease.renew_interval_s + lease.storage_timeout_s
        self._doubt_began = self._doubt_seen = float("-inf")
        self.own_messages_until = float("-inf")
        self.count = 0
        self._answering: dict[PendingActivation, float] = {}
        """Activations that go on to give their last answers, and since when. They are part of `count`."""
        self._waiting_count = 0

    @property
    def room(self) -> int:
        """Number of activations that may begin to stop now."""
        return STOPPING_MAX - self.count + len(self._answering) + self._waiting_count

    @contextmanager
    def only_waiting(self) -> Iterator[None]:
        """Don't count a stopping activation against `STOPPING_MAX` within this block, in which it only waits."""
        self._waiting_count += 1
        self._tasks.made_progress()
        try:
            yield
        finally:
            self._waiting_count -= 1

    def passivate(self, cell: GrainCell, answers_until: float | None = None) -> None:
        if cell.stop_inline():
            return
        is_active = cell.hosted.active.get(cell.identity) is cell
        pending = self._begin(cell)
        if pending is not None and (is_active or answers_until is None):
            pending.answers_until = answers_until
        elif pending is not None and pending.answers_until is not None and answers_until is not None:
            pending.answers_until = min(pending.answers_until, answers_until)  # the lookup may allow less than a leave
        cell.stop_cell()

    def evict(self, cell: GrainCell) -> None:
        """Deactivate a grain for `max_active`, after the calls in its mailbox. Later calls go to the next activation.

        If the queued calls were handed over too, they would reactivate the grain and evict another one. The grains of a
        burst would then evict each other without running a call.
        """
        if not cell.box:
            self.passivate(cell)
        elif self._begin(cell) is not None:
            cell.post_user(POISON_PILL)

    def lets_answer(self, cell: GrainCell) -> bool:
        """Called by the cell before it stops. True if it goes on for now.

        On a leaving member it goes on while callers wait for its answers, and for `OWN_MESSAGES_S` with its messages to
        itself. A grain that is handed over goes on while it has one-way calls, so that later calls don't overtake them.
        Running `@reentrant` and `@readonly` methods keep it going too, within the same time limits.

        It runs what is in its mailbox, its continuations and timers, and what is sent to its PID. New calls wait for
        the next activation, so that it comes to an end.
        """
        pending = cell.hosted.pending.get(cell.identity)
        if pending is None or pending.cell is not cell or not self._may_answer(pending, cell):
            return False
        if pending not in self._answering:
            self._answering[pending] = self._system.clock.now()
            self._tasks.made_progress()
            self._check_answers(pending, cell, ANSWERS_POLL_MIN_S, None)
        return True

    def _may_answer(self, pending: PendingActivation, cell: GrainCell) -> bool:
        until = pending.answers_until
        if until is None or self._system.clock.now() >= until:
            return False
        if self._activator.closed is None:
            return cell.has_oneway_calls or cell.has_interleaved_methods
        if cell.has_pending_replies:
            return True
        is_early = self._system.clock.now() < self.own_messages_until
        return is_early and (cell.has_follow_ups or cell.has_interleaved_methods)

    def _check_answers(
        self, pending: PendingActivation, cell: GrainCell, pause_s: float, held_since: float | None
    ) -> None:
        """Stop `cell` when it owes no answer any more. `held_since`: the time since which new calls have waited.

        An answer may depend on a new call, or take longer than that can wait. So the activation gets these calls
        after all when one of them has waited for half of its time.
        """
        if pending not in self._answering:
            return
        now = self._system.clock.now()
        if not self._may_answer(pending, cell):
            used_s = now - self._answering.pop(pending)
            if self._activator.closed is None and cell.has_interleaved_methods:
                # New calls have waited for these methods already, so that time counts as part of the time to stop.
                left_s = max(self._timeout_s - used_s, self._timeout_s / 2)
                self._system.loop.call_later(left_s, self._methods_are_late, cell)
            cell.stop_cell()
            return
        if not pending.parked:
            held_since = None
        elif held_since is None:
            held_since = now
        elif any(deadline is not None and deadline - now <= now - held_since for *_, deadline in pending.parked):
            held_since = None
            for item in pending.take_wanted(now):
                deliver(item, cell, self._activator.config)
        check = partial(self._check_answers, pending, cell, min(2 * pause_s, ANSWERS_POLL_MAX_S), held_since)
        self._system.loop.call_later(pause_s, self._slices.add, check)

    def _end_answers(self, pending: PendingActivation) -> None:
        pending.answers_until = None
        self._answering.pop(pending, None)

    def drop(self, activation: Activation, reason: str) -> None:
        """Stop an activation at once, because its grant is lost."""
        if not isinstance(activation, GrainCell) or activation.is_stopped:
            return
        cell = activation
        pending = self._begin(cell)
        if pending is None or pending.dropped:
            return
        pending.dropped = True
        self._end_answers(pending)
        about = {"identity": cell.identity}
        self.summary.warning("activation dropped", about, member=self._system.id, kind=cell.kind, reason=reason)
        self._warn_of_skipped_hook(cell)
        pending.end_timer()
        pending.timer = self._system.loop.call_later(CUT_OFF_AFTER_S, self._slices.add, partial(self._cut_off, cell))
        cell.change_gate(Gate(self._system.clock.boottime))
        cell.stop_cell()
        cell.abort(FencedError(f"{cell.describe()} lost its grant on member {self._system.id}: {reason}"))

    def cell_stopping(self, cell: GrainCell) -> None:
        """Called by the cell before its Stopping turn, whose time is limited."""
        pending = self._begin(cell)
        if pending is None:
            return
        self._end_answers(pending)
        if pending.timer is None:
            pending.timer = self._system.loop.call_later(self._timeout_s, self._is_late, cell)

    def renew_time(self, cell: GrainCell) -> None:
        """Start the time limit again if `cell` is stopping, so that its next step has the full time."""
        pending = cell.hosted.pending.get(cell.identity)
        if pending is None or pending.cell is not cell or pending.phase is not PendingPhase.STOPPING:
            return
        if pending.timer is not None and not pending.dropped:
            pending.end_timer()
            pending.timer = self._system.loop.call_later(self._timeout_s, self._is_late, cell)

    def limit_restart(self, cell: GrainCell) -> asyncio.TimerHandle:
        """Return the timer that ends `cell` if its restart takes too long. The next activation gets what waits."""
        return self._system.loop.call_later(self._timeout_s, self._restart_is_late, cell)

    def _restart_is_late(self, cell: GrainCell) -> None:
        about = {"identity": cell.identity}
        self.summary.warning(
            "restart takes too long, the grain ends", about, member=self._system.id, kind=cell.kind,
            after_s=self._timeout_s,
        )  # fmt: skip
        self._activator.passivate(cell)
        self.cell_stopping(cell)  # now: the cell itself calls it only after its restart

    async def lease_decided(self, cell: GrainCell) -> None:
        """Wait while it is uncertain whether `cell` may still act, so that its last save is not lost needlessly.

        One renewal of the lease decides for all activations that stop, so they wait for the same one. Without an answer
        in time they may not act.
        """
        now = self._system.clock.now
        if now() > self._doubt_seen + self._decision_s:
            self._doubt_began = now()
        while (pending := cell.hosted.pending.get(cell.identity)) is not None and not pending.dropped:
            self._doubt_seen = now()
            if cell.may_act or now() >= self._doubt_began + self._decision_s:
                return
            await asyncio.sleep(DECISION_POLL_S)

    def take_over(self, cell: GrainCell, items: list[Queued], *, first: bool) -> None:
        """Take the messages that `cell` will not run any more, for the next activation.

        `first`: they are older than all requests that wait already.
        """
        pending = cell.hosted.pending.get(cell.identity)
        for message, sender, _, _ in items:
            if type(message) is PoisonPill:
                cell.fail_pill_request(sender)
        items = [item for item in items if type(item[0]) is not PoisonPill]
        if pending is None or pending.cell is not cell:
            for item in items:  # sent to a cell that ended long ago
                refuse(item, cell.refusal(), self._system)
            return
        pending.has_leftovers |= bool(items)
        if first:
            pending.park_first(items)
        else:
            for item in items:
                pending.park(item)

    def cell_stopped(self, cell: GrainCell) -> None:
        """Called by the cell after its Stopped turn: release the grant, then look at waiting requests."""
        pending = self._begin(cell)
        if pending is None:
            return
        pending.end_timer()
        self._end_answers(pending)
        left = self._activator.closed is not None
        if pending.has_started:
            reason = "handed over" if cell.identity in cell.hosted.failures else "released"
            cell.hosted.ended["lease lost" if pending.dropped else "member left" if left else reason] += 1
        if (cache := cell.hosted.idempotency_caches.pop(cell.identity, None)) is not None:
            cache.close()
        if pending.dropped:
            self._refuse_overtaken(pending, cell)
            self._released(pending)
        elif self._give_back is not None:
            self._give_back(cell.cluster_identity, cell.token, partial(self._released, pending))
        elif self._releases_at_once:
            step_to_end(self._lookup.release(cell.cluster_identity, cell.token))
            self._released(pending)
        else:
            self._tasks.spawn(self._release(pending, cell), f"dbgrains release {cell.kind}")

    def _refuse_overtaken(self, pending: PendingActivation, cell: GrainCell) -> None:
        """Give messages of topics back after the grant was lost. Another activation may have handled later ones."""
        for item in pending.take_parked():
            if isinstance(sender := item[1], ReplyTo) and sender.keeps_order:
                sender.fail(cell.refusal())
            else:
                pending.park(item)

    def _begin(self, cell: GrainCell) -> PendingActivation | None:
        """Let requests wait for the next activation. Returns None if `cell` is not the activation of its identity any
        more."""
        hosted = cell.hosted
        identity = cell.identity
        if hosted.active.get(identity) is cell:
            del hosted.active[identity]
            pending = hosted.pending[identity] = PendingActivation(hosted, identity, PendingPhase.STOPPING, cell)
            self.count += 1
            return pending
        found = hosted.pending.get(identity)
        if found is None or found.cell is not cell:
            return None
        if found.phase is not PendingPhase.STOPPING:
            found.phase = PendingPhase.STOPPING
            found.end_timer()
            self.count += 1
        return found

    def _cut_off(self, cell: GrainCell) -> None:
        """Let the next activation start. The dropped one may clean up within the usual time for stopping."""
        cell.cut_off()
        self._system.loop.call_later(self._timeout_s, self._slices.add, partial(self._is_late, cell))

    def _warn_of_skipped_hook(self, cell: GrainCell) -> None:
        """Warn once per kind if a dropped grain has only `on_stopping`, which was not called.

        Connections that it closes there now stay open.
        """
        grain = getattr(cell.actor, "grain", None)
        if cell.kind in self._hooks_logged or not isinstance(grain, GrainBase):
            return
        cls = type(grain)
        if cls.on_stopping is not GrainBase.on_stopping and cls.on_stopped is GrainBase.on_stopped:
            self._hooks_logged.add(cell.kind)
            log.warning(
                "on_stopping is left out", member=self._system.id, kind=cell.kind, identity=cell.identity,
                help="the grain has lost its lease and must not save; what it has opened is to be closed in on_stopped",
            )  # fmt: skip

    def _methods_are_late(self, cell: GrainCell) -> None:
        """Cancel only interleaved methods: other turns and `on_stopping` have their usual time."""
        if cell.is_draining_methods:
            self._is_late(cell)

    def _is_late(self, cell: GrainCell) -> None:
        """Cancel what keeps `cell` from stopping. The next step of its stop gets the same time."""
        if cell.actor is None:
            return  # the cell was cut off, and has cleaned up since
        self.renew_time(cell)
        self.summary.warning(
            "grain does not stop, its turn is cancelled",
            {"identity": cell.identity},
            member=self._system.id,
            kind=cell.kind,
            after_s=self._timeout_s,
        )
        late = f"{cell.describe()} did not stop within {self._timeout_s:g} s"
        cell.cancel_awaited(RequestCancelledError(late, outcome=Outcome.MAY_HAVE_RUN))

    async def _release(self, pending: PendingActivation, cell: GrainCell) -> None:
        try:
            await self._lookup.release(cell.cluster_identity, cell.token)
        except Exception as error:  # noqa: BLE001  a lookup must not raise here; the grain has stopped all the same
            about = {"identity": cell.identity}
            self.summary.error("release failed", about, error, member=self._system.id, kind=cell.kind)
        finally:
            self._released(pending)

    def _released(self, pending: PendingActivation) -> None:
        """Continue after the release. Callers are told only now: earlier they would have found the grant taken."""
        activator, hosted = self._activator, pending.hosted
        activator.count -= 1
        self.count -= 1
        self._tasks.made_progress()
        if pending.parked and pending.error is None:
            if activator.closed is not None:
                pending.error = activator.leaving(pending)
            elif hosted.failures:  # it was handed over
                pending.error = self._next_place(pending)
        if pending.error is not None:
            activator.starting.fail(pending, pending.error)
        elif not pending.is_wanted(self._system.clock.now()):
            del hosted.pending[pending.identity]
        elif not hosted.may_start_again(pending.identity, pending.parked[0], self._system.loop):
            what = f"grain {hosted.name}/{pending.identity:.80}"
            activator.starting.fail(
                pending, ActivationFailedError(f"{what} ended several times before it had run a call that waits for it")
            )
        else:
            again = hosted.pending[pending.identity] = PendingActivation(
                hosted, pending.identity, PendingPhase.ADMITTING
            )
            again.park_first(pending.take_parked())
            again.has_leftovers = pending.has_leftovers
            activator.starting.admit(again)

    def _next_place(self, pending: PendingActivation) -> DbgrainsError | None:
        """Return the error that leads the waiting callers of a grain that was handed over to its next member."""
        hosted, identity = pending.hosted, pending.identity
        if all(isinstance(sender, ReplyTo) for _, sender, _, _ in pending.parked):
            return hosted.recent_failure(identity, self._system.clock.now())
        hosted.failures.pop(identity, None)  # a message without a sender can't be sent on: the grain starts here again
        return None


async def sweep_idle(activator: Activator, hosted: HostedKind, idle_timeout_s: float) -> None:
    """End the activations of one kind that were idle for `idle_timeout_s`. Runs until cancelled.

    There is one such task per kind, and no timer per grain. An activation notes the time of the system's coarse clock
    when a turn begins, and again after a turn that had to wait. That time is at most one sweep old, so an activation
    ends between one and about one and a quarter timeouts after its last turn. Messages count through the turns they
    cause, unless the grain has sent them to itself. One with something to do is left to a later sweep.
    """
    coarse = activator.system.coarse
    pause_s = min(SWEEP_MAX_S, max(SWEEP_MIN_S, idle_timeout_s / SWEEPS_PER_TIMEOUT))
    coarse.refresh()
    while True:
        # The pause is random. With a fixed one, a grain with a timer could be at work in every sweep.
        await asyncio.sleep(pause_s * activator.system.random.uniform(0.5, 1.0))
        used_before = coarse.refresh() - idle_timeout_s - pause_s
        for number, (identity, cell) in enumerate(list(hosted.active.items()), start=1):
            # `may_act`: the grain may want to save something when it ends.
            is_idle = cell.idle_since < used_before and cell.is_idle and not cell.has_pending_replies
            if is_idle and cell.may_act and identity not in hosted.kind.always:
                activator.passivate(cell)
            if number % CELLS_PER_STEP == 0:
                await asyncio.sleep(0)


async def drain(
    activator: Activator, reason: str, until: float, successor: Callable[[str, str], Member | None] | None = None
) -> int:
    """End all activations by `until`. Returns the number of those that had to be cut off.

    A request for an identity that was released is sent on to its `successor`, if that is known. If there is none, the
    activations that end may still call others, which are started again for that. Those end in later rounds.
    """
    now = activator.system.clock.now
    cut_off_until, time_s = until, until - now()
    until -= min(max(CUT_OFF_SHARE * time_s, CUT_OFF_MIN_S), time_s / 2)
    cancel_at = until - (until - now()) * CANCEL_SHARE
    answers_until = now() + (until - now()) * ANSWERS_SHARE
    activator.stopping.own_messages_until = now() + OWN_MESSAGES_S
    activator.close(reason, successor)
    activator.starts_late = True
    running: deque[GrainCell] = deque()
    rounds, look_at = 0, now() + OWN_MESSAGES_S
    cancelled = False
    while (not activator.is_quiet or activator.has_calls_left) and (left_s := until - now()) > 0:
        if now() >= cancel_at and not cancelled:
            cancelled = True
            _cancel_turns(activator, reason)
        if not running:  # again: what was still starting has become active meanwhile
            active = [cell for hosted in activator.kinds.values() for cell in hosted.active.values()]
            running.extend(cell for cell in active if cell not in activator.late)
            if active and not running and not activator.stopping.count:
                rounds += 1
                activator.starts_late = rounds < LATE_ROUNDS_MAX
                activator.late.clear()
                running.extend(active)
        if now() >= look_at:
            look_at = now() + OWN_MESSAGES_S
            running = await _stop_busy(activator, running, answers_until)
        for _ in range(min(len(running), activator.stopping.room, STOPS_PER_STEP)):
            activator.passivate(running.popleft(), answers_until)
        if running and activator.stopping.room > 0:
            await asyncio.sleep(0)
        elif not activator.is_quiet:
            wait_s = left_s if cancelled else min(left_s, cancel_at - now())
            wait_s = min(wait_s, look_at - now()) if running else wait_s
            await activator.progress(max(wait_s, ANSWERS_POLL_MIN_S))  # a clock may not show a shorter time
        elif activator.has_calls_left:
            await asyncio.sleep(min(left_s, ANSWERS_POLL_MIN_S))
    stuck = await _cut_off_all(activator, reason, cut_off_until)
    await activator.give_up()
    activator.stopping.summary.close()
    return stuck


async def _stop_busy(activator: Activator, cells: deque[GrainCell], answers_until: float) -> deque[GrainCell]:
    """Stop the busy ones of `cells`, even if `STOPPING_MAX` are stopping already. Returns the idle ones.

    Otherwise they would begin more calls while they wait, and have no time left to finish them.
    """
    idle: deque[GrainCell] = deque()
    for number, cell in enumerate(cells, 1):
        if cell.is_idle:
            idle.append(cell)
        else:
            activator.passivate(cell, answers_until)
        if number % STOPPING_MAX == 0:
            await asyncio.sleep(0)
    return idle


async def _cut_off_all(activator: Activator, reason: str, until: float) -> int:
    """End the activations that have not stopped in time. Returns their number."""
    by_kind = {hosted.name: cells for hosted in activator.kinds.values() if (cells := cells_of([hosted]))}
    shut = Gate(activator.system.clock.boottime)
    for kind, cells in by_kind.items():
        log.error(
            "grains did not stop", member=activator.system.id, kind=kind, count=len(cells),
            waiting_messages=sum(len(cell.box or ()) for cell in cells),
            identities=[cell.identity for cell in cells[:STUCK_NAMED_MAX]],
        )  # fmt: skip
    busy: list[GrainCell] = []
    idle: list[GrainCell] = []
    for number, cell in enumerate((cell for cells in by_kind.values() for cell in cells), 1):
        cell.change_gate(shut)  # all of them first, however long the rest takes
        (idle if cell.is_idle else busy).append(cell)
        if number % CELLS_PER_STEP == 0:
            await asyncio.sleep(0)
    stuck = busy + idle
    for number, cell in enumerate(stuck, 1):
        activator.drop(cell, reason)
        cell.cut_off()
        if number % STOPS_PER_STEP == 0:
            await asyncio.sleep(0)
            if activator.system.clock.now() > until:
                break
    return len(stuck)


def _cancel_turns(activator: Activator, reason: str) -> None:
    for cell in activator.cells():
        if cell.is_idle:
            continue
        if isinstance(cell.message, Stopping | Stopped) and not cell.hosted.kind.drains_itself:
            hook = "on_stopping" if isinstance(cell.message, Stopping) else "on_stopped"
            activator.system.summary.warning(  # no caller gets the error
                f"{hook} cancelled, because it took too long",
                {"identity": cell.identity},
                member=activator.system.id,
                kind=cell.kind,
            )
        cell.cancel_awaited(
            RequestCancelledError(
                f"member {activator.system.id} leaves ({reason}) and the turn of {cell.describe()} took too long",
                outcome=Outcome.MAY_HAVE_RUN,
            )
        )


def fence(activator: Activator, reason: str) -> int:
    """Start nothing more, and block the effects of all activations at once. Returns their number."""
    activator.close(reason)
    shut = Gate(activator.system.clock.boottime)
    cells = activator.cells()
    for cell in cells:
        cell.change_gate(shut)
    return len(cells)


async def drop(activator: Activator, reason: str) -> None:
    """End all activations without releasing their grants, some in each iteration of the event loop."""
    fence(activator, reason)
    cells = activator.cells()
    for start in range(0, len(cells), STOPS_PER_STEP):
        for cell in cells[start : start + STOPS_PER_STEP]:
            activator.drop(cell, reason)
        await asyncio.sleep(0)
    activator.stopping.summary.close()
