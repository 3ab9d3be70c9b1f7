"""The phases of an identity that is being activated or deactivated, and the requests that wait for it.

    (none) -> CLAIMING -> STARTING -> (active) -> DRAINING -> STOPPING -> RELEASING -> (none), or CLAIMING again

`_NEXT_PHASES` has all transitions, including those that skip a phase and those to FENCED, for a lost lease. A new
activation is claimed only after the previous one is released, so a member never has two activations of one identity.
"""

import asyncio
from enum import Enum
from math import inf
from typing import Final

from dbgrains.actor.process import ABANDONED, Headers, ReplyTo, is_abandoned, turn_not_reached
from dbgrains.core.activation.request_queue import RequestQueue
from dbgrains.core.activation.turns.call_chain import CALLS_MAX
from dbgrains.core.grains.context import DataRequest
from dbgrains.errors import DbgrainsError
from dbgrains.model.headers import CHAIN_HEADER
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.hosted_kind import HostedKind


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

RECEIVING: Final = (Phase.STARTING, Phase.DRAINING)


class PendingActivation:
    """An identity that is being activated or deactivated, and the requests that wait for it."""

    __slots__ = (
        "_capacity",
        "cell",
        "drain_until",
        "during_drain",
        "error",
        "has_leftovers",
        "hosted",
        "identity",
        "limits_methods",
        "missed_deadline",
        "parked",
        "phase",
        "skips_start",
        "timer",
        "was_active",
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
        self.limits_methods = False
        """True if the grain has deactivated itself: see `ActivationStopper.limit_methods`."""
        self.during_drain = False
        """True if the member is draining, and activates this grain because a stopping grain calls it."""
        self.missed_deadline: float | None = None
        """The callers' deadline, if it made a call from `on_started` time out."""
        self.skips_start = False
        """True if the activation only serves a `DataRequest` and stops. Other requests then get a new activation."""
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

    def take_data_request(self, now: float) -> tuple[DataRequest, ReplyTo, Headers | None] | None:
        """If the oldest parked request is a `DataRequest`, remove it and dedicate the starting activation to it."""
        if self.phase is not Phase.STARTING:
            return None
        oldest = self.oldest
        if oldest is None:
            return None
        message, sender, headers, deadline = oldest
        if (
            not isinstance(message, DataRequest)
            or not isinstance(sender, ReplyTo)
            or is_abandoned(sender, deadline, now)
        ):
            return None
        self.skips_start = True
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
