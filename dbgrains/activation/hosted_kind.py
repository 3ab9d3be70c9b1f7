"""HostedKind: the activations of one kind on this member.

An identity is in exactly one of three states: in `active` (started, and can be called), in `pending` (waiting for
its grant, starting or stopping; requests wait there in order), or in neither. The dict `active` is the only index of
activations, so an idle grain costs its cell and one entry.

An identity whose activations fail, or end before they have run a request, is not started again and again: `failures`
has the pause before the next attempt.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from enum import Enum
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from dbgrains.activation.call_chain import CALLS_MAX
from dbgrains.activation.deduplication import IdempotencyCache
from dbgrains.activation.request_queue import QueueLimit
from dbgrains.actor.mailbox import Overflow, bounded
from dbgrains.actor.mailbox.batching import MessageBatch
from dbgrains.actor.process import ABANDONED, CHAIN_HEADER, Headers, ReplyTo, is_abandoned, turn_not_reached
from dbgrains.errors import DbgrainsError, MovedError, StorageUnavailableError
from dbgrains.grains.context import ForgetGrain
from dbgrains.logger import get_logger
from dbgrains.util.backoff import backoff_s
from dbgrains.util.tasks import TaskSet

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from dbgrains.activation.activation import GrainCell
    from dbgrains.activation.invoker import MethodHandler
    from dbgrains.activation.producer import GrainProducer
    from dbgrains.actor.mailbox import Queued
    from dbgrains.actor.system import ActorSystem
    from dbgrains.config import ClusterConfig
    from dbgrains.grains.context import GrainBase
    from dbgrains.grains.kind import ClusterKind

FAILURE_PAUSE_MIN_S: Final = 0.2

FAILURE_PAUSE_MAX_S: Final = 5.0
"""Pause after a failed activation; it doubles with each failure in a row."""

STORAGE_FAILURES_FREE: Final = 8
"""Failures in a row without a pause, when the grain's storage was away: callers try again, and it may be back."""

STORAGE_PAUSE_MAX_S: Final = 0.5

FAILURES_MAX: Final = 10_000
"""Number of failed identities remembered per kind; the oldest are forgotten."""

STARTS_WITHOUT_TURN_MAX: Final = 16
"""Activations in a row that may end without having run the request that has waited longest."""

START_WITHOUT_TURN_S: Final = 1.0
"""An activation that lived longer than this is no reason for a pause."""

LEAST_USED_MAX: Final = 16
"""Activations among which one that owes no answer and is idle is looked for when there are too many."""

log = get_logger(__name__)


class HostedKind:
    """Activations of one kind on one member."""

    def __init__(self, kind: ClusterKind, system: ActorSystem, config: ClusterConfig) -> None:
        self.kind = kind
        self.name = kind.name
        self.props = kind.props
        if self.props.mailbox is None:
            capacity = kind.mailbox_count_max or config.mailbox_count_max
            self.props = self.props.with_mailbox(bounded(capacity, Overflow.WAIT))
        self.has_max_active = kind.max_active is not None
        # Only kinds with `max_active` pay for keeping the order of use.
        self.active: dict[str, GrainCell] = OrderedDict() if self.has_max_active else {}
        self.pending: dict[str, PendingActivation] = {}
        self.failures: dict[str, RecentFailure] = {}
        self.always_started_at: dict[str, float] = {}
        """The time at which each always-running grain was last activated here, in `Clock.boottime` seconds."""
        self.starts_without_turn: dict[str, StartsWithoutTurn] = {}
        """Identities that were started again at once for requests that the last activation had left."""
        self.idempotency_caches: dict[str, IdempotencyCache] = {}
        """Answers to requests with an idempotency key, by identity."""
        self.parked = QueueLimit(system, config, f"for activations of kind {kind.name!r}")
        self.started_count = 0
        self.failed_count = 0
        self.ended = {"released": 0, "handed over": 0, "member left": 0, "lease lost": 0}
        """Activations that have ended so far, by reason. `released`: idle, too many of its kind, or asked to end."""

    def handlers_for(self, cls: type[GrainBase]) -> tuple[Mapping[type, MethodHandler], bool]:
        """See `GrainProducer.handlers_for`."""
        return cast("GrainProducer", self.props.producer).handlers_for(cls)

    def touch(self, identity: str) -> None:
        """Move an activation to the end of the order of use. Only for kinds with `max_active`."""
        active = self.active
        assert type(active) is OrderedDict
        active.move_to_end(identity)

    def least_used(self, newest: GrainCell) -> GrainCell | None:
        """Return the activation to end when there are too many; None if only `newest` and those that always run are
        left. If possible it is one that owes no answer, and has nothing to do."""
        always = self.kind.always
        others = (one for identity, one in self.active.items() if one is not newest and identity not in always)
        first = list(islice(others, LEAST_USED_MAX))
        return min(first, key=lambda one: (one.has_pending_replies, not one.is_idle), default=None)

    def failed(self, identity: str, error: DbgrainsError, now: float) -> None:
        """Remember a failed activation, so that the next attempt comes after a pause."""
        self.failed_count += 1
        before = self.failures.pop(identity, None)
        count = 1 if before is None else before.count + 1
        free, max_s = 0, FAILURE_PAUSE_MAX_S
        if isinstance(error, StorageUnavailableError):
            free, max_s = STORAGE_FAILURES_FREE, STORAGE_PAUSE_MAX_S
        pause_s = (
            0.0
            if count <= free
            else backoff_s(count - free - 1, first_s=FAILURE_PAUSE_MIN_S, max_s=max_s, jitter=0.0, random=0.0)
        )
        self.refuse_until(now + pause_s, identity, error, count)

    def refuse_until(self, until: float, identity: str, error: DbgrainsError, count: int = 0) -> None:
        """Start no activation of an identity for a while: its callers get `error`."""
        self.failures[identity] = RecentFailure(error, count, until)
        if len(self.failures) > FAILURES_MAX:
            del self.failures[next(iter(self.failures))]

    def recent_failure(self, identity: str, now: float) -> DbgrainsError | None:
        """Return the error for callers while no activation may start; None when the identity may be tried."""
        failure = self.failures.get(identity)
        return failure.error.again() if failure is not None and now < failure.until else None

    def end_backoff(self, identity: str) -> None:
        """Allow the next activation immediately after a failed one. A grain that has migrated stays refused."""
        failure = self.failures.get(identity)
        if failure is not None and not isinstance(failure.error, MovedError):
            del self.failures[identity]

    def may_start_again(self, identity: str, oldest: Queued, loop: asyncio.AbstractEventLoop) -> bool:
        """True if an activation that has ended may be followed at once by another one, for the calls that wait.

        False after `STARTS_WITHOUT_TURN_MAX` activations in a row that were given the `oldest` one and ended before
        they ran it.
        """
        message, sender, _, _ = oldest
        before = self.starts_without_turn.pop(identity, None)
        number = 1
        if before is not None and before.message is message and before.sender_id == id(sender):
            number = before.number + 1
        if number > STARTS_WITHOUT_TURN_MAX:
            return False
        starts = self.starts_without_turn[identity] = StartsWithoutTurn(message, id(sender), number)
        loop.call_later(START_WITHOUT_TURN_S, self._forget_starts_without_turn, identity, starts)
        return True

    def turn_begins(self, identity: str, message: object) -> None:
        """Count from the beginning if the activation was started again for `message`.

        `may_start_again` can't see that it has run: the next message that waits may be the same object.
        """
        starts = self.starts_without_turn.get(identity)
        if starts is None:
            return
        messages = message.messages if type(message) is MessageBatch else [message]
        if any(one is starts.message for one in messages):
            del self.starts_without_turn[identity]

    def _forget_starts_without_turn(self, identity: str, starts: StartsWithoutTurn) -> None:
        if self.starts_without_turn.get(identity) is starts:
            del self.starts_without_turn[identity]

    def receiver(self, identity: str) -> GrainCell | None:
        """Return the activation that takes messages: it has started, is starting, or gives its last answers.

        Messages to an activation that is starting wait until its Started turn has ended.
        """
        cell = self.active.get(identity)
        if (
            cell is None
            and (pending := self.pending.get(identity)) is not None
            and (pending.phase is PendingPhase.STARTING or pending.answers_until is not None)
        ):
            cell = pending.cell
        return cell

    def cell(self, identity: str) -> GrainCell | None:
        """Return the activation of an identity: starting, started or stopping."""
        cell = self.active.get(identity)
        if cell is None and (pending := self.pending.get(identity)) is not None:
            cell = pending.cell
        return cell

    def starts_with_leftovers(self, cell: GrainCell) -> bool:
        """True if `cell` is starting, and will get messages that the activation before it has left."""
        return self.starts_for_requests(cell) and self.pending[cell.identity].has_leftovers

    def starts_for_requests(self, cell: GrainCell) -> bool:
        """True if `cell` runs its Started turn, and requests wait for the end of it."""
        pending = self.pending.get(cell.identity)
        if pending is None or pending.cell is not cell:
            return False
        return pending.phase is PendingPhase.STARTING and bool(pending.parked)

    def is_activating(self, identity: str) -> bool:
        """True if the identity waits for its grant or runs its Started turn."""
        pending = self.pending.get(identity)
        return pending is not None and pending.phase is not PendingPhase.STOPPING

    def __repr__(self) -> str:
        return f"HostedKind({self.name!r}, active={len(self.active)}, pending={len(self.pending)})"


class RecentFailure:
    """A recent failure of one identity, or another reason why it may not start here for a while."""

    __slots__ = ("count", "error", "until")

    def __init__(self, error: DbgrainsError, count: int, until: float) -> None:
        self.error = error
        self.count = count
        """Failures in a row; 0 when there was none."""
        self.until = until


class StartsWithoutTurn(NamedTuple):
    """Activations in a row that were started for a request and ended without running it."""

    message: object
    sender_id: int
    """The `id` of the sender. With a reference here, a topic would think that the handler has kept the sender."""
    number: int


class PendingPhase(Enum):
    """Step that a pending identity waits for."""

    ADMITTING = "admitting"
    """Waits for the grant of the lookup."""

    STARTING = "starting"
    """Runs its Started turn."""

    STOPPING = "stopping"
    """Runs its Stopped turn, then releases its grant."""


class PendingActivation:
    """An identity between two states, with the requests that wait for its next activation."""

    __slots__ = (
        "_room",
        "answers_until",
        "cell",
        "dropped",
        "error",
        "has_leftovers",
        "has_started",
        "hosted",
        "identity",
        "inline",
        "is_late",
        "missed_deadline",
        "only_forgets",
        "parked",
        "phase",
        "timer",
    )  # fmt: skip

    def __init__(self, hosted: HostedKind, identity: str, phase: PendingPhase, cell: GrainCell | None = None) -> None:
        self.hosted = hosted
        self.identity = identity
        self.phase = phase
        self.cell = cell
        """The activation that is starting or stopping; None before it was created."""
        self.parked: list[Queued] = []
        """Requests for the next activation, in order."""
        self.timer: asyncio.TimerHandle | None = None
        """Timer that ends a Started or Stopping turn that takes too long."""
        self.error: DbgrainsError | None = None
        """Reason why the activation could not start."""
        self.dropped = False
        """True if the grant is lost already, so that there is nothing to release."""
        self.has_started = phase is PendingPhase.STOPPING
        """True if the activation was active before."""
        self.has_leftovers = False
        """True if some of the `parked` requests were sent to an earlier activation, which ended before it ran them."""
        self.inline = False
        """True if the start runs within one step; that step then delivers the waiting requests."""
        self.answers_until: float | None = None
        """Time until which the activation may go on to give the answers that it owes; None if it stops without that."""
        self.is_late = False
        """True if the activation is started while its member leaves, because another one needs it for its own end."""
        self.missed_deadline: float | None = None
        """The callers' deadline, if it made a call of the start time out; otherwise None."""
        self.only_forgets = False
        """True if the activation deletes its grain and stops. Other requests then get a new activation."""
        self._room: asyncio.Future[None] | None = None

    def park(self, item: Queued) -> None:
        if isinstance(item[1], ReplyTo):
            item[1].queued()
        self.parked.append(item)
        self.hosted.parked.add(item[0])

    def park_first(self, items: list[Queued]) -> None:
        """Put requests before all that wait: they are older."""
        self.parked[:0] = items
        for item in items:
            self.hosted.parked.add(item[0])

    def take_parked(self) -> list[Queued]:
        parked, self.parked = self.parked, []
        for item in parked:
            self.hosted.parked.remove(item[0])
        self._tell_of_room()
        return parked

    def unpark(self, sender: ReplyTo) -> bool:
        """Remove the request of a caller that has given up. Returns whether it was here."""
        for position, item in enumerate(self.parked):
            if item[1] is sender:
                del self.parked[position]
                self.hosted.parked.remove(item[0])
                self._tell_of_room()
                return True
        return False

    def take_forget_request(self, now: float) -> tuple[ForgetGrain, ReplyTo, Headers | None] | None:
        """If the oldest waiting request is a `ForgetGrain`, remove it and dedicate the starting activation to it."""
        if self.phase is not PendingPhase.STARTING or not self.parked:
            return None
        message, sender, headers, deadline = self.parked[0]
        if type(message) is not ForgetGrain or not isinstance(sender, ReplyTo) or is_abandoned(sender, deadline, now):
            return None
        self.only_forgets = True
        self.unpark(sender)
        sender.begins()
        return message, sender, headers

    def on_room(self) -> asyncio.Future[None]:
        """Return a future that ends when requests leave `parked`. All who wait share it, and so go on in order."""
        if self._room is None:
            self._room = asyncio.get_running_loop().create_future()
        return self._room

    def _tell_of_room(self) -> None:
        if self._room is not None:
            self._room.set_result(None)
            self._room = None

    def has_callers(self, now: float) -> bool:
        return any(not is_abandoned(sender, deadline, now) for _, sender, _, deadline in self.parked)

    def take_wanted(self, now: float) -> list[Queued]:
        """Remove and return the requests whose callers still wait, in order. The others are refused."""
        wanted: list[Queued] = []
        for item in self.take_parked():
            if is_abandoned(item[1], item[3], now):
                self.expire(item)
            else:
                wanted.append(item)
        return wanted

    def is_wanted(self, now: float) -> bool:
        """True if a caller still waits. Requests whose caller has given up are refused."""
        if any(is_abandoned(sender, deadline, now) for _, sender, _, deadline in self.parked):
            self.park_first(self.take_wanted(now))
        return bool(self.parked)

    def ran_short(self) -> bool:
        """True if a call that the start made has timed out because of `missed_deadline`.

        Refuses the callers whose deadlines are not later than that one: another start would end too late for them.
        """
        if self.missed_deadline is None:
            return False
        self.is_wanted(self.missed_deadline)
        return True

    def expire(self, item: Queued) -> None:
        """Tell the sender that its request was not run, also if it has given up: it may record which ones ran."""
        message, sender, _, _ = item
        if isinstance(sender, ReplyTo):
            sender.fail(turn_not_reached(type(message).__name__, f"{self.hosted.name}/{self.identity:.80}"))

    @property
    def waits_until(self) -> float | None:
        """Time at which the last caller gives up that waits for the start: see `ReplyTo.waits_until`."""
        if self.phase is not PendingPhase.STARTING:
            return None
        latest = ABANDONED
        for _, sender, _, deadline in self.parked:
            until = sender.waits_until if isinstance(sender, ReplyTo) else deadline
            if until is None:
                return None
            latest = max(latest, until)
        return latest if self.parked else None

    @property
    def call_chains(self) -> str | None:
        """The call chains of the waiting requests, as one: whatever they wait for also waits for this activation."""
        entries: dict[str, None] = {}
        for _, _, headers, _ in self.parked:
            if headers is not None and (chain := headers.get(CHAIN_HEADER)) is not None:
                entries.update(dict.fromkeys(chain.split("\n")))
                if len(entries) >= CALLS_MAX:
                    break
        return "\n".join(entries) or None

    def end_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    def __repr__(self) -> str:
        return f"PendingActivation({self.hosted.name}/{self.identity}, {self.phase.value}, parked={len(self.parked)})"


def cells_of(kinds: Iterable[HostedKind]) -> list[GrainCell]:
    """All activations that hold a grant of the lookup: starting, started and stopping."""
    found: list[GrainCell] = []
    for hosted in kinds:
        found += hosted.active.values()
        found += (pending.cell for pending in hosted.pending.values() if pending.cell is not None)
    return found


class ActivationTasks(TaskSet):
    """Background tasks of one activator: admissions that wait, and releases.

    A member that leaves waits for their progress.
    """

    __slots__ = ("_progress",)

    def __init__(self, member_id: str) -> None:
        super().__init__(log.bind(member=member_id), "activation step failed")
        self._progress: asyncio.Future[None] | None = None

    def made_progress(self) -> None:
        """Wake `progress`: a task or an activation has ended."""
        if self._progress is not None and not self._progress.done():
            self._progress.set_result(None)

    async def progress(self, timeout_s: float) -> None:
        self._progress = asyncio.get_running_loop().create_future()
        await asyncio.wait((self._progress,), timeout=timeout_s)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        super()._ended(task)
        self.made_progress()
