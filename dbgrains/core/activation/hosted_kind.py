"""HostedKind: the activations of one kind on this member.

An identity is in `HostedKind.active`, in `HostedKind.pending`, or in neither. An active grain costs only its cell and
one dict entry. A pending identity is being activated or deactivated: `pending_activation.py` has the phases.
"""

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from dbgrains.actor.mailbox import Overflow, bounded
from dbgrains.actor.mailbox.batching import MessageBatch
from dbgrains.core.activation.idempotency.idempotency_caches import IdempotencyCaches
from dbgrains.core.activation.methods.call_checks import CallChecks
from dbgrains.core.activation.pending_activation import ACTIVATING, RECEIVING, PendingActivation, Phase
from dbgrains.core.activation.request_queue import QueueLimit, RequestQueue
from dbgrains.core.overload.overtaking import Overtaking
from dbgrains.core.overload.shedding import KindLoad
from dbgrains.core.overload.turn_limit import TurnLimit
from dbgrains.errors import DbgrainsError, MovedError, StorageUnavailableError
from dbgrains.util.backoff import backoff_s
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.actor.process import Headers, Sender
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.protocols import ActivationHost
lazy from dbgrains.core.grains.context import ActivationContext
lazy from dbgrains.core.grains.kind import ClusterKind
lazy from dbgrains.core.grains.method import CallMessage

BACKOFF_MIN_S: Final = 0.2

BACKOFF_MAX_S: Final = 5.0
"""The backoff after a failed activation doubles with each consecutive failure, up to this."""

STORAGE_RETRIES: Final = 8
"""Consecutive activations that may fail with `StorageUnavailableError` before there is any backoff."""

STORAGE_BACKOFF_MAX_S: Final = 0.5

FAILURES_MAX: Final = 10_000
"""Identities in backoff per kind. Beyond this the oldest entry is dropped."""

STARTS_WITHOUT_TURN_MAX: Final = 16
"""Consecutive activations that may stop without running the oldest queued request, before that request fails."""

START_WITHOUT_TURN_S: Final = 1.0
"""An activation that lives longer than this resets that count."""

EVICTION_CANDIDATES: Final = 16

ACTIVE_WARNED: Final = 100_000
"""A kind that never deactivates its grains logs a warning above this many activations on one member."""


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
        self.saving_for_eviction: set[GrainCell] = set()
        """Active grains that are evicted once their pending saves are stored. They do not count toward `max_active`."""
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
        self.checks = CallChecks()
        self.check_fields: Callable[[CallMessage, Sender, Headers | None], DbgrainsError | None] | None = None
        """Returns the error for a call that needs a newer member. Set only while there is one with other code."""
        self.states_saved_later: set[str] = set()
        """The storage keys of the values on which a grain has called `save_later`."""
        self.success_began_at = defaultdict[str, float](lambda: -inf)
        """By method, the latest start of a turn that has succeeded. It has overtaken the older turns that still run."""
        self.load = KindLoad(self._read_activations)
        self.evicted_count = 0
        """Grains that were deactivated because the member was at a limit. This excludes `max_active`."""
        self.started_count = 0
        self.failed_count = 0
        self.deadlock_count = 0
        """The transactions across grains that were rolled back to end a deadlock."""
        self.read_then_changed: set[tuple[str, str]] = set()
        """Methods with `across=True`, each with a kind of which it has changed a grain that it had shared."""
        self.prepared_late_for: set[tuple[str, str]] = set()
        """Kinds and their methods with `across=True`, for which a grain has built its write early in vain."""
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

    def _read_activations(self) -> tuple[int, int]:
        """`pending` alone would count stopping grains, and `parked` alone all the calls of one grain."""
        return min(len(self.pending), self.parked.count), self.started_count

    def cell(self, identity: str) -> GrainCell | None:
        """The activation of an identity, in any phase."""
        cell = self.active.get(identity)
        if cell is None and (pending := self.pending.get(identity)) is not None:
            cell = pending.cell
        return cell

    def cells(self) -> list[GrainCell]:
        """All activations, in any phase."""
        return [*self.active.values(), *(pending.cell for pending in self.pending.values() if pending.cell is not None)]

    def receiver(self, identity: str) -> GrainCell | None:
        """The activation if it accepts messages to its PID: while it is starting, active or draining."""
        cell = self.active.get(identity)
        if cell is not None:
            return cell
        pending = self.pending.get(identity)
        return pending.cell if pending is not None and pending.phase in RECEIVING else None

    def pending_of(self, cell: ActivationContext) -> PendingActivation | None:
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

    def eviction_candidate(self, newest: GrainCell | None) -> GrainCell | None:
        """One of the least recently used activations, preferably idle and without pending replies.

        `newest` and always-running grains are never chosen. Nor are grains that coordinate a transaction or are saving
        for their eviction. Those move to the end of the order, so that the next search need not pass them again.
        """
        oldest: list[GrainCell] = []
        passed: list[str] = []
        left = EVICTION_CANDIDATES
        for identity, cell in self.active.items():
            if cell in self.saving_for_eviction:
                passed.append(identity)
            elif cell is not newest and identity not in self.kind.always:
                if cell.is_coordinator:
                    passed.append(identity)
                else:
                    oldest.append(cell)
                left -= 1
                if not left or (cell.is_idle and not cell.has_pending_replies):
                    break
        for identity in passed:
            self.touch(identity)
        return min(oldest, key=lambda cell: (cell.has_pending_replies, not cell.is_idle), default=None)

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

    def may_reactivate(self, identity: str, oldest: Queued, loop: asyncio.AbstractEventLoop) -> bool:
        """Count another activation for the queued request `oldest`. False after `STARTS_WITHOUT_TURN_MAX` of them.

        A grain that always deactivates itself before its first queued request would be reactivated for that request
        forever, although no activation fails. So consecutive activations for the same oldest request are counted.
        """
        message, sender, _, _ = oldest
        before = self.starts_without_turn.pop(identity, None)
        number = 1
        # Only the sender's `id` is stored: a topic would take a reference as a sign that a reply is still to come.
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
        if starts is not None and any(handled is starts.message for handled in messages):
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
