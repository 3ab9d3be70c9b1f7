"""Activation of one grain, from the first request for an inactive identity to the end of its Started turn.

The lookup decides whether this member may activate the identity. All parked requests share the result:

    can_spawn returns False             IdentityRefusedError
    the lookup returns Later            the claim is retried; each request waits until its own deadline
    the lookup returns Elsewhere        MovedError, which redirects the callers
    granted, and the grain starts       the requests are delivered in order
    granted, but the start fails or     the grant is released, then ActivationFailedError, with exponential backoff
      the grain deactivates itself        before the next attempt
    granted, but its storage is down    the same with StorageUnavailableError, which callers retry, on other members
                                          first; a short backoff starts only after several failures

Start with `ActivationStarter.claim`. It calls the lookup in the cheapest way: inline if `admit` never suspends, through
a callback if the lookup batches claims (`BulkLookup`), and otherwise in a task. `can_spawn` and retries also need a
task.
"""

import asyncio
import inspect
from typing import Protocol

from dbgrains.actor.cells.queries import waits_for_worker
from dbgrains.actor.process import ReplyTo, is_abandoned
from dbgrains.concurrency.awaitables import step_to_end
from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.activation.delivery import deliver, reject
from dbgrains.core.activation.hosted_kind import ACTIVE_WARNED
from dbgrains.core.activation.lifecycle.pacing import Pacing
from dbgrains.core.activation.pending_activation import Phase
from dbgrains.core.activation.typed_cell import TypedCell
from dbgrains.errors import (
    ActivationFailedError,
    DbgrainsError,
    GrainError,
    IdentityRefusedError,
    MovedError,
    Outcome,
    StorageUnavailableError,
)
from dbgrains.errors.bugs import is_transient
from dbgrains.errors.failure_text import failure_fields, summary_of
from dbgrains.interfaces.plugins import BulkLookup, Elsewhere, Granted, Later
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ClusterIdentity
from dbgrains.util.can_wait import Handling, handling_of
lazy from dbgrains.core.activation.activator import Activator
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.activation.pending_activation import PendingActivation
lazy from dbgrains.interfaces.plugins import Admission, IdentityLookup

log = get_logger(__name__)


class MigrationHooks(Protocol):
    """Lets a capability move grains to this member, or send their callers elsewhere. Set as `Activator.migration`."""

    def wants(self, pending: PendingActivation, owner: Elsewhere) -> bool:
        """True to call `on_owned_elsewhere` instead of redirecting the callers to `owner`."""
        ...

    async def on_owned_elsewhere(
        self, pending: PendingActivation, owner: Elsewhere, lookup: IdentityLookup
    ) -> Admission:
        """Try to take the grain from `owner`. The result replaces the lookup's."""
        ...

    def on_activation_failed(self, pending: PendingActivation, error: ActivationFailedError) -> None:
        """May redirect some of the parked requests. The remaining ones get `error`."""
        ...


class ActivationStarter:
    """Activates grains on this member: *claims* the identity from the lookup, and starts the grain if that is granted.
    Until then, the grain's `PendingActivation` *parks* (queues) its requests, which all share the outcome.
    """

    def __init__(self, activator: Activator, lookup: IdentityLookup) -> None:
        self._activator = activator
        self._system = activator.system
        self._timeout_s = activator.config.activation_timeout_s
        self._lookup = lookup
        self.now = activator.system.now
        self.claims_inline = handling_of(lookup.admit) is Handling.ASYNC_CANNOT_WAIT
        """True if the lookup's `admit` never suspends."""
        self._claim_in_batch = lookup.ask if isinstance(lookup, BulkLookup) else None
        self.open_claims: set[_Claim] = set()
        self._backoffs: set[asyncio.Future[None]] = set()
        """Cancelling one of these wakes a task that waits to retry its claim."""
        self.pacing = Pacing(activator.system, activator.config.activation_budget, self._claim)

    def close(self) -> None:
        """Stop waiting for the rate limit and for retries, because this member leaves."""
        for backoff in self._backoffs:
            backoff.cancel()
        for pending in self.pacing.close():
            self.abandon(pending)

    def cancel_claims(self) -> None:
        """Abandon the open requests to a `BulkLookup`. The lookup itself releases what it grants afterwards."""
        for claim in list(self.open_claims):
            self.try_close_claim(claim)
            self.abandon(claim.pending)

    # --- CLAIMING -----------------------------------------------------------------------------------------

    def claim(self, pending: PendingActivation) -> None:
        """Request a grant from the lookup as soon as the rate limit allows, then start the activation."""
        if not (self.pacing.is_limiting and self.pacing.try_delay(pending)):
            self._claim(pending)

    def _claim(self, pending: PendingActivation) -> None:
        """Call the lookup in the cheapest way that it supports: in a batch, inline, or else in a task."""
        name = ClusterIdentity(pending.hosted.name, pending.identity)
        lookup_needs_task = self._claim_in_batch is None and not self.claims_inline
        if pending.hosted.kind.can_spawn is not None or lookup_needs_task:
            self._spawn_claim(pending)
        elif self._claim_in_batch is not None:
            claim = _Claim(self, pending)
            self.open_claims.add(claim)
            try:
                self._claim_in_batch(name, claim)
            except Exception as error:  # noqa: BLE001  a bug in a custom lookup must reach the callers
                claim.refused(error)
        else:
            self.claim_inline(pending, name)

    def claim_inline(self, pending: PendingActivation, name: ClusterIdentity) -> None:
        try:
            admission = step_to_end(self._lookup.admit(name))
        except Exception as error:  # noqa: BLE001  the callers get it
            self.claim_failed(pending, error)
        else:
            self.proceed(pending, admission)

    def try_close_claim(self, claim: _Claim) -> bool:
        """Returns False if the claim was already closed, so that its result must be ignored."""
        if claim not in self.open_claims:
            return False
        self.open_claims.remove(claim)
        if self._activator.closed is not None:
            self._activator.tasks.made_progress()
        return True

    def proceed(self, pending: PendingActivation, admission: Admission) -> None:
        """Act on the lookup's first response."""
        migration = self._activator.migration
        if isinstance(admission, Granted):
            self._start(pending, admission)
        elif isinstance(admission, Later) or (migration is not None and migration.wants(pending, admission)):
            self._spawn_claim(pending, admission)
        else:
            self.fail(pending, moved(pending, admission))

    def _spawn_claim(self, pending: PendingActivation, admission: Admission | None = None) -> None:
        name = f"dbgrains activation {pending.hosted.name}"
        self._activator.tasks.spawn(self._claim_in_task(pending, admission), name)

    async def _claim_in_task(self, pending: PendingActivation, admission: Admission | None) -> None:
        """Claim the identity and start the grain. `admission` is the lookup's response, if it was already called."""
        try:
            if admission is None:
                await self._check_spawn(pending.hosted, pending.identity)
            granted = await self._claim_with_retries(pending, admission)
        except asyncio.CancelledError:
            self.abandon(pending)
            raise
        except Exception as error:  # noqa: BLE001  the callers get it
            self.claim_failed(pending, error)
        else:
            if granted is not None:
                self._start(pending, granted)
            else:
                self.abandon(pending)

    async def _claim_with_retries(self, pending: PendingActivation, admission: Admission | None) -> Granted | None:
        """Repeat the claim until the lookup grants it. Returns None if all callers time out or this member leaves.

        `admission` is the lookup's first response, if it was already called. Raises MovedError if another member owns
        the grain, unless a `migration` hook takes the grain from that member.
        """
        name = ClusterIdentity(pending.hosted.name, pending.identity)
        while True:
            if admission is None:
                admission = await self._lookup.admit(name)
            migration = self._activator.migration
            if isinstance(admission, Elsewhere) and migration is not None and migration.wants(pending, admission):
                admission = await migration.on_owned_elsewhere(pending, admission, self._lookup)
            if isinstance(admission, Granted):
                return admission
            if isinstance(admission, Elsewhere):
                raise moved(pending, admission)
            # The response is `Later`, so back off. The wait ends early if the lookup completes its `sooner` future, or
            # if `close` cancels the future, which it finds in `_backoffs`.
            self._fail_expiring(pending, admission)
            backoff = admission.sooner or self._system.loop.create_future()
            self._backoffs.add(backoff)
            try:
                if not pending.parked:
                    return None
                if self._activator.closed is None:
                    await asyncio.wait((backoff,), timeout=admission.retry_after_s)
            finally:
                self._backoffs.discard(backoff)
                backoff.cancel()
            if self._activator.closed is not None:
                return None
            admission = None

    async def _check_spawn(self, hosted: HostedKind, identity: str) -> None:
        """Raise the error for the parked requests unless the kind's `can_spawn` allows this identity."""
        can_spawn = hosted.kind.can_spawn
        if can_spawn is None:
            return
        timeout_s = self._activator.config.can_spawn_timeout_s
        try:
            allowed = can_spawn(identity)
            if inspect.isawaitable(allowed):
                async with asyncio.timeout(timeout_s):
                    allowed = await allowed
        except DbgrainsError as error:
            if error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):
                raise
            # The error says that a call ran or may have run, but that is a call which `can_spawn` made. The parked
            # requests have not run, and their callers use the outcome to decide whether a retry is safe.
            if isinstance(error, GrainError):
                rejection = error.again()  # a copy, so that the original keeps its outcome
                rejection.outcome = Outcome.NOT_STARTED if is_transient(error) else Outcome.REJECTED
                raise rejection from error
            raise _activation_failed(hosted, identity, error) from error
        except Exception as error:
            what = (
                f"did not return within {timeout_s:g} s"
                if isinstance(error, TimeoutError)
                else f"raised {summary_of(error)}"
            )
            raise ActivationFailedError(
                f"can_spawn of kind {hosted.name!r} {what}, for identity {identity!r:.80}"
            ) from error
        if not allowed:
            raise IdentityRefusedError(
                f"kind {hosted.name!r} refuses identity {identity!r:.80}: can_spawn returned False"
            )

    def _fail_expiring(self, pending: PendingActivation, later: Later) -> None:
        """Fail the requests whose deadline comes before the next attempt. The others stay parked, in order."""
        # With `sooner`, the next attempt may come at any moment, so only requests that have already expired fail.
        next_attempt_at = self.now() + (later.retry_after_s if later.sooner is None else 0.0)
        for item in pending.take_parked():
            _, sender, _, deadline = item
            if not is_abandoned(sender, deadline, next_attempt_at):
                pending.park(item)
            elif isinstance(sender, ReplyTo):
                sender.fail(
                    StorageUnavailableError(
                        f"{pending.hosted.name}/{pending.identity:.80} cannot be activated before the deadline: "
                        f"{later.reason}",
                        retry_after_s=max(later.retry_after_s, later.at_most_s),
                    )
                )

    def claim_failed(self, pending: PendingActivation, error: Exception) -> None:
        """Fail the parked requests, because the lookup or `can_spawn` raised `error`."""
        if not isinstance(error, DbgrainsError):
            about = {"member": self._system.id, "kind": pending.hosted.name, "identity": pending.identity}
            log.error("activation claim failed", **about, **failure_fields(error))
            error = _activation_failed(pending.hosted, pending.identity, error)
        self.fail(pending, error)

    def abandon(self, pending: PendingActivation) -> None:
        self.fail(pending, self._activator.not_started(pending.hosted, pending.identity))

    def fail(self, pending: PendingActivation, error: DbgrainsError) -> None:
        """Remove the pending identity, and fail its parked requests with `error`."""
        hosted = pending.hosted
        migration = self._activator.migration
        del hosted.pending[pending.identity]
        if isinstance(error, ActivationFailedError) or (
            isinstance(error, StorageUnavailableError) and pending.cell is not None  # from the grain, not the lookup
        ):
            hosted.failed(pending.identity, error, self.now())
        if isinstance(error, ActivationFailedError) and migration is not None:
            migration.on_activation_failed(pending, error)
        for item in pending.take_parked():
            reject(item, error.again(), self._system)

    # --- STARTING -----------------------------------------------------------------------------------------

    def _start(self, pending: PendingActivation, granted: Granted) -> None:
        """Create the cell, and let it run the grain's startup code.

        The cell then calls `cell_started` or `cell_failed`. If that code does not suspend, this happens inline, before
        `cell.start()` returns. Only a start that suspends needs a timeout, and `cell_started` delivers its requests.
        """
        activator, hosted = self._activator, pending.hosted
        activator.count += 1
        cell_class = GrainCell if hosted.kind.contract is None else TypedCell
        cell = pending.cell = cell_class(hosted, pending.identity, granted)
        if pending.during_drain:  # the member is leaving, but one of its stopping grains calls this grain
            activator.reactivated.add(cell)  # so it is stopped after that caller
        elif activator.closed is not None:
            # The member began to leave during the claim. Treat the unstarted cell as stopped, to release its grant.
            pending.error = activator.not_started(hosted, pending.identity)
            activator.stopping.cell_stopped(cell)
            return
        pending.advance(Phase.STARTING)
        cell.start()
        has_started_inline = hosted.active.get(pending.identity) is cell
        if has_started_inline:
            if hosted.parked.count or hosted.has_max_active:  # otherwise there is nothing to deliver or to evict
                self._deliver_parked(pending, cell)
        elif pending.phase is Phase.STARTING and pending.error is None:  # it has suspended, and not failed
            pending.timer = self._system.loop.call_later(self._timeout_s, self._timed_out, cell)

    def cell_started(self, cell: GrainCell) -> None:
        """Called by the cell when the grain's startup code has returned. The grain becomes active, unless it has to
        stop right away.
        """
        hosted, identity = cell.hosted, cell.identity
        pending = hosted.pending.get(identity)
        if pending is None or pending.cell is not cell or pending.phase is not Phase.STARTING or pending.error:
            return  # a restart, or a start that has already failed
        if pending.missed_deadline is not None:
            # A call from `on_started` timed out with the callers, so the grain may be half initialized. Callers with a
            # later deadline get a new activation.
            pending.purge_expired(pending.missed_deadline)
            cell.stop_cell()
            return
        if cell.will_stop:
            self.cell_deactivates_itself(cell)
            return
        del hosted.pending[identity]
        if hosted.failures:
            hosted.failures.pop(identity, None)
        hosted.active[identity] = cell
        hosted.started_count += 1
        if hosted.started_count > ACTIVE_WARNED:
            hosted.warn_if_unlimited()
        if identity in hosted.kind.always:
            hosted.always_started_at[identity] = self._system.clock.boottime()
        # `_start` sets the timer only if the start suspends. Otherwise it is still running, and delivers the requests.
        has_suspended = pending.timer is not None
        if has_suspended:
            pending.set_timer(None)
            self._deliver_parked(pending, cell)
        if self._activator.closed is not None:
            self._activator.tasks.made_progress()  # `drain` has another grain to stop

    def _deliver_parked(self, pending: PendingActivation, cell: GrainCell) -> None:
        """Deliver the requests that waited for `cell`, and then evict other grains down to `max_active`."""
        items = pending.take_unexpired(self.now())
        if len(items) > 1:
            self._system.workers.stop_running_ahead()
        for item in items:
            deliver(item, cell)
        if pending.hosted.has_max_active:
            self._activator.stopping.evict_excess(pending.hosted, cell)

    def cell_failed(self, cell: GrainCell, reason: BaseException) -> None:
        """Called by a cell that could not start, before it stops.

        If this sets `pending.error`, the parked requests fail with it after the stop. Otherwise they get a new
        activation.
        """
        pending = cell.hosted.pending_of(cell)
        if pending is None or pending.phase is not Phase.STARTING or pending.error is not None:
            return
        pending.set_timer(None)
        if pending.skips_start:  # the grain was activated only for a `DataRequest`, so its stop is no failure
            return
        if pending.missed_deadline is not None:
            # A call from `on_started` has inherited the callers' deadline, and timed out. The grain is not at fault, so
            # only the requests that have expired by then fail.
            pending.purge_expired(pending.missed_deadline)
        elif isinstance(reason, ActivationFailedError | StorageUnavailableError):
            pending.error = reason.again()
            pending.error.outcome = Outcome.NOT_STARTED  # the parked calls did not run, even if the start wrote state
        else:
            pending.error = _activation_failed(cell.hosted, cell.identity, reason)

    def cell_deactivates_itself(self, cell: GrainCell) -> None:
        """Called when a grain deactivates itself. If it is still starting, the start has failed."""
        text = f"{cell.describe()} deactivated itself while starting, so it ran none of the calls"
        self.cell_failed(cell, ActivationFailedError(text))

    def _timed_out(self, cell: GrainCell) -> None:
        pending = cell.hosted.pending_of(cell)
        # When thousands of grains start together, the grain's own code may not have run yet.
        if pending is not None and (waits_for_worker(cell) or (cell.is_loading and pending.has_callers(self.now()))):
            pending.timer = self._system.loop.call_later(self._timeout_s, self._timed_out, cell)
            return
        late = ActivationFailedError(f"{cell.describe()} did not finish its Started turn within {self._timeout_s:g} s")
        self.cell_failed(cell, late)
        cell.stop_cell()
        cell.cancel_turn(late)


class _Claim:
    """An open request to a `BulkLookup`. Implements `interfaces.plugins.Asker`."""

    __slots__ = ("_starter", "pending")

    def __init__(self, starter: ActivationStarter, pending: PendingActivation) -> None:
        self._starter = starter
        self.pending = pending

    def admitted(self, admission: Admission) -> bool:
        if not self._starter.try_close_claim(self):
            return False
        self._starter.proceed(self.pending, admission)
        return True

    def refused(self, error: Exception) -> None:
        if self._starter.try_close_claim(self):
            self._starter.claim_failed(self.pending, error)

    @property
    def is_waiting(self) -> bool:
        return self in self._starter.open_claims and self.pending.has_callers(self._starter.now())


def moved(pending: PendingActivation, elsewhere: Elsewhere) -> MovedError:
    """The error that redirects callers to the owner of the identity."""
    return MovedError(
        f"{pending.hosted.name}/{pending.identity:.80} is active on member {elsewhere.member_id} at "
        f"{elsewhere.address}",
        member_id=elsewhere.member_id,
        address=elsewhere.address,
        lease_left_s=elsewhere.lease_left_s,
    )


def _activation_failed(hosted: HostedKind, identity: str, reason: BaseException) -> ActivationFailedError:
    error = ActivationFailedError(f"grain {hosted.name}/{identity:.80} could not be started: {summary_of(reason)}")
    error.__cause__ = reason
    return error
