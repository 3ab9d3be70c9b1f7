"""Deactivation of one grain, from the decision to the release of its grant. `pending_activation` has the phases.

A grain is deactivated when it is idle (`collector`), evicted for `max_active`, migrated, or when its member leaves
(`drain`). The grain itself, the lookup and operators can deactivate it too. All of these call `passivate`, after which
new requests queue for the next activation. The cell reports its progress through `cell_stopping` and `cell_stopped`.
Each step of a stop has `activation_timeout_s`, after which whatever the grain awaits is cancelled.

A grain that has lost its lease is dropped instead (`drop`): its effects are blocked immediately, and `on_stopping` is
skipped.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Final

from dbgrains.actor.fence import Fence
from dbgrains.actor.messages import POISON_PILL, PoisonPill, Stopping
from dbgrains.actor.process import ReplyTo
from dbgrains.actor.scheduler.budget import Slices
from dbgrains.actor.timers import timer_of
from dbgrains.concurrency.awaitables import step_to_end
from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.activation.delivery import deliver, reject
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.lifecycle.deferred_releases import DeferredReleases
from dbgrains.core.activation.lifecycle.lost_work import LostWork
from dbgrains.core.activation.lifecycle.pending_work import (
    has_follow_ups,
    has_oneway_calls,
    has_stopping_hook,
    has_unsaved_state,
    is_draining_methods,
)
from dbgrains.core.activation.lifecycle.waiting_calls import CALLERS_POLL_S, WaitingCalls
from dbgrains.core.activation.pending_activation import ACTIVATING, PendingActivation, Phase
from dbgrains.core.activation.turns.queries import has_interleaved_methods
from dbgrains.core.grains.context import GrainBase
from dbgrains.errors import ActivationFailedError, DbgrainsError, FencedError, Outcome, RequestCancelledError
from dbgrains.interfaces.plugins import BulkRelease
from dbgrains.logs.log_summary import LogSummary
from dbgrains.logs.logger import get_logger
from dbgrains.util.backoff import backoff_s
from dbgrains.util.can_wait import Handling, handling_of
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.core.activation.activator import Activator
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.grains.context import ActivationContext
lazy from dbgrains.interfaces.plugins import Activation, IdentityLookup

DRAIN_POLL_MIN_S: Final = 0.01

DRAIN_POLL_MAX_S: Final = 0.1
"""The interval between checks of a draining activation doubles up to this."""

CUT_OFF_AFTER_S: Final = 1.0
"""The longest time that the next activation waits for a fenced one to clean up."""

LEASE_POLL_S: Final = 0.05

log = get_logger(__name__)


def _any_used_half_its_time(items: Iterable[Queued], waiting_since: float, now: float) -> bool:
    """True if one of these messages has waited for at least as long as it has left until its deadline."""
    return any(deadline is not None and deadline - now <= now - waiting_since for *_, deadline in items)


class ActivationStopper:
    """Deactivates this member's grains. While a grain stops, its `PendingActivation` has its phase, and *parks*
    (queues) new requests. They proceed once the *grant*, this member's right to host the grain, is released.
    """

    def __init__(self, activator: Activator, lookup: IdentityLookup) -> None:
        self._activator = activator
        self._system = activator.system
        self._timeout_s = activator.config.activation_timeout_s
        self._lookup = lookup
        self._release_in_batch = lookup.give_back if isinstance(lookup, BulkRelease) else None
        self._releases_inline = handling_of(lookup.release) is Handling.ASYNC_CANNOT_WAIT
        self.deferred = DeferredReleases(activator.kinds, lookup, activator.starting.abandon)
        self.lost_work = LostWork(activator, activator.cells)
        """Tracks whether a shutdown has lost pending saves or `on_stopping` hooks."""
        self.summary = LogSummary(log)
        self._slices = Slices(activator.system.time_budget)
        """Spreads the timeouts of thousands of activations, which expire together, over event-loop iterations."""
        self._kinds_warned_of_skipped_hook: set[str] = set()
        self._outage_began_at = self._outage_seen_at = -inf
        """When `wait_for_lease` first and last saw the lease in doubt."""
        self.follow_ups_until: float = -inf
        """Until when the grains of a leaving member still run their messages to themselves."""
        self.hooks_until = -inf
        """Until when the `on_stopping` hooks of a leaving member run, whatever their usual timeout."""
        self.count = 0
        """Activations between the start of their deactivation and their release."""
        self._draining: dict[PendingActivation, float] = {}
        """The draining activations that have postponed their stop, and since when."""
        self._waiting_count = 0
        """The stopping activations inside `only_waiting`, which do not keep a shutdown from stopping others."""

    @property
    def working_count(self) -> int:
        """Stopping activations, without those that only wait or have postponed their stop."""
        return self.count - len(self._draining) - self._waiting_count

    @contextmanager
    def only_waiting(self) -> Iterator[None]:
        """Leave a stopping activation out of `working_count` in this block, so that a drain can stop others."""
        self._waiting_count += 1
        self._activator.tasks.made_progress()
        try:
            yield
        finally:
            self._waiting_count -= 1

    # --- starting a deactivation --------------------------------------------------------------------------

    def passivate(self, cell: GrainCell, drain_until: float | None = None) -> None:
        """Deactivate a grain after its current turn, or let it finish accepted work until `drain_until`."""
        if cell.try_stop_inline():
            return
        was_active = cell.hosted.active.get(cell.identity) is cell
        # From here on, new requests are parked. Only an active grain enters this phase; a stopping one keeps its own.
        pending = self._make_pending(cell, Phase.STOPPING if drain_until is None else Phase.DRAINING)
        if pending is not None and pending.phase is Phase.DRAINING:
            if drain_until is None:  # an earlier request has let it drain, but this one does not
                self._advance(pending, Phase.STOPPING)
            elif was_active:
                pending.drain_until = drain_until
            else:  # it was already draining, and a second request can only shorten that
                pending.drain_until = min(pending.drain_until, drain_until)
        cell.stop_cell()  # the cell asks `keeps_draining` before it stops

    def evict_excess(self, hosted: HostedKind, newest: GrainCell | None = None) -> None:
        """Evict grains other than `newest`, down to `max_active`."""
        limit = hosted.kind.max_active
        while limit is not None and len(hosted.active) - len(hosted.saving_for_eviction) > limit:
            if (victim := hosted.eviction_candidate(newest)) is None:
                break
            self.evict(victim)

    def evict(self, cell: GrainCell) -> None:
        """Evict a grain for `max_active`. It saves first: a stopping grain serves no calls while it retries."""
        saves = self._activator.write_behind
        if saves is not None and has_unsaved_state(cell):
            cell.hosted.saving_for_eviction.add(cell)
            saves.save_soon(cell)  # which then calls `deactivate_for_capacity`
        else:
            self.deactivate_for_capacity(cell)

    def deactivate_for_capacity(self, cell: GrainCell) -> None:
        """Deactivate a grain for `max_active`, after the calls in its mailbox. Later calls go to the next activation.

        If the queued calls were handed over too, they would reactivate the grain and evict another one. The grains of a
        burst would then evict each other without running a call.
        """
        if not cell.box:
            self.passivate(cell)
        elif self._make_pending(cell) is not None:
            cell.post_user(POISON_PILL)

    def drop(self, activation: Activation, reason: str) -> None:
        """Stop an activation that this member no longer owns.

        It is fenced before its turns are cancelled, so that their cleanup code can neither reply nor save.
        """
        if not isinstance(activation, GrainCell) or activation.is_stopped:
            return
        cell = activation
        pending = self._make_pending(cell)
        if pending is None or pending.phase in (Phase.FENCED, Phase.RELEASING):
            return
        self._advance(pending, Phase.FENCED)
        about = {"identity": cell.identity}
        self.summary.warning(
            "activation dropped", about, member=self._system.id, kind=cell.kind, reason=reason,
            help="the grain is stopped immediately, and its unsaved changes are lost; its next call reactivates it",
        )  # fmt: skip
        self._warn_of_skipped_hook(cell)
        self.lost_work.record_hook(cell)
        # A grain that ignores its cancellation must not block the next activation for long.
        pending.set_timer(self._system.loop.call_later(CUT_OFF_AFTER_S, self._slices.add, partial(self._cut_off, cell)))
        cell.change_fence(Fence(self._system.clock.boottime))  # a lease that is never valid
        cell.stop_cell()
        cell.abort(
            FencedError(f"{cell.describe()} was deactivated: member {self._system.id} no longer owns it ({reason})")
        )

    def _make_pending(self, cell: GrainCell, phase: Phase = Phase.STOPPING) -> PendingActivation | None:
        """Make requests queue for the next activation. Returns None if another cell has already replaced `cell`.

        An active grain enters `phase`, and a starting one STOPPING. Both now `count` as stopping, until `_released`. A
        grain that is already stopping is unchanged, so this may be called repeatedly.
        """
        hosted, identity = cell.hosted, cell.identity
        if hosted.active.get(identity) is cell:
            del hosted.active[identity]
            hosted.saving_for_eviction.discard(cell)
            self.count += 1
            hosted.pending[identity] = PendingActivation(hosted, identity, phase, cell)
        pending = hosted.pending_of(cell)
        if pending is not None and pending.phase in ACTIVATING:
            pending.advance(Phase.STOPPING)
            self.count += 1
        return pending

    def _advance(self, pending: PendingActivation, phase: Phase) -> None:
        self._draining.pop(pending, None)
        pending.advance(phase)

    # --- DRAINING -----------------------------------------------------------------------------------------
    #
    # A draining grain runs its mailbox, continuations and timers, and messages to its PID. New calls queue for the
    # next activation, so its work runs out. It keeps draining, until `drain_until` at the latest, while:
    #
    #   it migrates          it has one-way calls, which later calls must not overtake, or interleaved methods
    #   its member leaves    callers wait for its replies; or, until `follow_ups_until`, it has messages to itself or
    #                        interleaved methods
    #
    # These conditions are polled: a caller that times out or a sender that is garbage collected raises no event.

    def keeps_draining(self, cell: GrainCell) -> bool:
        """Called by a cell that is about to stop. True postpones the stop."""
        pending = cell.hosted.pending_of(cell)
        if pending is None or not self._has_work(pending, cell):
            return False
        if pending not in self._draining:
            self._draining[pending] = self._system.clock.now()
            self._activator.tasks.made_progress()
            self._poll_drain(pending, cell, poll_count=0, parked_since=None)
        return True

    def _has_work(self, pending: PendingActivation, cell: GrainCell) -> bool:
        now = self._system.clock.now()
        if pending.phase is not Phase.DRAINING or now >= pending.drain_until:
            return False
        if self._activator.closed is None:  # the member stays, so the grain is migrating
            return has_oneway_calls(cell) or has_interleaved_methods(cell)
        if cell.has_pending_replies:
            return True
        return now < self.follow_ups_until and (has_follow_ups(cell) or has_interleaved_methods(cell))

    def _poll_drain(
        self, pending: PendingActivation, cell: GrainCell, poll_count: int, parked_since: float | None
    ) -> None:
        """Poll a grain that is *draining*, or finishing the work that it has accepted, and stop it once that is done.

        New calls are *parked* (queued) for the next activation. But the work may depend on one of them, or take longer
        than they can wait. So once a parked call has used half of its time, they are all delivered to this activation.
        `parked_since` is the time of the first poll that found them, and None while there are none.
        """
        if pending not in self._draining:  # something else has ended the drain
            return
        now = self._system.clock.now()
        if not self._has_work(pending, cell):
            started_at = self._draining.pop(pending)
            self._stop_after_drain(cell, drained_s=now - started_at)
            return
        if not pending.parked:
            parked_since = None
        elif parked_since is None:
            parked_since = now
        elif _any_used_half_its_time(pending.parked, parked_since, now):
            for item in pending.take_unexpired(now):
                deliver(item, cell)
            parked_since = None
        interval_s = backoff_s(poll_count, first_s=DRAIN_POLL_MIN_S, max_s=DRAIN_POLL_MAX_S, jitter=0.0, random=0.0)
        next_poll = partial(self._poll_drain, pending, cell, poll_count + 1, parked_since)
        self._system.caller_sweep.add(next_poll, interval_s)

    def _stop_after_drain(self, cell: GrainCell, drained_s: float) -> None:
        """Stop a grain that has finished its accepted work, or has run out of time for it after `drained_s`."""
        is_migrating = self._activator.closed is None  # otherwise the whole member is shutting down
        if is_migrating and has_interleaved_methods(cell):
            # The drain has timed out while methods, such as `@reentrant` ones, still run. New calls have already
            # waited for them, so the drain counts toward the stop timeout. The methods get at least half of it.
            left_s = max(self._timeout_s - drained_s, self._timeout_s / 2)
            self._system.loop.call_later(left_s, self._methods_timed_out, cell)
        cell.stop_cell()

    # --- STOPPING and FENCED ------------------------------------------------------------------------------

    def cell_stopping(self, cell: GrainCell) -> None:
        """Called by the cell before its Stopping turn. Starts the stop timeout."""
        pending = self._make_pending(cell)
        if pending is not None and pending.phase is Phase.DRAINING:
            self._advance(pending, Phase.STOPPING)
        if pending is not None and pending.timer is None:
            pending.timer = self._system.loop.call_later(self._timeout_s, self._timed_out, cell)
            if pending.limits_methods and has_interleaved_methods(cell):
                self._system.loop.call_soon(self._poll_callers, pending, cell, WaitingCalls(pending, cell))

    def limit_methods(self, cell: GrainCell) -> None:
        """Keep the interleaved methods of a stopping grain from making a call to its next activation time out.

        They are cancelled shortly before that would happen. Otherwise they have the usual stop timeout.
        """
        pending = cell.hosted.pending_of(cell)
        if pending is not None:
            pending.limits_methods = True

    def _poll_callers(self, pending: PendingActivation, cell: GrainCell, calls: WaitingCalls) -> None:
        """Poll until the interleaved methods of a stopping grain have ended, or must be cancelled for a call."""
        if pending.phase is not Phase.STOPPING or not is_draining_methods(cell):
            return
        if calls.is_about_to_time_out(self._system.clock.now()):
            self.restart_stop_timeout(cell)  # the rest of the stop gets the full time
            event = "interleaved methods cancelled, because a call waits for the next activation"
            self.summary.warning(event, {"identity": cell.identity}, member=self._system.id, kind=cell.kind)
            text = f"{cell.describe()} was deactivated, and another call was waiting for this method to end"
            cell.cancel_awaited(RequestCancelledError(text, outcome=Outcome.MAY_HAVE_RUN))
            return
        self._system.loop.call_later(CALLERS_POLL_S, self._poll_callers, pending, cell, calls)

    def restart_stop_timeout(self, cell: ActivationContext) -> None:
        """Restart the stop timeout, if it is running, so that the next step of the stop has the full time."""
        pending = self._activator.kinds[cell.kind].pending_of(cell)
        if pending is not None and pending.phase is Phase.STOPPING and pending.timer is not None:
            assert pending.cell is not None
            pending.set_timer(self._system.loop.call_later(self._timeout_s, self._timed_out, pending.cell))

    def limit_restart(self, cell: GrainCell) -> asyncio.TimerHandle:
        """Start the timer that deactivates `cell` if its restart takes too long."""
        return self._system.loop.call_later(self._timeout_s, self._restart_timed_out, cell)

    def is_dropped(self, cell: ActivationContext) -> bool:
        """True if a stopping grain has lost its grant, so that no lease renewal lets it act again."""
        pending = self._activator.kinds[cell.kind].pending_of(cell)
        return pending is None or pending.phase is Phase.FENCED

    def record_lost_saves(self) -> None:
        self.lost_work.record_saves()

    async def wait_for_lease(self, cell: GrainCell) -> None:
        """Wait for the next lease renewal, so that `on_stopping` is not skipped because of a brief outage.

        One renewal decides for all stopping activations, so they share one deadline instead of each waiting in turn.
        A grain with pending saves has no deadline: it waits until it is dropped, or its member's shutdown times out.
        """
        now = self._system.clock.now
        lease = self._activator.config.lease
        timeout_s = lease.renew_interval_s + lease.storage_timeout_s
        # Every waiting grain refreshes `_outage_seen_at`. If none has done so for a while, this is a new outage.
        is_new_outage = now() > self._outage_seen_at + timeout_s
        if is_new_outage:
            self._outage_began_at = self._outage_seen_at = now()
        while not self.is_dropped(cell):
            self._outage_seen_at = now()
            if cell.may_act:  # the lease was renewed
                return
            if has_unsaved_state(cell):
                self.restart_stop_timeout(cell)
            elif now() >= self._outage_began_at + timeout_s:
                self.lost_work.record_hook(cell)  # its `on_stopping` will be skipped
                return
            await asyncio.sleep(LEASE_POLL_S)

    def requeue(self, cell: GrainCell, items: list[Queued], *, first: bool) -> None:
        """Park messages that `cell` will not run, for the next activation. `first` puts them ahead of parked ones."""
        for message, sender, _, _ in items:
            if type(message) is PoisonPill:
                cell._fail_pill_request(sender)
        # A pill and a tick of the grain's own timer are meant for this activation only.
        items = [item for item in items if type(item[0]) is not PoisonPill and timer_of(item[2]) is None]
        pending = cell.hosted.pending_of(cell)
        if pending is None:  # the cell was released long ago
            for item in items:
                reject(item, cell.rejection(), self._system)
        elif items:
            pending.has_leftovers = True
            if first:
                pending.park_first(items)
            else:
                for item in items:
                    pending.park(item)

    def _restart_timed_out(self, cell: GrainCell) -> None:
        self._warn("restart timed out, deactivating the grain", cell)
        self.passivate(cell)
        self.cell_stopping(cell)  # the cell itself would call this only after its restart

    def _methods_timed_out(self, cell: GrainCell) -> None:
        """Cancel only interleaved methods. Other turns and `on_stopping` keep their usual timeout."""
        if is_draining_methods(cell):
            self._timed_out(cell)

    def _timed_out(self, cell: GrainCell) -> None:
        if cell.actor is None:
            return  # the cell was cut off, and has finished its cleanup
        self.restart_stop_timeout(cell)
        is_in_hook = isinstance(cell.message, Stopping) and has_stopping_hook(cell)
        if is_in_hook and self._system.clock.now() < self.hooks_until:
            return  # the drain cancels it
        self._warn("grain does not stop, its turn is cancelled", cell)
        if isinstance(cell.message, Stopping):
            self.lost_work.record_hook(cell)
        text = f"{cell.describe()} did not stop within {self._timeout_s:g} s"
        cell.cancel_awaited(RequestCancelledError(text, outcome=Outcome.MAY_HAVE_RUN))

    def _cut_off(self, cell: GrainCell) -> None:
        """Let the next activation start. The fenced one may continue its cleanup for the usual stop timeout."""
        cell.cut_off()
        self._system.loop.call_later(self._timeout_s, self._slices.add, partial(self._timed_out, cell))

    def _warn(self, event: str, cell: GrainCell) -> None:
        about = {"identity": cell.identity}
        self.summary.warning(event, about, member=self._system.id, kind=cell.kind, after_s=self._timeout_s)

    def _warn_of_skipped_hook(self, cell: GrainCell) -> None:
        """Warn once per kind if a fenced grain has `on_stopping` but no `on_stopped`: it may leak connections."""
        grain = grain_in(cell)
        if cell.kind in self._kinds_warned_of_skipped_hook or not isinstance(grain, GrainBase):
            return
        cls = type(grain)
        if cls.on_stopping is not GrainBase.on_stopping and cls.on_stopped is GrainBase.on_stopped:
            self._kinds_warned_of_skipped_hook.add(cell.kind)
            log.warning(
                "on_stopping is left out", member=self._system.id, kind=cell.kind, identity=cell.identity,
                help="the grain lost its lease and must not save; close connections and files in on_stopped",
            )  # fmt: skip

    # --- RELEASING ----------------------------------------------------------------------------------------

    def cell_stopped(self, cell: GrainCell) -> None:
        """Called by the cell when its grain has stopped. Releases the grant, so that any member can activate the grain.

        `_released` then handles the parked requests. A leaving member may defer the release, and a *fenced* grain has
        already lost its grant.
        """
        is_member_leaving = self._activator.closed  # the reason, or None
        if is_member_leaving and self.deferred.is_supported and cell.hosted.active.get(cell.identity) is cell:
            # The grain is still listed as active, so it has stopped synchronously, and no request waits for it.
            self.remove_active(cell)  # its grant is released later, together with the others
            return
        pending = self._make_pending(cell)
        if pending is None or pending.phase is Phase.RELEASING:  # its release has finished, or is in progress
            return
        hosted = cell.hosted
        is_fenced = pending.phase is Phase.FENCED
        if pending.was_active:  # count the deactivation for the metrics
            if is_fenced:
                reason = "lease lost"
            elif self._activator.closed is not None:
                reason = "member left"
            elif cell.identity in hosted.failures:  # a migrating grain's callers get a redirect, stored as a failure
                reason = "handed over"
            else:
                reason = "released"
            hosted.ended[reason] += 1
        hosted.idempotency_caches.close(cell.identity)
        if is_fenced:
            pending.set_timer(None)
            self._reject_ordered(pending, cell)  # topic messages: another member may have handled later ones
            self._released(pending)
            return
        self._advance(pending, Phase.RELEASING)
        # Call the lookup in the cheapest way that it supports: in a batch, inline, or else in a task.
        if self._release_in_batch is not None:
            self._release_in_batch(cell.cluster_identity, cell.token, partial(self._released, pending))
        elif self._releases_inline:
            step_to_end(self._lookup.release(cell.cluster_identity, cell.token))
            self._released(pending)
        else:
            self._activator.tasks.spawn(self._release(pending, cell), f"dbgrains release {cell.kind}")

    def remove_active(self, cell: GrainCell) -> None:
        """Remove a stopped or fenced grain from a leaving member, and defer the release of its grant."""
        hosted = cell.hosted
        del hosted.active[cell.identity]
        hosted.ended["member left"] += 1
        hosted.idempotency_caches.close(cell.identity)
        self._activator.count -= 1
        self._activator.tasks.made_progress()
        self.deferred.add(cell)

    def _reject_ordered(self, pending: PendingActivation, cell: GrainCell) -> None:
        """Return topic messages to their senders: an activation on another member may have handled later ones."""
        for item in pending.take_parked():
            _, sender, _, _ = item
            if isinstance(sender, ReplyTo) and sender.keeps_order:
                sender.fail(cell.rejection())
            else:
                pending.park(item)

    async def _release(self, pending: PendingActivation, cell: GrainCell) -> None:
        try:
            await self._lookup.release(cell.cluster_identity, cell.token)
        except Exception as error:  # noqa: BLE001  a bug in the lookup; the grain has stopped regardless
            about = {"identity": cell.identity}
            self.summary.error("release failed", about, error, member=self._system.id, kind=cell.kind)
        finally:
            self._released(pending)

    def _released(self, pending: PendingActivation) -> None:
        """Redirect or fail the parked requests, or reactivate the grain for them.

        Callers are redirected only now. Before the release, their next member would have found the grant taken.
        """
        activator, hosted, identity = self._activator, pending.hosted, pending.identity
        activator.count -= 1  # all activations of this member
        self.count -= 1  # those that are stopping
        activator.tasks.made_progress()
        error = pending.error or (self._redirect(pending) if pending.parked else None)
        if error is not None:
            activator.starting.fail(pending, error)
            return
        pending.purge_expired(self._system.clock.now())
        if not pending.parked:
            del hosted.pending[identity]
        elif not hosted.may_reactivate(identity, next(iter(pending.parked)), self._system.loop):  # an endless loop
            text = f"grain {hosted.name}/{identity:.80} was deactivated repeatedly before it could run this call"
            activator.starting.fail(pending, ActivationFailedError(text))
        else:  # start the next activation, and hand it the requests in their order
            following = hosted.pending[identity] = PendingActivation(hosted, identity, Phase.CLAIMING)
            following.park_first(pending.take_parked())
            following.has_leftovers = pending.has_leftovers
            activator.starting.claim(following)

    def _redirect(self, pending: PendingActivation) -> DbgrainsError | None:
        """The error that sends the parked callers to another member, if this one leaves or the grain migrates."""
        hosted, identity = pending.hosted, pending.identity
        if self._activator.closed is not None:
            return self._activator.not_started(hosted, identity)
        if all(isinstance(sender, ReplyTo) for _, sender, _, _ in pending.parked):
            return hosted.recent_failure(identity, self._system.clock.now())
        hosted.failures.pop(identity, None)  # a message without a sender cannot be redirected, so reactivate here
        return None
