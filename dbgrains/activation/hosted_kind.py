"""The activations of one kind on this member, and the phases that an activation goes through.

An identity is in `HostedKind.active`, in `HostedKind.pending`, or in neither. An active grain costs only its cell and
one dict entry. A pending identity is being activated or deactivated, and new requests queue in its `PendingActivation`:

    (none) -> CLAIMING -> STARTING -> (active) -> DRAINING -> STOPPING -> RELEASING -> (none), or CLAIMING again

`_NEXT_PHASES` has all transitions, including those that skip a phase and those to FENCED, for a lost lease. A new
activation is claimed only after the previous one is released, so a member never has two activations of one identity.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from dataclasses import dataclass
from enum import Enum
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from dbgrains.activation.call_chain import CALLS_MAX
from dbgrains.activation.idempotency_caches import IdempotencyCaches
from dbgrains.activation.nested_timeouts import TurnLimit
from dbgrains.activation.overtaking import Overtaking
from dbgrains.activation.request_queue import QueueLimit, RequestQueue
from dbgrains.actor.mailbox import Overflow, bounded
from dbgrains.actor.mailbox.batching import MessageBatch
from dbgrains.actor.process import ABANDONED, CHAIN_HEADER, Headers, ReplyTo, is_abandoned, turn_not_reached
from dbgrains.errors import DbgrainsError, MovedError, StorageUnavailableError
from dbgrains.grains.context import ForgetGrain
from dbgrains.logger import get_logger
from dbgrains.util.backoff import backoff_s
from dbgrains.util.tasks import TaskSet

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.activation.protocols import ActivationHost
    from dbgrains.actor.mailbox import Queued
    from dbgrains.grains.kind import ClusterKind

BACKOFF_MIN_S: Final = 0.2

BACKOFF_MAX_S: Final = 5.0
"""The backoff after a failed activation doubles with each consecutive failure, up to this."""

STORAGE_RETRIES: Final = 8
"""Consecutive activations that may fail with `StorageUnavailableError` before there is any backoff."""

STORAGE_BACKOFF_MAX_S: Final = 0.5

FAILURES_MAX: Final = 10_000
"""Identities in backoff per kind. Beyond this the oldest entry is evicted."""

STARTS_WITHOUT_TURN_MAX: Final = 16
"""Consecutive activations that may stop without running the oldest queued request, before that request fails."""

START_WITHOUT_TURN_S: Final = 1.0
"""An activation that lives longer than this resets that count."""

EVICTION_CANDIDATES: Final = 16

ACTIVE_WARNED: Final = 100_000
"""A kind that never deactivates its grains logs a warning above this many activations on one member."""

log = get_logger(__name__)


class HostedKind:
    """The activations of one kind on one member."""

    def __init__(self, kind: ClusterKind, activator: ActivationHost) -> None:
        system, config = activator.system, activator.config
        self.activator = activator
        self.kind = kind
        self.name = kind.name
        self.props = kind.props
        if self.props.mailbox is None:
            capacity = kind.mailbox_count_max or config.mailbox_count_max
            self.props = self.props.with_mailbox(bounded(capacity, Overflow.WAIT))
        self.has_max_active = kind.max_active is not None
        self.active: dict[str, GrainCell] = OrderedDict() if self.has_max_active else {}
        """With `max_active`, least recently used first. Other kinds do not pay for that order."""
        self.pending: dict[str, PendingActivation] = {}
        self.failures: dict[str, RecentFailure] = {}
        self.always_started_at: dict[str, float] = {}
        """The time of each always-running grain's last activation here, in `Clock.boottime` seconds."""
        self.starts_without_turn: dict[str, StartsWithoutTurn] = {}
        self.idempotency_caches = IdempotencyCaches(system, config)
        self.parked = QueueLimit(system, config, f"for activations of kind {kind.name!r}")
        self.empty_queue: RequestQueue[Queued] = RequestQueue(self.parked)
        """Shared by the pending identities that have never had a parked request. Nothing is added to it."""
        self.overtaking = Overtaking()
        self.turn_limits: dict[str, TurnLimit] = {}
        """For the methods that have recently failed after a nested timeout."""
        self.shed_count = 0
        self.started_count = 0
        self.failed_count = 0
        self.failed_writes = {"error": 0, "fenced": 0, "conflict": 0, "lost": 0}
        """State writes that a store did not acknowledge, by metric label."""
        self.ended = {"released": 0, "handed over": 0, "member left": 0, "lease lost": 0}
        """Deactivations by metric label. `released` covers idle timeouts, evictions and explicit deactivations."""

    def warn_if_unlimited(self) -> None:
        if len(self.active) > ACTIVE_WARNED and self.kind.idle_timeout_s is None and not self.has_max_active:
            self.activator.system.summary.warning_once(
                "idle grains are never deactivated, so memory grows with each identity",
                {"active": len(self.active)},
                kind=self.name,
                help="register the kind with idle_timeout_s= or max_active=",
            )

    def cell(self, identity: str) -> GrainCell | None:
        """The activation of an identity, in any phase."""
        cell = self.active.get(identity)
        if cell is None and (pending := self.pending.get(identity)) is not None:
            cell = pending.cell
        return cell

    def cells(self) -> list[GrainCell]:
        """All activations, in any phase."""
        return [*self.active.values(), *(one.cell for one in self.pending.values() if one.cell is not None)]

    def receiver(self, identity: str) -> GrainCell | None:
        """The activation if it accepts messages to its PID: while it is starting, active or draining."""
        cell = self.active.get(identity)
        if cell is not None:
            return cell
        pending = self.pending.get(identity)
        return pending.cell if pending is not None and pending.phase in _RECEIVING else None

    def pending_of(self, cell: GrainCell) -> PendingActivation | None:
        """The record of `cell` while it is being activated or deactivated. None once another cell has replaced it."""
        pending = self.pending.get(cell.identity)
        return pending if pending is not None and pending.cell is cell else None

    def is_activating(self, identity: str) -> bool:
        pending = self.pending.get(identity)
        return pending is not None and pending.phase in ACTIVATING

    def starts_for_requests(self, cell: GrainCell) -> bool:
        """True if `cell` is starting and requests are queued for it."""
        pending = self.pending_of(cell)
        return pending is not None and pending.phase is Phase.STARTING and bool(pending.parked)

    def starts_with_leftovers(self, cell: GrainCell) -> bool:
        """True if `cell` is starting, and will get messages that the previous activation did not run."""
        return self.starts_for_requests(cell) and self.pending[cell.identity].has_leftovers

    # --- eviction, for kinds with `max_active` --------------------------------------------------------------

    def touch(self, identity: str) -> None:
        """Mark an activation as the most recently used."""
        active = self.active
        assert type(active) is OrderedDict
        active.move_to_end(identity)

    def eviction_candidate(self, newest: GrainCell) -> GrainCell | None:
        """One of the least recently used activations, preferably idle and without pending replies.

        `newest` and always-running grains are never chosen.
        """
        always = self.kind.always
        others = (one for identity, one in self.active.items() if one is not newest and identity not in always)
        oldest = islice(others, EVICTION_CANDIDATES)
        return min(oldest, key=lambda one: (one.has_pending_replies, not one.is_idle), default=None)

    # --- backoff --------------------------------------------------------------------------------------------

    def failed(self, identity: str, error: DbgrainsError, now: float) -> None:
        """Record a failed activation. Callers get `error` until the backoff expires."""
        self.failed_count += 1
        before = self.failures.pop(identity, None)
        count = 1 if before is None else before.count + 1
        is_storage = isinstance(error, StorageUnavailableError)
        free_retries = STORAGE_RETRIES if is_storage else 0
        max_s = STORAGE_BACKOFF_MAX_S if is_storage else BACKOFF_MAX_S
        until = now
        if count > free_retries:
            earlier_backoffs = count - free_retries - 1
            until += backoff_s(earlier_backoffs, first_s=BACKOFF_MIN_S, max_s=max_s, jitter=0.0, random=0.0)
        self.reject_until(until, identity, error, count)  # even without a backoff, because this stores the count

    def reject_until(self, until: float, identity: str, error: DbgrainsError, count: int = 0) -> None:
        """Reject requests that would activate the identity with `error`, until the given time."""
        self.failures[identity] = RecentFailure(error, count, until)
        if len(self.failures) > FAILURES_MAX:
            del self.failures[next(iter(self.failures))]

    def recent_failure(self, identity: str, now: float) -> DbgrainsError | None:
        """The error for callers while the identity is in backoff or has just migrated away."""
        failure = self.failures.get(identity)
        return failure.error.again() if failure is not None and now < failure.until else None

    def end_backoff(self, identity: str) -> None:
        """Allow the next activation immediately after a failed one. A grain that has migrated stays rejected."""
        failure = self.failures.get(identity)
        if failure is not None and not isinstance(failure.error, MovedError):
            del self.failures[identity]

    # --- reactivation loops ---------------------------------------------------------------------------------
    #
    # A grain that always deactivates itself before its first queued request would be reactivated for that request
    # forever, although no activation fails. So consecutive activations for the same oldest request are counted.

    def may_reactivate(self, identity: str, oldest: Queued, loop: asyncio.AbstractEventLoop) -> bool:
        """Count another activation for the request `oldest`. False after `STARTS_WITHOUT_TURN_MAX` of them."""
        message, sender, _, _ = oldest
        before = self.starts_without_turn.pop(identity, None)
        number = 1
        if before is not None and before.message is message and before.sender_id == id(sender):
            number = before.number + 1
        if number > STARTS_WITHOUT_TURN_MAX:
            return False
        starts = self.starts_without_turn[identity] = StartsWithoutTurn(message, id(sender), number)
        loop.call_later(START_WITHOUT_TURN_S, self._expire_starts, identity, starts)
        return True

    def turn_begins(self, identity: str, message: object) -> None:
        """Reset the count when its message runs. `may_reactivate` cannot tell: the same object may be sent twice."""
        starts = self.starts_without_turn.get(identity)
        messages = message.messages if type(message) is MessageBatch else [message]
        if starts is not None and any(one is starts.message for one in messages):
            del self.starts_without_turn[identity]

    def _expire_starts(self, identity: str, starts: StartsWithoutTurn) -> None:
        if self.starts_without_turn.get(identity) is starts:
            del self.starts_without_turn[identity]


@dataclass(slots=True)
class RecentFailure:
    """The error that blocks activations of an identity here, and its expiry."""

    error: DbgrainsError
    count: int
    """Consecutive failed activations; 0 for a grain that has migrated."""
    until: float


class StartsWithoutTurn(NamedTuple):
    """Consecutive activations that were started for one request and stopped without running it."""

    message: object
    sender_id: int
    """Not a reference: a topic would take that as a sign that the handler still intends to reply."""
    number: int


class Phase(Enum):
    """The step that a pending identity waits for."""

    __hash__ = object.__hash__  # Enum's own is written in Python, and `advance` runs for every activation

    CLAIMING = "being claimed"
    """The lookup has not yet granted the identity to this member. There is no cell."""
    STARTING = "starting"
    """The grain is being constructed, loading its state or running `on_started`."""
    DRAINING = "draining"
    """The grain finishes work that it has accepted, until `drain_until`. New calls queue for the next activation."""
    STOPPING = "stopping"
    """The grain finishes its current turn, then runs `on_stopping` and `on_stopped`."""
    RELEASING = "being released"
    """The grain has stopped, and the lookup is releasing the grant."""
    FENCED = "fenced"
    """The grant is lost. The grain's effects are blocked while it cleans up, and there is nothing to release."""


_NEXT_PHASES: Final = {
    Phase.CLAIMING: (Phase.STARTING, Phase.STOPPING),
    Phase.STARTING: (Phase.STOPPING,),
    Phase.DRAINING: (Phase.STOPPING, Phase.RELEASING, Phase.FENCED),
    Phase.STOPPING: (Phase.RELEASING, Phase.FENCED),
    Phase.RELEASING: (),
    Phase.FENCED: (),
}

ACTIVATING: Final = (Phase.CLAIMING, Phase.STARTING)

_RECEIVING: Final = (Phase.STARTING, Phase.DRAINING)


class PendingActivation:
    """An identity that is being activated or deactivated, and the requests that wait for it."""

    __slots__ = (
        "_capacity", "cell", "drain_until", "during_drain", "error", "has_leftovers", "hosted", "identity",
        "methods_delay_max_s", "missed_deadline", "only_forgets", "parked", "phase", "timer", "was_active",
    )  # fmt: skip

    def __init__(self, hosted: HostedKind, identity: str, phase: Phase, cell: GrainCell | None = None) -> None:
        self.hosted = hosted
        self.identity = identity
        self.phase = phase
        self.cell = cell
        self.parked = hosted.empty_queue
        """Add requests only with `park` or `park_first`, which allocate the queue."""
        self.timer: asyncio.TimerHandle | None = None
        """The timeout of the current phase."""
        self.error: DbgrainsError | None = None
        """The error of a failed start."""
        self.was_active = cell is not None
        self.has_leftovers = False
        """True if some parked requests were sent to an earlier activation, which did not run them."""
        self.drain_until = -inf
        self.methods_delay_max_s: float | None = None
        """Set if the grain has deactivated itself: see `ActivationStopper.limit_methods`."""
        self.during_drain = False
        """True if the member is draining, and activates this grain because a stopping grain calls it."""
        self.missed_deadline: float | None = None
        """The callers' deadline, if it made a call from `on_started` time out."""
        self.only_forgets = False
        """True if the activation only deletes its grain and stops. Other requests then get a new activation."""
        self._capacity: asyncio.Future[None] | None = None

    def advance(self, phase: Phase) -> None:
        """Enter the next phase, and cancel the timeout of the current one."""
        assert phase in _NEXT_PHASES[self.phase], (self.phase, phase)
        self.phase = phase
        if self.timer is not None:
            self.set_timer(None)

    def set_timer(self, timer: asyncio.TimerHandle | None) -> None:
        if self.timer is not None:
            self.timer.cancel()
        self.timer = timer

    def park(self, item: Queued) -> None:
        message, sender, _, _ = item
        if isinstance(sender, ReplyTo):
            sender.queued()
        if self.parked is self.hosted.empty_queue:
            self.parked = RequestQueue(self.hosted.parked)
        self.parked.add(item, message)

    def park_first(self, items: list[Queued]) -> None:
        """Queue older requests ahead of the parked ones. Their senders already know that they are queued."""
        newer = self.parked.take_all()
        self.parked = RequestQueue(self.hosted.parked)
        for item in (*items, *newer):
            self.parked.add(item, item[0])

    def take_parked(self) -> list[Queued]:
        self._notify_capacity()
        return self.parked.take_all()

    def unpark(self, sender: ReplyTo) -> bool:
        """Remove the request of `sender`, and return whether it was parked."""
        item = next((item for item in self.parked if item[1] is sender), None)
        if item is None:
            return False
        if is_abandoned(sender, item[3], self.hosted.activator.system.now()):
            self.hosted.activator.shedder.missed(self.identity, item[0])
        self._notify_capacity()
        return self.parked.remove(item)

    @property
    def oldest(self) -> Queued | None:
        return next(iter(self.parked), None)

    def take_forget_request(self, now: float) -> tuple[ForgetGrain, ReplyTo, Headers | None] | None:
        """If the oldest parked request is a `ForgetGrain`, remove it and dedicate the starting activation to it."""
        if self.phase is not Phase.STARTING:
            return None
        oldest = self.oldest
        if oldest is None:
            return None
        message, sender, headers, deadline = oldest
        if type(message) is not ForgetGrain or not isinstance(sender, ReplyTo) or is_abandoned(sender, deadline, now):
            return None
        self.only_forgets = True
        self.unpark(sender)
        sender.begins()
        return message, sender, headers

    def wait_for_capacity(self) -> asyncio.Future[None]:
        """A future that completes when requests leave the queue. All waiters share it, so they resume in order."""
        if self._capacity is None:
            self._capacity = asyncio.get_running_loop().create_future()
        return self._capacity

    def _notify_capacity(self) -> None:
        if self._capacity is not None:
            self._capacity.set_result(None)
            self._capacity = None

    def has_callers(self, now: float) -> bool:
        return any(not is_abandoned(sender, deadline, now) for _, sender, _, deadline in self.parked)

    def take_unexpired(self, now: float) -> list[Queued]:
        """Empty the queue, and return the requests whose callers still wait. The others fail as not started."""
        unexpired: list[Queued] = []
        for item in self.take_parked():
            message, sender, _, deadline = item
            if not is_abandoned(sender, deadline, now):
                unexpired.append(item)
            elif isinstance(sender, ReplyTo):  # an idempotency cache, for one, records which requests ran
                self.hosted.activator.shedder.missed(self.identity, message)
                sender.fail(turn_not_reached(type(message).__name__, f"{self.hosted.name}/{self.identity:.80}"))
        return unexpired

    def purge_expired(self, now: float) -> None:
        """Fail the requests that timed out or were cancelled."""
        if any(is_abandoned(sender, deadline, now) for _, sender, _, deadline in self.parked):
            self.park_first(self.take_unexpired(now))

    @property
    def waits_until(self) -> float | None:
        """The latest deadline of the callers that wait for the start; None for no deadline."""
        if self.phase is not Phase.STARTING or not self.parked:
            return None
        latest = ABANDONED
        for _, sender, _, deadline in self.parked:
            until = sender.waits_until if isinstance(sender, ReplyTo) else deadline
            if until is None:
                return None
            latest = max(latest, until)
        return latest

    @property
    def call_chains(self) -> str | None:
        """The merged call chains of the parked requests: every turn in them waits for this activation."""
        entries: dict[str, None] = {}
        for _, _, headers, _ in self.parked:
            if headers is not None and (chain := headers.get(CHAIN_HEADER)) is not None:
                entries.update(dict.fromkeys(chain.split("\n")))
                if len(entries) >= CALLS_MAX:
                    break
        return "\n".join(entries) or None


class ActivationTasks(TaskSet):
    """The claims and releases that run as tasks. A draining member waits here for anything to change."""

    __slots__ = ("_progress",)

    def __init__(self, member_id: str) -> None:
        super().__init__(log.bind(member=member_id), "activation task failed")
        self._progress: asyncio.Future[None] | None = None

    def made_progress(self) -> None:
        if self._progress is not None and not self._progress.done():
            self._progress.set_result(None)

    async def progress(self, timeout_s: float) -> None:
        """Wait for `made_progress`, the end of a task, or the timeout."""
        self._progress = asyncio.get_running_loop().create_future()
        await asyncio.wait((self._progress,), timeout=timeout_s)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        super()._ended(task)
        self.made_progress()
