"""Activator: the activations of this member, and where requests for them arrive.

An identity is active, pending (waiting for its grant, starting or stopping), or neither. A request for an identity that
is not active comes to `Activator.post_request`. The first such request starts the activation; later ones wait behind
it, in order, and share its outcome.

Start reading with `Activator.post_request`. `starting` starts an activation, `stopping` ends it, and `hosted_kind` has
the activations of one kind. At the end of this file, `serve_grain_names` connects the activator to requests from other
processes.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from dbgrains.activation.activate import ActivationStarter, MigrationHooks
from dbgrains.activation.deactivate import ActivationStopper, sweep_idle
from dbgrains.activation.delivery import GONE_ON_HEADER, deliver, refuse
from dbgrains.activation.hosted_kind import (
    ActivationTasks,
    HostedKind,
    PendingActivation,
    PendingPhase,
    cells_of,
)
from dbgrains.activation.one_way import SENT_ON_HEADER
from dbgrains.actor.fence import GatedHeaders
from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.actor.propagation import queued
from dbgrains.errors import (
    CallCycleError,
    DbgrainsError,
    InvalidIdentityError,
    MovedError,
    NotHereError,
    OverloadedError,
    RequestError,
)
from dbgrains.grains.context import ForgetGrain
from dbgrains.grains.idempotency_key import IDEMPOTENCY_HEADER, UNSURE_HEADER
from dbgrains.model.identity import ClusterIdentity, check_name, from_key_form

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.activation.outbound import ActivationClient, Outbound
    from dbgrains.actor.process_registry import Finder, ProcessRegistry
    from dbgrains.actor.system import ActorSystem
    from dbgrains.config import ClusterConfig
    from dbgrains.grains.kind import ClusterKind
    from dbgrains.interfaces.plugins import Activation, IdentityLookup
    from dbgrains.model.topology import Member

HANDED_OVER_S: Final = 2.0
"""Time for which a grain that was handed over is not started again here. The first call on the new member is enough."""

BACKLOG_MAX_S: Final = 5.0
"""Longest time in which a grain that is handed over runs its one-way calls. A message of a topic may be waiting for
the move, and is given up after about 10 s."""


class Activator:
    def __init__(
        self,
        system: ActorSystem,
        config: ClusterConfig,
        kinds: Iterable[ClusterKind],
        lookup: IdentityLookup,
        outbound: Outbound,
    ) -> None:
        self.system = system
        self.config = config
        self.kinds = {kind.name: HostedKind(kind, system, config) for kind in kinds}
        self.count = 0
        """Number of activations: started, starting and stopping."""
        self.closed: str | None = None
        """Reason why this member starts no more activations; None while it does."""
        self.late: set[GrainCell] = set()
        """Activations that were started while this member leaves, for those that end; they end after them."""
        self.starts_late = False
        """True while grains that end may still start others on this leaving member."""
        self.may_be_last: Callable[[str], bool] = lambda _: False
        """Tells whether this member leaves, and perhaps no other one stays that could run one-way calls of a kind."""
        self.one_way_calls = outbound.one_way_calls
        """Calls of the grains here for others that are away or full."""
        self.migration: MigrationHooks | None = None
        self._successor: Callable[[str, str], Member | None] | None = None
        self._outbound = outbound
        self._tasks = ActivationTasks(system.id)
        self._sweepers = ActivationTasks(system.id)
        self.starting = ActivationStarter(self, lookup, self._tasks)
        self.stopping = ActivationStopper(self, lookup, self._tasks)

    def start(self) -> None:
        for hosted in self.kinds.values():
            idle_timeout_s = hosted.kind.idle_timeout_s
            if idle_timeout_s is not None:
                self.run_until_closed(sweep_idle(self, hosted, idle_timeout_s), f"dbgrains idle {hosted.name}")

    def run_until_closed(self, looks: Coroutine[Any, Any, None], name: str) -> None:
        """Run something that ends activations now and then, until this member starts no more."""
        self._sweepers.spawn(looks, name)

    def member_lost(self) -> None:
        """Limit the rate of activations for a while: a member was lost without announcing that it leaves.

        All its grains will be called on the remaining members at the same time.
        """
        self.starting.pacing.open()

    # --- requests -----------------------------------------------------------------------------------------

    def find(self, kind: str, identity: str) -> GrainCell | None:
        """Return the started activation, and count this as use of it."""
        hosted = self.kinds.get(kind)
        if hosted is None:
            return None
        cell = hosted.active.get(identity)
        if cell is not None and hosted.has_max_active:
            hosted.touch(identity)
        return cell

    def receiver(self, kind: str, identity: str) -> GrainCell | None:
        """Return the activation that takes messages, as `find` does, also while it is starting."""
        cell = self.find(kind, identity)
        if cell is None and (hosted := self.kinds.get(kind)) is not None:
            cell = hosted.receiver(identity)
        return cell

    def has(self, kind: str, identity: str) -> bool:
        """True if the grain is active here, or starts or ends here, so that requests for it come here."""
        hosted = self.kinds.get(kind)
        return hosted is not None and (identity in hosted.active or identity in hosted.pending)

    def start_here(self, hosted: HostedKind, identity: str) -> GrainCell | None:
        """Start an activation in this step, before a call waits for it. None if that takes time, fails or is refused:
        `post_request` does the same again then, and tells the caller why."""
        if (
            identity in hosted.pending
            or hosted.failures
            or hosted.kind.can_spawn is not None
            or self.closed is not None
            or self.count >= self.config.activations_max
            or self.starting.pacing.is_open
            or not self.starting.at_once
            or self.system.propagation is not None  # a start has the context of the call that waits for it
        ):
            return None
        pending = hosted.pending[identity] = PendingActivation(hosted, identity, PendingPhase.ADMITTING)
        self.starting.admit_at_once(pending, ClusterIdentity(hosted.name, identity))
        return hosted.active.get(identity)

    def post_request(
        self,
        kind: str,
        identity: str,
        message: object,
        sender: Sender,
        headers: Headers | None,
        deadline: float | None,
    ) -> None:
        """Give a request to the activation of `identity`, and start one if needed. Never waits."""
        if headers is not None and self.system.propagation is not None:
            headers = queued(headers)
        item = (message, sender, headers, deadline)
        hosted = self.kinds.get(kind)
        if hosted is None:
            refuse(
                item,
                NotHereError(f"member {self.system.id} does not host kind {kind!r}; it was asked for {identity!r:.80}"),
                self.system,
            )
            return
        cell = hosted.active.get(identity)
        if cell is not None:
            if hosted.has_max_active:
                hosted.touch(identity)
            deliver(item, cell, self.config)
            return
        pending = hosted.pending.get(identity)
        if pending is not None and pending.cell is not None and GONE_ON_HEADER in (headers or ()):
            pending.cell.accept_buffered(None)  # a grain that ends answers no probe, so all its callers go on
        # A grain may call others when it ends. If this is the last member, they are started here.
        is_late = self.starts_late and (type(headers) is GatedHeaders or self._outbound.is_from_draining_turn(sender))
        if type(message) is ForgetGrain:  # deleting a grain does not run the code that failed
            hosted.end_backoff(identity)
        refusal = self._refusal(hosted, identity, starts=pending is None, is_late=is_late)
        if refusal is not None:
            refuse(item, refusal, self.system)
        elif pending is not None:
            if headers is None or pending.cell is None or not pending.cell.waits_for(headers):
                pending.park(item)
            elif pending.answers_until is not None:  # it still runs ordinary turns, and decides as an active grain does
                deliver(item, pending.cell, self.config)
            else:
                refuse(item, self._cycle(pending.cell, message, headers), self.system)
        else:
            pending = hosted.pending[identity] = PendingActivation(hosted, identity, PendingPhase.ADMITTING)
            pending.is_late = is_late
            pending.park(item)
            self.starting.admit(pending)

    def send_on(self, kind: str, identity: str, message: object, headers: Headers | None) -> None:
        """Send on a one-way call that was accepted, because its activation here could not begin it any more."""
        headers = {**(headers or {}), SENT_ON_HEADER: "1"}
        headers.pop(UNSURE_HEADER, None)  # it is known now that the call has not run
        key = headers.get(IDEMPOTENCY_HEADER)
        if key is not None and (answers := self.kinds[kind].idempotency_caches.get(identity)) is not None:
            answers.forget(key)
        self._outbound.resend(kind, identity, message, headers)

    def withdraw(self, kind: str, identity: str, call: ReplyTo) -> RequestError | None:
        """Remove a call that waits for its activation. Returns why it had not started, or None if it was not here."""
        hosted = self.kinds.get(kind)
        pending = None if hosted is None else hosted.pending.get(identity)
        if hosted is None or pending is None or not pending.unpark(call):
            return None
        return RequestError(
            f"its grain was {pending.phase.value}, as {hosted.parked.count + 1} requests waited for grains of this kind"
        )

    def _refusal(
        self, hosted: HostedKind, identity: str, *, starts: bool, is_late: bool = False
    ) -> DbgrainsError | None:
        """Reason why a request must not wait for an activation here; None if it may."""
        if self.closed is not None and starts and not is_late:
            return self._not_started(hosted, identity)
        if (refusal := hosted.parked.refusal(hosted.name, identity)) is not None:
            return refusal
        if not starts:
            return None
        if self.count >= self.config.activations_max:
            return OverloadedError(
                f"member {self.system.id} has {self.count} activations (activations_max); "
                f"{hosted.name}/{identity:.80} was not started",
                retry_after_s=1.0,
            )
        return hosted.recent_failure(identity, self.system.clock.now()) if hosted.failures else None

    @staticmethod
    def _cycle(cell: GrainCell, message: object, headers: Headers) -> CallCycleError:
        """Error for a call that waits for an activation that starts or ends, and is waited for by that activation."""
        advice = "No call can run before the grain has started, or while it ends: make this one in a later turn"
        return cell.cycle_error(cell.name_of(message), headers, advice)

    def leaving(self, pending: PendingActivation) -> RequestError:
        """Error for requests that wait for an activation that will not start because this member leaves."""
        return self._not_started(pending.hosted, pending.identity)

    def _not_started(self, hosted: HostedKind, identity: str) -> RequestError:
        """Say that nothing was run, and name the member that hosts the identity next, where it is known."""
        why = self.closed or "no caller waited"
        what = f"{hosted.name}/{identity:.80} was not started on member {self.system.id}: {why}"
        next_host = self._successor(hosted.name, identity) if self._successor is not None else None
        if next_host is None:
            return NotHereError(what)
        return MovedError(f"{what}; ask {next_host.id}", member_id=next_host.id, address=next_host.address)

    # --- ends ---------------------------------------------------------------------------------------------

    def passivate(self, cell: GrainCell, answers_until: float | None = None) -> None:
        """End an activation after its current turn. Waiting and new requests ask for a new activation.

        With `answers_until` it first gives the answers that it owes, until that time at the latest.
        """
        self.stopping.passivate(cell, answers_until)

    def hand_over(self, cell: GrainCell, member: Member, for_s: float = HANDED_OVER_S) -> None:
        """End an activation after its current turn, and send its callers to `member`, where the next one starts.

        It first runs the one-way calls that it has accepted, for a limited time.
        The grain is not started here again for `for_s`, unless the members change.
        """
        why = f"{cell.describe()} ended on member {self.system.id}; ask {member.id}"
        moved = MovedError(why, member_id=member.id, address=member.address)
        cell.hosted.refuse_until(self.system.clock.now() + for_s, cell.identity, moved)
        if cell.hosted.active.get(cell.identity) is cell:  # else it ends already
            backlog_s = min(self.config.request_timeout_s / 2, BACKLOG_MAX_S)
            self.stopping.passivate(cell, self.system.clock.now() + backlog_s)

    def members_changed(self) -> None:
        """Let grains start here again soon that were handed over: their members may leave, or may hand them back."""
        soon = self.system.clock.now() + HANDED_OVER_S
        for hosted in self.kinds.values():
            for refused in hosted.failures.values():
                if isinstance(refused.error, MovedError):
                    refused.until = min(refused.until, soon)

    def drop(self, activation: Activation, reason: str) -> None:
        """End an activation that has lost its grant.

        From now on it can neither answer nor save, and nothing is released in the lookup.
        """
        self.stopping.drop(activation, reason)

    def close(self, reason: str, successor: Callable[[str, str], Member | None] | None = None) -> None:
        """Start no more activations; the active ones continue.

        `successor` names the member that hosts an identity from now on.
        """
        self.closed = reason
        self._successor = successor
        self.starting.close()
        self._sweepers.cancel()

    async def progress(self, timeout_s: float) -> None:
        """Wait until an activation or a background task has ended, or until the timeout."""
        await self._tasks.progress(timeout_s)

    @property
    def is_quiet(self) -> bool:
        """True if there are no activations and no background tasks."""
        return not self.count and not self._tasks and not self.starting.is_asking

    @property
    def has_calls_left(self) -> bool:
        """True if grains that have ended left one-way calls behind that perhaps only this member can run."""
        kinds = self._outbound.buffered_kinds()
        return self.starts_late and any(kind in self.kinds and self.may_be_last(kind) for kind in kinds)

    async def give_up(self) -> None:
        """Cancel the background tasks and wait for their end."""
        self.starts_late = False
        self.starting.give_up()
        self._tasks.cancel()
        self._sweepers.cancel()
        await self._tasks.idle()
        await self._sweepers.idle()

    # --- what there is ------------------------------------------------------------------------------------

    def cells(self) -> list[GrainCell]:
        """All activations that hold a grant of the lookup: starting, started and stopping."""
        return cells_of(self.kinds.values())

    def requests_of(self, cell: GrainCell) -> ActivationClient:
        """Return the cluster as `cell` may use it."""
        return self._outbound.client_of(cell, self)

    def __repr__(self) -> str:
        return f"Activator({self.system.id}, activations={self.count}, stopping={self.stopping.count})"


def serve_grain_names(registry: ProcessRegistry, activator: Activator) -> None:
    """Let requests from other processes reach the activations of this member.

    `registry` finds the receiver of a request by its name. Grains have three forms of it:

        @grain/<kind>/<identity>    one activation, also while it starts; a request fails when that one has ended
        @place/<kind>/<identity>    the identity; an activation is started if there is none
        @enter/<kind>/<identity>    as @place, but the activator sees the request before an active grain does
    """

    def find_grain(key: str) -> Finder | None:
        if key.count("/") > 1:
            return None  # a child of a grain
        name = from_key_form(key)
        hosted = activator.kinds.get(name.kind)
        if hosted is None or hosted.has_max_active:
            return partial(activator.receiver, name.kind, name.identity)
        return partial(hosted.receiver, name.identity)

    def find_place(key: str) -> Finder | None:
        name = _checked(key)
        if name is None:
            return None
        hosted = activator.kinds.get(name.kind)
        if hosted is None or hosted.has_max_active:
            return _IdentityProcess(activator, name).find
        return partial(hosted.active.get, name.identity, _IdentityProcess(activator, name))

    def find_activator(key: str) -> Finder | None:
        name = _checked(key)
        return None if name is None else _IdentityProcess(activator, name).itself

    registry.add_namespace("@grain", find_grain)
    registry.add_namespace("@place", find_place)
    registry.add_namespace("@enter", find_activator)


def stop_serving_grain_names(registry: ProcessRegistry) -> None:
    """Stop answering for the names of grains, until the activator of the next incarnation is there."""
    registry.remove_namespace("@grain")
    registry.remove_namespace("@place")
    registry.remove_namespace("@enter")


def _checked(key: str) -> ClusterIdentity | None:
    """Return a valid identity, or None.

    Callers check identities as well, but a peer that writes its own frames may not.
    """
    name = from_key_form(key)
    try:
        check_name("identity", name.identity)
    except InvalidIdentityError:
        return None
    return name


class _IdentityProcess(Process):
    """Receiver of requests for an identity that may not be active yet."""

    __slots__ = ("_activator", "_name")

    def __init__(self, activator: Activator, name: ClusterIdentity) -> None:
        self._activator = activator
        self._name = name

    def find(self) -> Process:
        """Return the activation if there is one, and this receiver otherwise."""
        return self._activator.find(self._name.kind, self._name.identity) or self

    def itself(self) -> Process:
        return self

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        self._activator.post_request(self._name.kind, self._name.identity, message, sender, headers, deadline)

    def post_system(self, message: object) -> None:
        """Ignore the message: only an activation can be stopped or watched, not an identity."""
