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
3. Await calls to a leaving member. Its cached locations are dropped, so a new call could reach the next owner before
   an earlier call is rejected by the old one. `Route.start_after` orders new calls after the last call in flight.

`Route._find_target` is the retry loop, and `target_search` has its steps. The loop runs in a task, which a route does
not need if it starts with the right target.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from dbgrains.actor.fence import rejection
from dbgrains.core.activation.delivery import Activate
from dbgrains.core.activation.request_queue import RequestQueue
from dbgrains.core.messaging.call import ClusterCall
from dbgrains.core.messaging.location_cache import Target, target_name
from dbgrains.core.messaging.retry import (
    WRONG_LOCATION,
    is_temporary_overload,
)
from dbgrains.core.messaging.target_search import TargetSearch
from dbgrains.errors import (
    DbgrainsError,
    MovedError,
    NotHereError,
    Outcome,
    RequestCancelledError,
    RequestError,
    UnreachableError,
)
from dbgrains.model.headers import CHAIN_HEADER
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.model.identity import ClusterIdentity

RETRY_BATCH_MAX: Final = 1_000
"""Number of calls that are retried together at an overloaded member: the default capacity of a mailbox."""

_OVER_BUDGET: Final = RequestError(
    "this process is starting so many calls that they are queued", outcome=Outcome.NOT_STARTED
)


class Route:
    """Delivers this process's calls to one grain in order, until a response confirms where the grain is. Each call is
    either `waiting` here or `in_flight` to the `target`, the member that is being tried. If the target rejects a call,
    the route waits for all calls in flight to return, finds a new target, and resends them. While the grain is changing
    owners, one call may be sent ahead as a *trial*, and the later calls wait to see whether the target accepts it.

    What happens to a new call:

        target   in flight    the call
        set      no trial     is sent, unless other calls are waiting
        set      a trial      waits for the trial's response
        None     some calls   waits until they have returned: the route is draining
        None     nothing      waits until `_find_target` returns

    Every method that takes the last call out of `in_flight` must end with `_flush_or_close`, or the waiting calls would
    never be sent. A send can fail inline, and so reenter `retry` or `release`.
    """

    __slots__ = ("_dispatcher", "_is_confirmed", "_is_flushing", "_search", "grain", "in_flight", "target", "waiting")

    def __init__(self, dispatcher: Dispatcher, grain: ClusterIdentity) -> None:
        self._dispatcher = dispatcher
        self.grain = grain
        self.target: Target | None = None
        self.in_flight = _CallsInFlight()
        self.waiting: RequestQueue[ClusterCall] = RequestQueue(dispatcher.parked)
        self._search = TargetSearch(dispatcher, grain, self.waiting)
        self._is_flushing = False
        """True while sending the waiting calls is scheduled or in progress, so that no second task starts on them."""
        self._is_confirmed = False
        """True if a call has run at the target."""

    @property
    def is_backing_off(self) -> bool:
        return self._search.is_backing_off

    # --- the three ways to start --------------------------------------------------------------------------

    def start(self, call: ClusterCall, *, target: Target | None = None, error: DbgrainsError | None = None) -> None:
        """Start with a new call, whose `target` may be known, or with a call that has failed with `error`."""
        self.target = target
        self._search.pending_error = error
        if call.location is not None:  # it has been sent before
            self._search.failed_member_id = call.location.member_id
            if isinstance(error, WRONG_LOCATION) and (last_call := self._dispatcher.last_sent_after(call)) is not None:
                # Later calls went to the same stale location before this route existed, and will be rejected in order.
                # Count the last of them as in flight: nothing is then resent until all have returned, so new calls
                # cannot overtake them.
                self.in_flight[last_call] = Target.of(call.location)

        if target is not None:
            self._send(call, target)
        else:
            self.waiting.add(call, call.message)
            if not self.in_flight:
                self._flush_or_close()

    def start_deferred(self, call: ClusterCall) -> None:
        """Start with a call that is part of a burst, and must wait for a later event-loop iteration.

        Until then, the route only keeps the calls to its grain in order. They are then dispatched as if they were new.
        """
        self._search.last_error = _OVER_BUDGET
        self.waiting.add(call, call.message)
        self._is_flushing = True
        self._dispatcher.time_budget.let_in(self._dispatch_deferred)

    def _dispatch_deferred(self) -> None:
        self._dispatcher.remove_route(self)  # first, or the calls would join this route again
        calls = self.waiting.take_all()
        if len(calls) > 1:
            self._dispatcher.system.workers.stop_running_ahead()
        for call in calls:
            self._dispatcher.dispatch(call, was_deferred=True)

    def start_after(
        self, last_call: ClusterCall, earlier: Iterator[ClusterCall], leaving: Target, *, accepts_calls: bool
    ) -> None:
        """Start with the calls that are already in flight to a `leaving` member.

        If that member still `accepts_calls`, new calls are sent to it. Otherwise they wait until `last_call` has ended.
        """
        self.in_flight.inherit(last_call, earlier, leaving)
        self.target = leaving if accepts_calls else None

    def stop_waiting_for_leaving_member(self) -> None:
        """End the wait that `start_after` began, because the leaving member has not responded in time."""
        if self.in_flight.inherited is not None and self.target is None:
            self.in_flight.drop_inherited()
            if not self.in_flight:
                self._flush_or_close()

    # --- new calls, and the results of attempts -----------------------------------------------------------

    def add(self, call: ClusterCall) -> None:
        """Send `call` if there is a target and it would overtake no other call. Otherwise queue it."""
        if not self.waiting and self._owner_may_be_leaving:
            self._make_earlier_call_a_trial(call)
        if self.target is not None and self.in_flight.has_trial:
            self._add_during_trial(call, self.target)
        elif self.target is None or self.waiting:
            self.waiting.add(call, call.message)
        else:
            self._send(call, self.target)

    def _make_earlier_call_a_trial(self, call: ClusterCall) -> None:
        """Make `call` wait for a call in flight, if both are one-way calls whose callers have already continued.

        Otherwise the target could reject the earlier call, get the grain from a leaving member, and run this one first.
        """
        is_buffered_one_way = self._dispatcher.is_buffered_one_way
        if not self.in_flight.has_trial and is_buffered_one_way(call):
            self.in_flight.trial = next(filter(is_buffered_one_way, self.in_flight), None)

    def _add_during_trial(self, call: ClusterCall, target: Target) -> None:
        """Queue `call` until `target` has responded to the trial call that was sent ahead, unless that may deadlock."""
        if _is_probe(call):  # a full receiver accepts the trial only after this liveness check
            self._send(call, target)
            return
        self.waiting.add(call, call.message)
        if _is_in_call_chain(call):
            # The trial waits for the grain to activate, and the activation may be waiting for this call. Only the
            # target can detect such a cycle, so end the trial and send all calls.
            self.in_flight.trial = None
            self._flush_or_close()

    def confirm(self, call: ClusterCall) -> None:
        """Record that `call` has run, which proves that the grain is at the member to which it was sent."""
        self.target = self.in_flight.pop(call)
        self._is_confirmed = True
        self._cache_location(self.target)
        self.in_flight.trial = None  # the target accepts calls, so there is nothing left to test
        self._search.reset_backoff()

        error = self._search.pending_error
        if error is not None and self.waiting and is_temporary_overload(error):  # keep the error: it causes a backoff
            # The member had no capacity for the waiting calls. Retry them when it has run all that it accepted.
            if not self.in_flight:
                self._flush_or_close()
        else:
            self._search.pending_error = None  # outdated, now that the grain has been found
            self._flush_or_close()  # calls in flight need no route: new calls follow them to the cached location

    def _cache_location(self, target: Target) -> None:
        """Cache a confirmed remote `target`, so that later calls go there without a route."""
        dispatcher, grain = self._dispatcher, self.grain
        # A member that is off the membership list can still respond while it shuts down, but will lose the grain soon.
        # It is cached only while calls are in flight to it, so that new calls are sent after them.
        is_leaving = target.member_id not in dispatcher.members.topology and dispatcher.leaving_members.may_own_grains
        if target.member_id != dispatcher.me.id and (self.in_flight or not is_leaving):
            dispatcher.cache.put(grain.kind, grain.identity, target.address, target.member_id, target.host_id)

    def retry(self, call: ClusterCall, error: DbgrainsError) -> None:
        """Queue a call that was in flight and has failed with `error`, to be resent to the next target."""
        self.in_flight.remove_failed(call, error)
        # The calls are retried together, and the first error decides how.
        self._search.pending_error = self._search.pending_error or error
        self._search.failed_member_id = call.location.member_id if call.location is not None else ""

        # Send nothing until the other calls in flight have returned. They will probably fail too, and a call that was
        # sent to the next target now would overtake them.
        self.target = None
        self._is_confirmed = False
        self.add(call)  # without a target, this only queues it
        if not self.in_flight:
            self._flush_or_close()

    def release(self, call: ClusterCall) -> None:
        """Stop waiting for the response to a call that this route will not retry."""
        self.in_flight.remove_without_response(call)
        if not self.in_flight:
            self._flush_or_close()

    def discard(self, call: ClusterCall) -> Outcome:
        """Remove a cancelled or timed-out call. Its outcome is `NOT_STARTED` if it was still waiting here."""
        was_waiting = self.waiting.remove(call)
        if was_waiting:
            call.last_error = call.last_error or self._search.last_error  # for the text of its timeout error
        self.release(call)
        return Outcome.NOT_STARTED if was_waiting else Outcome.MAY_HAVE_RUN

    # --- the retry loop -----------------------------------------------------------------------------------

    def _flush_or_close(self) -> None:
        """Make sure that a task will send the waiting calls. If there are none, close the route."""
        if self._is_flushing:
            if not self.waiting:
                self._search.interrupt_backoff()  # the running task then finds nothing to send, and closes the route
        elif not self.waiting:
            self._dispatcher.remove_route(self)
        else:
            self._is_flushing = True
            # Thousands of routes can get here at once when a member crashes. Spread them over event-loop iterations.
            if self._dispatcher.time_budget.has_capacity():
                self._spawn_flush()
            else:
                self._dispatcher.time_budget.let_in(self._spawn_flush)

    def _spawn_flush(self) -> None:
        if self.waiting:
            self._dispatcher.tasks.spawn(self._flush(), f"dbgrains route {self.grain.kind}")
        else:  # the callers timed out, or the dispatcher took the calls, while this waited for the time budget
            self._is_flushing = False
            self._dispatcher.remove_route(self)

    async def _flush(self) -> None:
        """Find a target, and send the waiting calls there.

        `_is_flushing` is set before this task starts, so that only one such task exists. Every exit must clear it.
        """
        if self.target is None and self.in_flight:
            # A call was rejected after this task was scheduled. The last call to return schedules a new task.
            self._is_flushing = False
            return
        try:
            target = await self._find_target()
        except BaseException:  # the dispatcher cancels this task when it closes
            self._is_flushing = False
            for call in self.waiting.take_all():
                call.fail_without_retry(
                    RequestCancelledError(f"{self._name}: the cluster stopped before the grain was located")
                )
            self._dispatcher.remove_route(self)
            raise
        if target is not None:
            self._send_waiting(target)
        self._is_flushing = False  # not earlier, or a call that fails inline could close the route in mid-batch
        expects_response = target is not None and bool(self.in_flight)
        if not expects_response:  # otherwise the handler of that response takes the next step
            self._flush_or_close()

    async def _find_target(self) -> Target | None:
        """Set and return the next target, retrying the lookup with backoff. Returns None once no call is waiting.

        During each await, calls can time out, and the response to an earlier call can set `self.target`. The loop ends
        because a failed lookup sets `pending_error`, and `handle_error` fails the calls once their time is up.
        """
        search, time_budget = self._search, self._dispatcher.time_budget
        while self.waiting:
            if search.pending_error is not None:  # from a call, or from the lookup in the previous iteration
                redirect = await search.handle_error(search.pending_error)  # may back off, or fail the calls
                if redirect is not None:
                    self.target = redirect
                    return redirect
                if not time_budget.has_capacity():  # one membership change can end the backoff of thousands of routes
                    await time_budget.wait_for_capacity()
                if not self.waiting:
                    break
            if self.target is None and (located := await search.ask_lookup()) is not None:
                self.target = located
            if self.target is not None:
                return self.target
        return None

    # --- sending ------------------------------------------------------------------------------------------

    def _send_waiting(self, target: Target) -> None:
        """Send the waiting calls to `target`, oldest first. Calls that may not be sent yet remain waiting.

        If the target may reject one call and accept the next, the first buffered one-way call is sent as a *trial*: the
        calls after it wait for its response, so that they cannot overtake it.
        """
        was_overloaded = is_temporary_overload(self._search.last_error)
        batch_size = RETRY_BATCH_MAX if was_overloaded else len(self.waiting)
        needs_trial = self._needs_trial(target)
        # Rejected calls were queued behind newer ones, so restore the order in which the calls were made.
        calls = sorted(self.waiting.take_all(), key=lambda call: call.number)
        if len(calls) > 1:
            self._dispatcher.system.workers.stop_running_ahead()
        for index, call in enumerate(calls):
            if call.done:
                continue
            has_target_failed = self.target is not target  # an earlier `_send` of this loop was rejected inline
            is_behind_trial = self.in_flight.has_trial and not _is_probe(call)
            if has_target_failed or is_behind_trial or index >= batch_size:
                self.waiting.add(call, call.message)
                continue
            if needs_trial and self._dispatcher.is_buffered_one_way(call):
                self.in_flight.trial = call
            self._send(call, target)

    def _send(self, call: ClusterCall, target: Target) -> None:
        """Send one attempt of `call` to `target`, which may be this member."""
        dispatcher = self._dispatcher
        # Record the attempt first, because its response or error can arrive before `post_request` returns.
        self.in_flight[call] = call.location = target
        call.request_id = 0  # it is in no send queue yet
        if (lease_error := rejection(call.call_headers)) is not None:
            # The calling grain has lost its lease while the call waited, so the call must not take effect.
            call.fail_without_retry(lease_error)
            self.release(call)
        elif target.member_id == dispatcher.me.id:
            dispatcher.activator.post_request(
                call.kind, call.identity, call.local_message(), call, call.call_headers, call.deadline
            )
        elif dispatcher.remote is None:
            call.fail_without_retry(
                RequestError(f"{self._name} is on {target.member_id}, and this cluster opens no connections")
            )
            self.release(call)
        else:
            name = target_name(call.kind, call.identity, target.host_id, via_activator=call.via_activator)
            call.request_id = dispatcher.remote.post_request(
                target.address, target.member_id, name, call.message, call, call.deadline, call.call_headers
            )

    def _needs_trial(self, target: Target) -> bool:
        """True if `target` may reject one call and run the next, because the old owner releases the grain in between.

        That happens when the owner is leaving, or has crashed and its lease expires. Otherwise all calls are sent
        together, because an activation needs their deadlines and call chains.
        """
        if self._owner_may_be_leaving and not any(map(_is_in_call_chain, self.waiting)):
            return True  # the owner may be leaving, and no turn is blocked by the calls that a trial would delay
        return not self.in_flight and self._search.is_waiting_for_lease(target)

    @property
    def _owner_may_be_leaving(self) -> bool:
        """True if a leaving member may release the grain between two calls."""
        return not self._is_confirmed and self._dispatcher.leaving_members.may_own_grains

    @property
    def _name(self) -> str:
        return f"{self.grain.kind}/{self.grain.identity:.80}"


class _InheritedCalls(NamedTuple):
    last: ClusterCall
    earlier: Iterator[ClusterCall]
    """The calls before `last` that are still in flight, latest first."""


class _CallsInFlight(dict[ClusterCall, Target]):
    """The calls whose responses a route is waiting for, and where each was sent. Calls that were sent to a leaving
    member before the route existed are *inherited*. They arrive in order, so only the last of them has an entry.
    """

    __slots__ = ("inherited", "trial")

    def __init__(self) -> None:
        self.inherited: _InheritedCalls | None = None
        self.trial: ClusterCall | None = None
        """A call that tests whether the target accepts calls. While it is in flight, later calls wait."""

    @property
    def has_trial(self) -> bool:
        return self.trial in self

    def inherit(self, last: ClusterCall, earlier: Iterator[ClusterCall], target: Target) -> None:
        self.inherited = _InheritedCalls(last, earlier)
        self[last] = target

    def drop_inherited(self) -> None:
        if self.inherited is not None:
            self.pop(self.inherited.last, None)
            self.inherited = None

    def remove_failed(self, call: ClusterCall, error: DbgrainsError) -> None:
        """Remove a failed call. If its error shows that the inherited calls have arrived, stop waiting for them too."""
        if isinstance(error, UnreachableError):  # it was never sent
            self.remove_without_response(call)
            return
        self._remove(call)
        if isinstance(error, MovedError | NotHereError):
            # Rejections arrive in order, so an inherited call that has not been rejected by now has started.
            self.drop_inherited()

    def remove_without_response(self, call: ClusterCall) -> None:
        """Remove a call whose end proves nothing about the calls before it, such as a call that has timed out."""
        target = self._remove(call)
        if target is not None and self.inherited is not None and call is self.inherited.last:
            # The earlier inherited calls may still be rejected, so wait for the latest of them instead.
            earlier = self.inherited.earlier
            self.inherited = None
            if (previous := next(earlier, None)) is not None:
                self.inherit(previous, earlier, target)

    def _remove(self, call: ClusterCall) -> Target | None:
        if call is self.trial:
            self.trial = None  # or it would be a trial again when it is resent
        return self.pop(call, None)


def _is_probe(call: ClusterCall) -> bool:
    """True for an `Activate` request, with which a sender of one-way calls checks that a silent receiver is alive.

    A probe must not wait for a trial, because a full receiver accepts a buffered one-way call only after a probe.
    """
    return type(call.message) is Activate


def _is_in_call_chain(call: ClusterCall) -> bool:
    """True if a grain's turn is waiting for `call`."""
    return CHAIN_HEADER in (call.call_headers or ())
