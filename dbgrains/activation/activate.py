"""ActivationStarter: from a request for an inactive identity to the end of the Started turn.

The lookup decides whether an identity may be activated on this member. The waiting requests share the outcome:

    can_spawn of the kind refuses       IdentityRefusedError
    the lookup says later               they wait, each until its own deadline
    the lookup names another member     MovedError, which callers follow
    granted, and Started ran            they are delivered to the activation, in order
    granted, but the start failed       the grant is released, then ActivationFailedError; there is no new attempt
                                        for a while, which grows with each failure
    granted, but it ended itself        the same
    granted, but its storage is away    the same with StorageUnavailableError; callers try again, on other members
                                        first, and only many failures in a row lead to a (short) pause

Start reading with `ActivationStarter.admit`. It asks the lookup in the cheapest way: in the same step if `admit` of the
lookup cannot wait, by `ask` if the lookup answers many requests together (`BulkLookup`), and in a task otherwise.
`AdmissionRequests` is the body of that task; it also asks `can_spawn`, and asks again when the lookup says later.
`Pacing` limits the rate of activations after the loss of a member.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

from dbgrains.activation.activation import GrainCell, TypedCell
from dbgrains.activation.delivery import deliver, refuse
from dbgrains.activation.hosted_kind import PendingPhase
from dbgrains.actor.process import ReplyTo, is_abandoned
from dbgrains.errors import (
    ActivationFailedError,
    DbgrainsError,
    GrainError,
    IdentityRefusedError,
    MovedError,
    Outcome,
    StorageUnavailableError,
)
from dbgrains.interfaces.plugins import BulkLookup, Elsewhere, Granted, Later
from dbgrains.logger import get_logger
from dbgrains.model.identity import ClusterIdentity
from dbgrains.util.awaitables import step_to_end
from dbgrains.util.can_wait import Handling, handling_of
from dbgrains.util.failure_text import failure_fields, summary_of
from dbgrains.util.rate_limit import budget_of, by_demand

if TYPE_CHECKING:
    from dbgrains.activation.catalog import Activator
    from dbgrains.activation.hosted_kind import ActivationTasks, HostedKind, PendingActivation
    from dbgrains.actor.system import ActorSystem
    from dbgrains.config import ActivationBudgetConfig
    from dbgrains.interfaces.plugins import Admission, IdentityLookup
    from dbgrains.util.rate_limit import TokenBucket

INTERVAL_S: Final = 0.02
"""Time between two checks for waiting activations whose turn has come."""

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
        """May answer some of the parked requests. The remaining ones get `error`."""
        ...


class ActivationStarter:
    """Starts activations, for one activator."""

    def __init__(self, activator: Activator, lookup: IdentityLookup, tasks: ActivationTasks) -> None:
        system, config = activator.system, activator.config
        self._activator = activator
        self._system = system
        self._timeout_s = config.activation_timeout_s
        self._tasks = tasks
        self._lookup = lookup
        self._requests = AdmissionRequests(activator, lookup, system.clock.now, config.can_spawn_timeout_s)
        self.now = system.clock.now
        self.at_once = handling_of(lookup.admit) is Handling.ASYNC_CANNOT_WAIT
        """True if the lookup answers `admit` without waiting."""
        self._ask = lookup.ask if isinstance(lookup, BulkLookup) else None
        self._questions: set[_Question] = set()
        self.pacing = Pacing(system, config.activation_budget, self._admit)

    # --- admission ----------------------------------------------------------------------------------------

    def admit(self, pending: PendingActivation) -> None:
        """Ask the lookup for a grant as soon as the rate limit allows it, then start the activation."""
        if not (self.pacing.is_open and self.pacing.holds(pending)):
            self._admit(pending)

    def _admit(self, pending: PendingActivation) -> None:
        if pending.hosted.kind.can_spawn is not None or not (self._ask is not None or self.at_once):
            self._spawn_admission(pending)
        elif self._ask is not None:
            question = _Question(self, pending)
            self._questions.add(question)
            try:
                self._ask(ClusterIdentity(pending.hosted.name, pending.identity), question)
            except Exception as error:  # noqa: BLE001  a lookup is foreign code, its bug must reach the callers
                question.refused(error)
        else:
            self.admit_at_once(pending, ClusterIdentity(pending.hosted.name, pending.identity))

    def admit_at_once(self, pending: PendingActivation, name: ClusterIdentity) -> None:
        """Ask a lookup that answers without waiting, then start the activation."""
        try:
            admission = step_to_end(self._lookup.admit(name))
        except Exception as error:  # noqa: BLE001  as above
            self.not_admitted(pending, error)
        else:
            self.proceed(pending, admission)

    def proceed(self, pending: PendingActivation, admission: Admission) -> None:
        if isinstance(admission, Granted):
            self.start(pending, admission)
        elif isinstance(admission, Later) or self._moves_here(pending, admission):
            self._spawn_admission(pending, admission)
        else:
            self.fail(pending, moved(pending, admission))

    def _moves_here(self, pending: PendingActivation, owner: Elsewhere) -> bool:
        migration = self._activator.migration
        return migration is not None and migration.wants(pending, owner)

    def end_question(self, question: _Question) -> None:
        self._questions.discard(question)
        if self._activator.closed is not None:
            self._tasks.made_progress()

    @property
    def is_asking(self) -> bool:
        """True if a question to the lookup is open."""
        return bool(self._questions)

    def close(self) -> None:
        """Stop waiting for the lookup or the rate limit: this member leaves."""
        self._requests.close()
        for pending in self.pacing.close():
            self.fail(pending, self._activator.leaving(pending))

    def give_up(self) -> None:
        """Withdraw all questions. The lookup itself takes back what it grants after that."""
        for question in list(self._questions):
            question.withdraw()
            self.end_question(question)
            self.fail(question.pending, self._activator.leaving(question.pending))

    def _spawn_admission(self, pending: PendingActivation, admission: Admission | None = None) -> None:
        self._tasks.spawn(self._admit_in_task(pending, admission), f"dbgrains activation {pending.hosted.name}")

    async def _admit_in_task(self, pending: PendingActivation, admission: Admission | None) -> None:
        try:
            granted = await self._requests.ask(pending, admission)
        except asyncio.CancelledError:
            self.fail(pending, self._activator.leaving(pending))
            raise
        except Exception as error:  # noqa: BLE001  as above
            self.not_admitted(pending, error)
        else:
            if granted is not None:
                self.start(pending, granted)
            else:
                self.fail(pending, self._activator.leaving(pending))

    def not_admitted(self, pending: PendingActivation, error: Exception) -> None:
        """Answer the waiting requests after the lookup or `can_spawn` refused or failed."""
        if not isinstance(error, DbgrainsError):
            log.error(
                "admission failed",
                member=self._system.id,
                kind=pending.hosted.name,
                identity=pending.identity,
                **failure_fields(error),
            )
            error = _activation_failed(pending.hosted, pending.identity, error)
        self.fail(pending, error)

    def fail(self, pending: PendingActivation, error: DbgrainsError) -> None:
        """Give `error` to all waiting requests: nothing was started."""
        hosted, migration = pending.hosted, self._activator.migration
        del hosted.pending[pending.identity]
        if isinstance(error, ActivationFailedError) or (
            isinstance(error, StorageUnavailableError) and pending.cell is not None  # the grain itself has raised it
        ):
            hosted.failed(pending.identity, error, self._system.clock.now())
        if isinstance(error, ActivationFailedError) and migration is not None:
            migration.on_activation_failed(pending, error)
        for item in pending.take_parked():
            refuse(item, error.again(), self._system)

    # --- the start ----------------------------------------------------------------------------------------

    def start(self, pending: PendingActivation, granted: Granted) -> None:
        """Create the grain and begin its Started turn. The cell then calls `cell_started` or `cell_failed`."""
        activator, hosted = self._activator, pending.hosted
        activator.count += 1
        make_cell = GrainCell if hosted.kind.contract is None else TypedCell
        cell = pending.cell = make_cell(activator, hosted, pending.identity, granted)
        if pending.is_late:
            activator.late.add(cell)
        elif activator.closed is not None:
            pending.error = activator.leaving(pending)
            activator.stopping.cell_stopped(cell)
            return
        pending.phase = PendingPhase.STARTING
        pending.inline = True
        cell.start()
        pending.inline = False
        if hosted.active.get(pending.identity) is cell:
            if pending.parked or hosted.has_max_active:
                self._deliver_parked(pending, cell)
        elif pending.phase is PendingPhase.STARTING and pending.error is None:
            pending.timer = self._system.loop.call_later(self._timeout_s, self._is_late, cell)

    def cell_started(self, cell: GrainCell) -> None:
        """Called by the cell after its Started turn: from now on the identity is active."""
        hosted, identity = cell.hosted, cell.identity
        pending = hosted.pending.get(identity)
        if pending is None or pending.cell is not cell or pending.phase is not PendingPhase.STARTING or pending.error:
            return  # a restart, or too late
        if pending.ran_short():  # what the grain knows may be incomplete; callers that still wait get another start
            cell.stop_cell()
            return
        if cell.will_stop:
            self.cell_ends_itself(cell)
            return
        if pending.timer is not None:
            pending.end_timer()
        del hosted.pending[identity]
        if hosted.failures:
            hosted.failures.pop(identity, None)
        hosted.active[identity] = cell
        hosted.started_count += 1
        if identity in hosted.kind.always:
            hosted.always_started_at[identity] = self._system.clock.boottime()
        if not pending.inline:
            self._deliver_parked(pending, cell)
        if self._activator.closed is not None:
            self._tasks.made_progress()  # `drain` has one more activation to end

    def _deliver_parked(self, pending: PendingActivation, cell: GrainCell) -> None:
        hosted = pending.hosted
        if pending.parked:
            for item in pending.take_wanted(self.now()):  # a caller that has given up was told that nothing ran
                deliver(item, cell, self._activator.config)
        if hosted.has_max_active:
            limit = hosted.kind.max_active
            while limit is not None and len(hosted.active) > limit:
                least_used = hosted.least_used(cell)
                if least_used is None:
                    break
                self._activator.stopping.evict(least_used)

    def cell_failed(self, cell: GrainCell, reason: BaseException) -> None:
        """Called by the cell before it stops because it could not start."""
        pending = cell.hosted.pending.get(cell.identity)
        if (
            pending is not None
            and pending.cell is cell
            and pending.phase is PendingPhase.STARTING
            and pending.error is None
        ):
            pending.end_timer()
            if pending.only_forgets or pending.ran_short():
                return
            if isinstance(reason, ActivationFailedError | StorageUnavailableError):
                pending.error = reason.again()
                pending.error.outcome = Outcome.NOT_STARTED  # the waiting calls did not run, even if the start wrote
            else:
                pending.error = _activation_failed(cell.hosted, cell.identity, reason)

    def cell_ends_itself(self, cell: GrainCell) -> None:
        """Called by a cell that ends itself. If it is still starting, its start has failed."""
        self.cell_failed(
            cell,
            ActivationFailedError(f"{cell.describe()} ended itself while it started, so it ran none of the calls"),
        )

    def _is_late(self, cell: GrainCell) -> None:
        pending = cell.hosted.pending.get(cell.identity)
        if pending is not None and pending.cell is cell:
            loads = cell.is_loading and pending.has_callers(self.now())
            if loads or cell.waits_for_worker:  # thousands start together, and its own code has not begun
                pending.timer = self._system.loop.call_later(self._timeout_s, self._is_late, cell)
                return
        late = ActivationFailedError(f"{cell.describe()} did not finish its Started turn within {self._timeout_s:g} s")
        self.cell_failed(cell, late)
        cell.stop_cell()
        cell.cancel_turn(late)


class _Question:
    """An open question to a `BulkLookup`. Implements `interfaces.Asker`."""

    __slots__ = ("_starting", "pending")

    def __init__(self, starting: ActivationStarter, pending: PendingActivation) -> None:
        self._starting: ActivationStarter | None = starting
        self.pending = pending

    def admitted(self, admission: Admission) -> bool:
        starting = self._starting
        if starting is None:
            return False
        self._starting = None
        starting.end_question(self)
        starting.proceed(self.pending, admission)
        return True

    def refused(self, error: Exception) -> None:
        starting = self._starting
        if starting is not None:
            self._starting = None
            starting.end_question(self)
            starting.not_admitted(self.pending, error)

    @property
    def is_waiting(self) -> bool:
        starting = self._starting
        return starting is not None and self.pending.has_callers(starting.now())

    def withdraw(self) -> None:
        """Ignore the answer, if there is one."""
        self._starting = None


class AdmissionRequests:
    """Asks `can_spawn` and the lookup for one identity at a time, before the grain is created.

    When the lookup says later, it is asked again while a caller waits. `close` ends these pauses.
    """

    def __init__(
        self, activator: Activator, lookup: IdentityLookup, now: Callable[[], float], can_spawn_timeout_s: float
    ) -> None:
        self._activator = activator
        self._lookup = lookup
        self._now = now
        self._can_spawn_timeout_s = can_spawn_timeout_s
        self._closing = asyncio.Event()
        self._pausing: set[asyncio.Future[None]] = set()

    async def ask(self, pending: PendingActivation, admission: Admission | None = None) -> Granted | None:
        """Return the grant, or None if no caller waits any more. Raises the error for all waiting requests.

        `admission` is the answer of the lookup, if it was asked before.
        """
        if admission is None:
            await self._check_spawn(pending.hosted, pending.identity)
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
            self._fail_expiring(pending, admission)
            if not pending.parked:
                if admission.sooner is not None:
                    admission.sooner.cancel()
                return None
            await self._pause(admission)
            if self._closing.is_set():
                return None
            admission = None

    def close(self) -> None:
        self._closing.set()
        for sooner in self._pausing:
            sooner.cancel()

    async def _pause(self, later: Later) -> None:
        """Pause until the lookup can be asked again, or until `close`."""
        if later.sooner is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(later.retry_after_s):
                    await self._closing.wait()
            return
        self._pausing.add(later.sooner)
        try:
            await asyncio.wait((later.sooner,), timeout=later.retry_after_s)
        finally:
            self._pausing.discard(later.sooner)
            later.sooner.cancel()

    async def _check_spawn(self, hosted: HostedKind, identity: str) -> None:
        can_spawn = hosted.kind.can_spawn
        if can_spawn is None:
            return
        timeout_s = self._can_spawn_timeout_s
        try:
            allowed = can_spawn(identity)
            if inspect.isawaitable(allowed):
                async with asyncio.timeout(timeout_s):
                    allowed = await allowed
        except DbgrainsError as error:
            if error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):
                raise
            # Its outcome is that of a call which `can_spawn` has made. Those that wait here have not run.
            if isinstance(error, GrainError):
                refusal = error.again()
                refusal.outcome = Outcome.NOT_STARTED if error.retryable else Outcome.REJECTED
                raise refusal from error
            raise _activation_failed(hosted, identity, error) from error
        except Exception as error:
            what = (
                f"did not answer within {timeout_s:g} s"
                if isinstance(error, TimeoutError)
                else f"raised {summary_of(error)}"
            )
            raise ActivationFailedError(
                f"can_spawn of kind {hosted.name!r} {what}; it was asked for {identity!r:.80}"
            ) from error
        if not allowed:
            raise IdentityRefusedError(f"kind {hosted.name!r} refuses identity {identity!r:.80}: can_spawn said no")

    def _fail_expiring(self, pending: PendingActivation, later: Later) -> None:
        """Answer the requests that end before the next attempt; the others keep waiting, in order."""
        until = self._now() + (later.retry_after_s if later.sooner is None else 0.0)
        for item in pending.take_parked():
            _, sender, _, deadline = item
            if not is_abandoned(sender, deadline, until):
                pending.park(item)
            elif isinstance(sender, ReplyTo):
                sender.fail(
                    StorageUnavailableError(
                        f"{pending.hosted.name}/{pending.identity:.80} cannot be activated before the request ends: "
                        f"{later.reason}",
                        retry_after_s=max(later.retry_after_s, later.at_most_s),
                    )
                )


class Pacing:
    """Limits the rate of activations for a while after the loss of a member, for one activator.

    Without a limit all grains of the lost member would start here at the same time. While the limit is on, each kind
    has a budget. Activations beyond it wait, and those with the most waiting requests start first. Requests still end
    at their deadlines, and an identity without waiting requests is not started. `parked_requests_max` bounds the
    waiting requests.

    At other times this costs a look at `is_open`.
    """

    def __init__(
        self,
        system: ActorSystem,
        config: ActivationBudgetConfig | None,
        admit: Callable[[PendingActivation], None],
    ) -> None:
        """`admit` begins an admission. Without a `config` there is no limit."""
        self.is_open = False
        """True if the limit is on, so that admissions must ask `holds`."""
        self.held_count = 0
        """Number of activations that had to wait since the limit began."""
        self._system = system
        self._config = config
        self._admit = admit
        self._open_until = 0.0
        self._budgets: dict[str, TokenBucket] = {}
        self._waiting: dict[str, dict[str, PendingActivation]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def open(self) -> None:
        """Begin to limit the rate: a member was lost."""
        if self._config is None:
            return
        self._open_until = self._system.clock.now() + self._config.window_s
        self.is_open = True

    def holds(self, pending: PendingActivation) -> bool:
        """Return whether this activation has to wait. It is then admitted later, without another call."""
        now = self._system.clock.now()
        config = self._config
        if config is None or now >= self._open_until:
            self._shut()
            return False
        kind = pending.hosted.name
        budget = self._budgets.get(kind)
        if budget is None:
            budget = self._budgets[kind] = budget_of(config)
        waiting = self._waiting.setdefault(kind, {})
        if not waiting and budget.take(now):
            return False
        waiting[pending.identity] = pending
        self.held_count += 1
        if self._timer is None:
            log.info("activations are paced", member=self._system.id, kind=kind, rate_per_s=config.rate_per_s)
            self._timer = self._system.loop.call_later(INTERVAL_S, self._continue)
        return True

    def close(self) -> list[PendingActivation]:
        """End the limit and return the activations that wait. The caller answers their requests."""
        self._open_until = 0.0
        self._shut()
        held = [pending for waiting in self._waiting.values() for pending in waiting.values()]
        for waiting in self._waiting.values():
            waiting.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return held

    def _shut(self) -> None:
        """End the limit for new activations.

        Those that wait already keep their order and rate, so that they don't start all at once.
        """
        self.is_open = False
        if self._timer is None:
            self._forget()

    def _continue(self) -> None:
        """Admit waiting activations as far as the budgets allow."""
        now = self._system.clock.now()
        for kind, waiting in list(self._waiting.items()):  # a started grain may call others, which then wait as well
            budget = self._budgets[kind]
            for identity in by_demand({identity: len(pending.parked) for identity, pending in waiting.items()}):
                pending = waiting.get(identity)
                if pending is None:
                    break  # this member closed meanwhile
                if not pending.is_wanted(now):
                    del waiting[identity], pending.hosted.pending[identity]
                elif budget.take(now):
                    del waiting[identity]
                    self._admit(pending)
                else:
                    break
        self._timer = None  # only now: a started grain may call another one, and so end the limit
        if any(self._waiting.values()):
            self._timer = self._system.loop.call_later(INTERVAL_S, self._continue)
        elif not self.is_open:
            self._forget()

    def _forget(self) -> None:
        if self.held_count:
            log.info("activations are not paced any more", member=self._system.id, held=self.held_count)
        self.held_count = 0
        self._budgets = {}
        self._waiting = {}

    def __repr__(self) -> str:
        waiting = sum(map(len, self._waiting.values()))
        return f"Pacing({'open' if self.is_open else 'shut'}, waiting={waiting})"


def moved(pending: PendingActivation, elsewhere: Elsewhere) -> MovedError:
    """Error that leads callers to the owner of the identity."""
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
