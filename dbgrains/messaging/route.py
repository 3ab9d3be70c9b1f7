"""Locates one grain and retries the calls to it, without reordering them.

A route exists while this process has calls to a grain whose location is unconfirmed. It has at most one target, from
the lookup or from a redirect. It sends all calls there in order, without waiting for the first response. It is
removed when no call is queued, and either a call has run, so that the location is cached, or none is in flight.

Three rules keep a call from overtaking an earlier one:

1. Drain before retrying. When a target rejects a call, the calls behind it are still in flight. If the first call were
   retried immediately, one of the others might run first. So the route drops its target, queues new calls, and waits
   until nothing is in flight. Then it sends all of them to the next target, in their original order.
2. Send a trial. While a crashed owner's lease is valid, or a member is leaving, the grain may become free between two
   calls: the target would reject the first and run the second. A caller that awaits its calls cannot notice that, but
   the caller of a buffered one-way call has continued. So such a call is sent alone, and the rest await its response.
3. Follow calls to a leaving member. Its cached locations are evicted, so a new call could reach the next owner before
   an earlier call is bounced by the old one. `Route.follow` orders new calls after the last call in flight.

`Route._resolve` is the retry loop. It runs in a task, so a route whose first target is right needs no task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from dbgrains.activation.delivery import Activate
from dbgrains.activation.request_queue import RequestQueue
from dbgrains.actor.fence import rejection
from dbgrains.actor.process import CHAIN_HEADER
from dbgrains.errors import (
    DbgrainsError,
    MovedError,
    NoMemberForKindError,
    NotHereError,
    Outcome,
    RequestCancelledError,
    RequestError,
    UnreachableError,
)
from dbgrains.logger import get_logger
from dbgrains.messaging.call import ClusterCall
from dbgrains.messaging.location_cache import Target, target_name
from dbgrains.messaging.retry import (
    FIRST_ATTEMPT,
    WRONG_LOCATION,
    Attempt,
    Follow,
    Raise,
    Relay,
    Wait,
    after_step,
    is_temporary_overload,
    next_step,
)
from dbgrains.util.failure_text import failure_fields, summary_of

if TYPE_CHECKING:
    from dbgrains.messaging.dispatcher import Dispatcher
    from dbgrains.model.identity import ClusterIdentity

RETRY_BATCH_MAX: Final = 1_000
"""Number of calls that are retried together at an overloaded member: the default capacity of a mailbox."""

_OVER_BUDGET: Final = RequestError(
    "this process is starting so many calls that they are queued", outcome=Outcome.NOT_STARTED
)

log = get_logger(__name__)


class _Followed(NamedTuple):
    """The last call in flight to a leaving member. It stands for all of them, because they arrive in order."""

    call: ClusterCall
    earlier: Iterator[ClusterCall]
    """The calls in flight before it, latest first."""


class Route:
    """This process's calls to one grain, while its location is unconfirmed. Each is `waiting` or `in_flight`, and none
    may overtake an earlier one. A *trial* is a call whose response the later calls await. A *followed* call is the last
    one that was sent to a leaving member before the route existed.

    What happens to a new call:

        target   in flight    the call
        set      no trial     is sent, unless other calls are waiting
        set      the trial    waits for the trial's response (rule 2)
        None     some calls   waits until they have returned: the route is draining (rules 1 and 3)
        None     nothing      waits until `_resolve` has found a target

    Waiting calls are sent by one task at a time, `_resolve_and_send`. `_advance` starts it, so every method that takes
    the last call out of `in_flight` must end with `_advance`. A send can fail inline, and so reenter `returned`.
    """

    __slots__ = (
        "_attempt",
        "_dispatcher",
        "_followed",
        "_is_confirmed",
        "_is_resolving",
        "_last_error",
        "_pending_error",
        "_rejected_by",
        "_trial",
        "_wake_up",
        "grain",
        "in_flight",
        "target",
        "waiting",
    )

    def __init__(self, dispatcher: Dispatcher, grain: ClusterIdentity) -> None:
        self._dispatcher = dispatcher
        self.grain = grain
        self.target: Target | None = None
        self.in_flight: dict[ClusterCall, Target] = {}
        self.waiting: RequestQueue[ClusterCall] = RequestQueue(dispatcher.parked)
        self._is_resolving = False
        """True while `_resolve_and_send` runs, or the route waits for the time budget."""
        self._is_confirmed = False
        """True if a call has run at the target."""
        self._pending_error: DbgrainsError | None = None
        """The first error since the last retry decision. It determines the next one."""
        self._last_error: DbgrainsError | None = None
        """The error behind the last retry decision, for callers that time out."""
        self._rejected_by = ""
        """The member that last rejected a call."""
        self._attempt = FIRST_ATTEMPT
        self._wake_up: asyncio.Future[None] | None = None
        """Set during a backoff. Cancelling it ends the delay."""
        self._trial: ClusterCall | None = None
        """Holds back other calls only while it is in `in_flight`."""
        self._followed: _Followed | None = None

    @property
    def is_backing_off(self) -> bool:
        return self._wake_up is not None

    def _advance(self) -> None:
        """Arrange for the waiting calls to be sent. If there are none, end the route."""
        if self._is_resolving:
            if self._wake_up is not None and not self.waiting:
                self._wake_up.cancel()  # the task then ends the route
        elif not self.waiting:
            self._dispatcher.remove(self)
        else:
            self._is_resolving = True
            if self._dispatcher.slices.has_capacity():
                self._start_resolving()
            else:
                self._dispatcher.slices.let_in(self._start_resolving)

    # --- the three ways to start --------------------------------------------------------------------------

    def start(self, call: ClusterCall, *, target: Target | None = None, error: DbgrainsError | None = None) -> None:
        """Start with a new call, whose `target` may be known, or with a call that has failed with `error`."""
        self._pending_error = error
        self.target = target
        if call.location is not None:
            self._rejected_by = call.location.member_id
            # Later calls to the same stale location will return too, in order. Drain up to the last one.
            last = self._dispatcher.last_sent_after(call) if isinstance(error, WRONG_LOCATION) else None
            if last is not None:
                self.in_flight[last] = Target.of(call.location)
        self.add(call)
        if not self.in_flight and self.waiting:
            self._advance()

    def defer(self, call: ClusterCall) -> None:
        """Start with a call that must wait for the time budget. Its calls are then dispatched as if they were new."""
        self._last_error = _OVER_BUDGET
        self.waiting.add(call, call.message)
        self._is_resolving = True
        self._dispatcher.slices.let_in(self._dispatch_deferred)

    def _dispatch_deferred(self) -> None:
        self._dispatcher.remove(self)  # first, or the calls would join this route again
        for call in self.waiting.take_all():
            self._dispatcher.dispatch(call, has_budget=True)

    def follow(self, call: ClusterCall, earlier: Iterator[ClusterCall], target: Target, *, takes_calls: bool) -> None:
        """Start with the last call in flight to a leaving member (rule 3).

        If that member still `takes_calls`, new calls are sent to it. Otherwise they wait until `call` has ended.
        """
        self._followed = _Followed(call, earlier)
        self.in_flight[call] = target
        self.target = target if takes_calls else None

    def stop_waiting_for_followed(self) -> None:
        if self._followed is not None and self.target is None:
            self._unfollow()
            if not self.in_flight:
                self._advance()

    def _unfollow(self) -> None:
        if self._followed is not None:
            self.in_flight.pop(self._followed.call, None)
            self._followed = None

    # --- calls come and go --------------------------------------------------------------------------------

    def add(self, call: ClusterCall) -> None:
        """Send `call` if there is a target and it would overtake no other call. Otherwise queue it."""
        dispatcher = self._dispatcher
        has_queue = bool(self.waiting)
        may_start_trial = not has_queue and self._trial not in self.in_flight and self._may_be_handed_over
        if may_start_trial and dispatcher.has_no_caller(call):
            # A leaving member could reject an earlier buffered one-way call and run this one. So await its response.
            self._trial = next(filter(dispatcher.has_no_caller, self.in_flight), None)
        must_wait = self._awaits_trial(call) if self._trial in self.in_flight else has_queue
        if self.target is not None and not must_wait:
            self._send(call, self.target)
        else:
            self.waiting.add(call, call.message)
            if self.target is not None and self._trial in self.in_flight and CHAIN_HEADER in (call.call_headers or ()):
                self._trial = None  # the activation may be waiting for this call; only the target can detect the cycle
                self._advance()

    def confirm(self, call: ClusterCall) -> None:
        """`call` has run at its target: cache that location."""
        self.target = target = self.in_flight.pop(call)
        dispatcher = self._dispatcher
        has_left = dispatcher.members.topology.get(target.member_id) is None and dispatcher.is_someone_leaving
        # A member that has left is still cached while calls are in flight, so that new calls are sent after them.
        if target.member_id != dispatcher.me.id and (self.in_flight or not has_left):
            dispatcher.cache.put(call.kind, call.identity, target.address, target.member_id, target.host_id)
        self._trial = None
        self._is_confirmed = True
        if self._attempt.waits:
            self._attempt = replace(self._attempt, waits=0)
        if self._pending_error is not None and self.waiting and is_temporary_overload(self._pending_error):
            if not self.in_flight:  # the overloaded member has run the calls that it accepted, so retry the others
                self._advance()
        else:
            self._pending_error = None
            self._advance()  # the route may end with calls in flight: they were sent before any new call

    def returned(self, call: ClusterCall, error: DbgrainsError | None) -> None:
        """`call` has come back without running. With an `error`, it is queued for a retry."""
        if error is None or isinstance(error, UnreachableError):
            self._stop_tracking(call)
        else:
            self.in_flight.pop(call, None)
        if isinstance(error, MovedError | NotHereError):
            self._unfollow()  # the followed call was not rejected first, so it has started
        if call is self._trial:
            self._trial = None
        if error is not None:
            self._pending_error = self._pending_error or error
            self._rejected_by = call.location.member_id if call.location is not None else ""
            self.target = None  # new calls are now queued, until those in flight have returned (rule 1)
            self._is_confirmed = False
            self.add(call)
        if not self.in_flight:
            self._advance()

    def discard(self, call: ClusterCall) -> Outcome:
        """Remove a cancelled or timed-out call. Its outcome is `NOT_STARTED` if it was still waiting here."""
        was_waiting = self.waiting.remove(call)
        if was_waiting:
            call.last_error = call.last_error or self._last_error
        else:
            self._stop_tracking(call)
        if not self.in_flight:
            self._advance()
        return Outcome.NOT_STARTED if was_waiting else Outcome.MAY_HAVE_RUN

    def _stop_tracking(self, call: ClusterCall) -> None:
        """`call` will get no response. If it was followed, follow the call before it."""
        target = self.in_flight.pop(call, None)
        followed = self._followed
        if followed is not None and followed.call is call and target is not None:
            self._followed = None
            if (previous := next(followed.earlier, None)) is not None:
                self._followed = _Followed(previous, followed.earlier)
                self.in_flight[previous] = target

    # --- the retry loop -----------------------------------------------------------------------------------

    def _start_resolving(self) -> None:
        if self.waiting:
            self._dispatcher.searches.spawn(self._resolve_and_send(), f"dbgrains route {self.grain.kind}")
        else:  # the callers timed out, or the dispatcher took the calls, while this waited for the time budget
            self._is_resolving = False
            self._advance()

    async def _resolve_and_send(self) -> None:
        """Find a target, and send the waiting calls there. If this task is cancelled, they fail."""
        if self.target is None and self.in_flight:  # draining again: the last call to return restarts this task
            self._is_resolving = False
            return
        try:
            target = await self._resolve()
        except BaseException:
            self._is_resolving = False
            for call in self.waiting.take_all():
                call.settle(RequestCancelledError(f"{self._name}: the cluster stopped before the grain was located"))
            self._dispatcher.remove(self)
            raise
        if target is not None:
            self._send_waiting(target)
        self._is_resolving = False  # only now, or a call that fails inline could remove the route mid-batch
        if target is None or not self.in_flight:
            self._advance()

    async def _resolve(self) -> Target | None:
        """Find the next target, with backoff. Returns None when no call is waiting any more."""
        slices = self._dispatcher.slices
        while self.waiting:
            error, self._pending_error = self._pending_error, None
            if error is not None:
                if (redirect := await self._take_step(error)) is not None:
                    self.target = redirect
                    return redirect
                if not slices.has_capacity():  # thousands of routes may have waited for the same event
                    await slices.wait_for_capacity()
                if not self.waiting:
                    break
            if self.target is None:
                await self._ask_lookup()
            if self.target is not None:
                return self.target
        return None

    async def _take_step(self, error: DbgrainsError) -> Target | None:
        """Carry out the retry decision for `error`. Returns the next target if the decision is to follow a redirect."""
        dispatcher, config = self._dispatcher, self._dispatcher.config
        self._last_error = error
        relay = self._relay_to(error.member_id) if isinstance(error, MovedError) else None
        attempt = self._attempt_after(error, can_relay=relay is not None)
        step = next_step(error, attempt, retry_min_s=config.retry_min_s, retry_max_s=config.retry_max_s)
        self._attempt = after_step(attempt, step, self._rejected_by)
        match step:
            case Follow(member_id, address):
                return Target(member_id, address)
            case Relay():
                return relay
            case Wait(until, fails_callers):
                if fails_callers:
                    for call in list(self.waiting):
                        if not dispatcher.has_no_caller(call) and self.waiting.remove(call):
                            call.settle(error.again())
                await self._back_off(until - attempt.now)
            case Raise(out_of_time):
                for call in self.waiting.take_all():
                    call.settle(call.out_of_time(error) if out_of_time else error.again())
        return None

    def _attempt_after(self, error: DbgrainsError, *, can_relay: bool) -> Attempt:
        """The facts for one retry decision, which covers all waiting calls."""
        dispatcher = self._dispatcher
        now = dispatcher.system.clock.now()
        lease_ends = self._attempt.lease_ends
        if isinstance(error, MovedError) and error.lease_left_s > 0:
            lease_ends = now + error.lease_left_s
        return replace(
            self._attempt,
            now=now,
            deadline=max(call.due for call in self.waiting),
            jitter=dispatcher.system.random.random(),
            lease_ends=lease_ends,
            relays=can_relay,
            has_no_caller=any(map(dispatcher.has_no_caller, self.waiting)),
        )

    async def _back_off(self, delay_s: float) -> None:
        """Sleep for `delay_s`, until the membership changes, or until no call is waiting."""
        wake_up = self._wake_up = self._dispatcher.members.on_next_change()
        try:
            await asyncio.wait((wake_up,), timeout=delay_s)
        finally:
            wake_up.cancel()
            self._wake_up = None

    async def _ask_lookup(self) -> None:
        """Set the target, or else the error for the next retry decision."""
        dispatcher, grain = self._dispatcher, self.grain
        try:
            member = await dispatcher.lookup.locate(grain, self._attempt.unreachable)
        except DbgrainsError as error:
            self._pending_error = error
        except Exception as error:  # noqa: BLE001  a bug in a custom lookup must reach the callers
            fields = failure_fields(error)
            log.error("lookup failed", member=dispatcher.me.id, kind=grain.kind, identity=grain.identity, **fields)
            self._pending_error = RequestError(f"the identity lookup failed for {self._name}: {summary_of(error)}")
            self._pending_error.__cause__ = error
        else:
            if member is None:
                self._pending_error = self._no_member_error()
            else:  # the lookup returns an unreachable member again if no other member can host the grain
                self.target = self._relay_to(member.id) or Target(member.id, member.address)

    def _relay_to(self, member_id: str) -> Target | None:
        """A target that goes through a random other member, if `member_id` is unreachable from this process."""
        dispatcher, unreachable = self._dispatcher, self._attempt.unreachable
        topology = dispatcher.members.topology
        if member_id not in unreachable or member_id not in topology:
            return None
        relays = [one for one in topology.members if one.id != dispatcher.me.id and one.id not in unreachable]
        if not relays:
            return None
        relay = relays[int(dispatcher.system.random.random() * len(relays))]
        return Target(relay.id, relay.address, member_id)

    def _no_member_error(self) -> NoMemberForKindError:
        members, kind = self._dispatcher.members, self.grain.kind
        hint = "Add its class, or its ClusterKind, to the kinds of at least one member: Cluster(..., kinds=[...])."
        hint = self._dispatcher.hosting_hints.get(kind, hint)
        if not members.members:
            hint = "Start a member first, such as `dbgrains run shop:cluster`: a client hosts no grains."
        error = NoMemberForKindError(
            f"No member can host kind {kind!r} ({members.describe()}){members.guess(self.grain)}.\n{hint}"
        )
        error.retryable = self._dispatcher.remote is not None  # without remoting, no other member can join
        return error

    # --- sending ------------------------------------------------------------------------------------------

    def _send_waiting(self, target: Target) -> None:
        """Send the waiting calls in the order in which they were made, as far as they may go together."""
        count_max = RETRY_BATCH_MAX if is_temporary_overload(self._last_error) else len(self.waiting)
        needs_trial = self._needs_trial()
        for index, call in enumerate(sorted(self.waiting.take_all(), key=lambda call: call.number)):
            if call.abandoned:
                continue
            if self.target is target and index < count_max and not self._awaits_trial(call):
                if needs_trial and self._dispatcher.has_no_caller(call):
                    self._trial = call
                self._send(call, target)
            else:  # an earlier call was rejected inline or is a trial, or the batch is full
                self.waiting.add(call, call.message)

    def _send(self, call: ClusterCall, target: Target) -> None:
        """Record `call` as in flight, then post it. Its response may arrive before this returns."""
        dispatcher = self._dispatcher
        self.in_flight[call] = call.location = target
        call.request_id = 0
        if (fenced := rejection(call.call_headers)) is not None:  # its sender's lease may have expired while it waited
            call.settle(fenced)
            self.discard(call)
        elif target.member_id == dispatcher.me.id:
            dispatcher.activator.post_request(
                call.kind, call.identity, call.local_message(), call, call.call_headers, call.due
            )
        elif dispatcher.remote is None:
            call.settle(RequestError(f"{self._name} is on {target.member_id}, and this cluster opens no connections"))
            self.discard(call)
        else:
            name = target_name(call.kind, call.identity, target.host_id, via_activator=call.via_activator)
            call.request_id = dispatcher.remote.post_request(
                target.address, target.member_id, name, call.message, call, call.due, call.call_headers
            )

    @property
    def _may_be_handed_over(self) -> bool:
        """True if a leaving member may release the grain between two calls."""
        return not self._is_confirmed and self._dispatcher.is_someone_leaving

    def _needs_trial(self) -> bool:
        """True while a crashed owner's lease, or a leaving member, is expected to cause rejections (rule 2).

        Otherwise all calls are sent together, because an activation needs their deadlines and call chains.
        """
        if self._may_be_handed_over and not any(CHAIN_HEADER in (call.call_headers or ()) for call in self.waiting):
            return True
        error = self._last_error
        if isinstance(error, MovedError) and self.target and self.target.member_id == error.member_id:
            return False  # the lease is the target's own: another caller may have started the activation there
        was_unavailable = self._attempt.waits > 0 and isinstance(error, WRONG_LOCATION)
        return was_unavailable and not self.in_flight and self._dispatcher.system.clock.now() < self._attempt.lease_ends

    def _awaits_trial(self, call: ClusterCall) -> bool:
        """An `Activate` probe never waits, because a full receiver accepts the trial only after a probe."""
        return self._trial in self.in_flight and type(call.message) is not Activate

    @property
    def _name(self) -> str:
        return f"{self.grain.kind}/{self.grain.identity:.80}"
