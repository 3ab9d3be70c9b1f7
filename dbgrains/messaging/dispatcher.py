"""Sends each call to the member that hosts its grain, and decides whether a failed call is retried.

`Dispatcher.dispatch` sends a call immediately if the grain is on this member or its location is cached. Otherwise the
call joins the grain's `Route`, which finds the location once for all of this process's calls to that grain.

`Dispatcher.failed` sees the error of every failed attempt. If the call may be retried, it goes back to the route, and
`retry.next_step` chooses when and where.

Calls from this process to one grain stay in order as long as the activation does not move. Other exceptions:

* A call that is retried after a lost connection or a rejection can be overtaken. If the retry takes a relay, the first
  attempt can still arrive after it, and an `@idempotent` method without a key then runs again.
* A call through a relay can be overtaken by a direct one, and a call that awaits an activation by a message to its PID.
* New calls wait at most 3 s for earlier ones that are in flight to a member that has left.
* One-way calls can be reordered if their grain's member leaves while an ordinary call is queued among them, or if their
  grain is reactivated while they are sent from the buffer.
* Buffered one-way calls can be overtaken by those of their sender's next activation, if the sender made them while
  stopping, called `deactivate`, was evicted for `max_active`, or could not wait any longer.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

from dbgrains.activation.request_queue import QueueLimit, RequestQueue
from dbgrains.actor.fence import rejection
from dbgrains.actor.scheduler.budget import Slices
from dbgrains.errors import (
    ActorFailedError,
    ClusterNotRunningError,
    DbgrainsError,
    Outcome,
    RequestTimeoutError,
)
from dbgrains.logger import get_logger
from dbgrains.messaging.call import ClusterCall
from dbgrains.messaging.location_cache import CachedLocation, Target, target_name
from dbgrains.messaging.retry import WRONG_LOCATION, is_temporary_overload, may_retry
from dbgrains.messaging.route import Route
from dbgrains.model.identity import ClusterIdentity, check_name
from dbgrains.util.awaitables import step_to_end
from dbgrains.util.can_wait import Handling, handling_of
from dbgrains.util.tasks import TaskSet

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.activation.activator import Activator
    from dbgrains.activation.hosted_kind import HostedKind
    from dbgrains.actor.system import ActorSystem
    from dbgrains.config import ClusterConfig
    from dbgrains.interfaces.plugins import IdentityLookup
    from dbgrains.membership.member_list import MemberList
    from dbgrains.messaging.location_cache import LocationCache
    from dbgrains.model.topology import Member
    from dbgrains.remote.endpoint import Endpoint
    from dbgrains.remote.remote import Remote

_NO_MEMBERS: Final[frozenset[str]] = frozenset()

STALL_S: Final = 3.0
"""Longest wait of new calls for earlier calls to a member that has left. By default, a link that stalls for longer is
closed, so the earlier calls have arrived or failed by then."""

RejectionHook: TypeAlias = Callable[[ClusterCall, DbgrainsError, tuple[str, ...]], Coroutine[Any, Any, "Member"] | None]
"""Gets a call that did not start, its error, and the members that have rejected it (the latest last). Returns a
coroutine that finds another member for the call, or None to leave the call to the retry rules."""

log = get_logger(__name__)


class Dispatcher:
    """Sends the calls of one incarnation of this process. While a grain's location is unconfirmed, all calls to it go
    through its `Route`, which keeps them in order."""

    def __init__(
        self,
        system: ActorSystem,
        me: Member,
        config: ClusterConfig,
        *,
        lookup: IdentityLookup,
        members: MemberList,
        cache: LocationCache,
        activator: Activator,
        remote: Remote | None,
        hosting_hints: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        self.system = system
        self.me = me
        self.config = config
        self.lookup = lookup
        self.members = members
        self.cache = cache
        self.activator = activator
        self.remote = remote
        self.hosting_hints = hosting_hints
        self.next_number: Callable[[], int] = itertools.count(1).__next__ if remote is None else remote.new_id
        """Returns increasing call numbers. The numbers of `remote` keep increasing in the next incarnation."""
        self.parked = QueueLimit(system, config, "for their grains to be located")
        """The shared limit of all calls that wait in routes or in `rerouting`."""
        self.routes: dict[tuple[str, str], Route] = {}
        """The grains whose location is unconfirmed."""
        self.locates_inline = handling_of(lookup.locate) is Handling.ASYNC_CANNOT_WAIT
        """True if the lookup's `locate` never suspends, so that it needs no task."""
        self.slices = Slices(system)
        """The time budget for first calls and lookups, so that thousands of them do not block the event loop."""
        self.searches = TaskSet(log.bind(member=me.id), "search failed")
        self.on_rejected: RejectionHook | None = None
        self.rerouting = RequestQueue[ClusterCall](self.parked)
        """Calls for which `on_rejected` is finding a member. Later calls to the same grains do not wait for them."""
        self._closed: DbgrainsError | None = None
        """The error for calls that would need a route or a retry, once this incarnation has ended."""
        self._leaves_until = float("-inf")
        self._held: _HeldCalls | None = None
        """Set when this incarnation has been evicted from the cluster."""
        if remote is not None:
            remote.on_goodbye = self._follow_calls

    # --- sending ------------------------------------------------------------------------------------------

    def dispatch(self, call: ClusterCall, *, has_budget: bool = False) -> None:
        """Send `call` now, or once its grain is located. `has_budget`: it has already waited for the time budget."""
        if self._held is not None:
            self._held.add(call)
            return
        grain = kind, identity = call.kind, call.identity
        if grain in self.routes:  # it must not overtake the calls that wait there
            route = self.routes[grain]
            overloaded = self.parked.rejection(kind, identity) if route.target is None else None
            if overloaded is not None:
                call.settle(overloaded)
            else:
                route.add(call)
        elif self.activator.has(kind, identity):
            self._send_here(call)
        elif (location := self._cached_location(kind, identity)) is not None:
            self._send(call, location)
        elif has_budget or self.slices.has_capacity():
            self._locate(call)
        elif (new_route := self._open_route(call)) is not None:
            new_route.defer(call)

    def start_here(self, hosted: HostedKind, identity: str) -> GrainCell | None:
        """Activate a grain inline for its first call, if the lookup places it on this member without suspending."""
        if not (self.locates_inline and self._closed is None and self.slices.has_capacity()):
            return None
        member = self._locate_inline(ClusterIdentity(hosted.name, check_name("identity", identity)))
        return self.activator.start_here(hosted, identity) if member is not None and member.id == self.me.id else None

    def _locate(self, call: ClusterCall) -> None:
        member = None
        if self.locates_inline and self._closed is None:
            member = self._locate_inline(ClusterIdentity(call.kind, call.identity))
        if member is not None and member.id == self.me.id:
            self._send_here(call)  # if the activator rejects it, `failed` opens a route
        elif (route := self._open_route(call)) is not None:
            route.start(call, target=None if member is None else Target(member.id, member.address))

    def _locate_inline(self, grain: ClusterIdentity) -> Member | None:
        """Return None after an error: the route repeats the lookup, and reports the error."""
        try:
            member: Member | None = step_to_end(self.lookup.locate(grain, _NO_MEMBERS))
        except Exception:  # noqa: BLE001
            return None
        return member

    def _cached_location(self, kind: str, identity: str) -> CachedLocation | None:
        """A relayed location is evicted as soon as its host can be reached directly again."""
        if self.remote is None:
            return None
        location = self.cache.get(kind, identity)
        if location is not None and location.host_id:
            host = self.members.topology.get(location.host_id)
            if host is None or self.remote.is_connected(host.address, host.id):
                self.cache.forget(kind, identity)
                return None
        return location

    def _send_here(self, call: ClusterCall) -> None:
        call.location = None
        self.activator.post_request(call.kind, call.identity, call.local_message(), call, call.call_headers, call.due)

    def _send(self, call: ClusterCall, location: CachedLocation) -> None:
        """Send `call` to a cached location, and record it as the latest there, for `last_sent_after`."""
        remote = self.remote
        assert remote is not None, "only remote locations are cached"
        call.location = location
        target = (
            target_name(call.kind, call.identity, location.host_id, via_activator=True)
            if call.via_activator
            else location.target
        )
        endpoint = location.endpoint
        if endpoint is None or endpoint.down is not None:
            endpoint = location.endpoint = remote.endpoint(location.address, location.member_id)
        if endpoint is not None:
            call.request_id = endpoint.send_queue.request(target, call.message, call, call.due, call.call_headers)
        else:  # connects first, or fails the call with the reason why the member is unreachable
            call.request_id = remote.post_request(
                location.address, location.member_id, target, call.message, call, call.due, call.call_headers
            )
        location.last_id = call.request_id or location.last_id

    def _open_route(self, call: ClusterCall) -> Route | None:
        """Create the route of the call's grain. If the call cannot be queued, fail it and return None."""
        error = self._closed or self.parked.rejection(call.kind, call.identity)
        if error is not None:
            call.settle(error.again())
            return None
        route = self.routes[call.kind, call.identity] = Route(self, ClusterIdentity(call.kind, call.identity))
        return route

    def remove(self, route: Route) -> None:
        """Remove a route that is confirmed or empty, but not a newer route of the same grain."""
        grain = route.grain.kind, route.grain.identity
        if self.routes.get(grain) is route:
            del self.routes[grain]

    def is_backing_off(self, kind: str, identity: str) -> bool:
        route = self.routes.get((kind, identity))
        return route is not None and route.is_backing_off

    def has_no_caller(self, call: ClusterCall) -> bool:
        """True for a buffered one-way call. Its caller has continued, and would never see an error."""
        return self.activator.outbound.one_way_calls.has_no_caller((call.kind, call.identity), call.call_headers or {})

    # --- results and retries ------------------------------------------------------------------------------

    def on_response(self, call: ClusterCall) -> None:
        """A call has run, which confirms the location of its grain."""
        route = self.routes.get((call.kind, call.identity))
        if route is not None and call in route.in_flight:
            route.confirm(call)

    def failed(self, call: ClusterCall, error: DbgrainsError) -> None:
        """Retry a failed call if that is safe and may help. Otherwise pass `error` to its caller."""
        if error.outcome is Outcome.RAN or isinstance(error, ActorFailedError):
            self.on_response(call)
            call.give_up(error)
            return
        route = self.routes.get((call.kind, call.identity))
        # A route that has sent the call waits for it to return, so it must be told even if it will not retry it.
        sent_by = route if route is not None and call in route.in_flight else None
        if call.host_id and self.try_reroute(call, error, (*call.rejected_by, call.host_id)):
            if sent_by is not None:
                sent_by.returned(call, error=None)
            return
        if sent_by is None and isinstance(error, WRONG_LOCATION):
            self._forget_location(call)
        should_retry = (
            not isinstance(error, RequestTimeoutError)
            and may_retry(error, repeatable=call.repeatable, has_no_caller=self.has_no_caller(call))
            and not (is_temporary_overload(error) and self.config.waiting_line is None)
        )
        if self._held is not None and (should_retry or isinstance(error, ClusterNotRunningError)):
            call.last_error = error
            self._held.add(call)  # until this process has rejoined
        elif should_retry:
            self._retry(call, error, route)
        else:
            if sent_by is not None:
                sent_by.returned(call, error=None)
            call.give_up(error)

    def _forget_location(self, call: ClusterCall) -> None:
        """Remove the location at which `call` did not find its grain from the cache."""
        if call.location is not None:
            member_id = call.location.member_id
            if isinstance(call.location, Target):  # its route has ended, and later calls used the cached location
                call.location = self.cache.peek(call.kind, call.identity, member_id) or call.location
            self.cache.forget(call.kind, call.identity, member_id)

    def _retry(self, call: ClusterCall, error: DbgrainsError, route: Route | None) -> None:
        """Give `call` to the route of its grain, which decides when and where to resend it."""
        if self._closed is not None:
            call.settle(self._closed.again())
            return
        call.last_error = call.reason_after(error)
        if route is None:
            if (opened := self._open_route(call)) is not None:
                opened.start(call, error=error)
        elif call in route.in_flight:
            route.returned(call, error)
        else:
            route.add(call)

    def try_reroute(self, call: ClusterCall, error: DbgrainsError, rejected_by: tuple[str, ...]) -> bool:
        """Offer a rejected call to `on_rejected`. Returns whether the hook has taken it."""
        if self.on_rejected is None or self._closed is not None or error.outcome is not Outcome.NOT_STARTED:
            return False
        search = self.on_rejected(call, error, rejected_by)
        if search is None:
            return False
        if (overloaded := self.parked.rejection(call.kind, call.identity)) is not None:
            search.close()
            call.settle(overloaded)
            return True
        call.rejected_by = rejected_by
        self.rerouting.add(call, call.message)
        task = self.searches.spawn(search, f"dbgrains reroute {call.kind}")
        task.add_done_callback(partial(self._rerouted, call))
        call.asyncio_future.add_done_callback(lambda _: task.cancel())
        return True

    def _rerouted(self, call: ClusterCall, search: asyncio.Task[Member]) -> None:
        is_found = not search.cancelled() and search.exception() is None
        if is_found and self._closed is None and self.rerouting.remove(call):
            member = search.result()
            if member.id == self.me.id:
                self._send_here(call)
            else:
                self._send(call, self.cache.put(call.kind, call.identity, member.address, member.id))

    def last_sent_after(self, call: ClusterCall) -> ClusterCall | None:
        """The latest call that followed `call` to the same cached location, if it is still in flight."""
        location = call.location
        if not isinstance(location, CachedLocation) or location.endpoint is None or location.last_id <= call.request_id:
            return None
        return cast("ClusterCall | None", location.endpoint.send_queue.caller_of(location.last_id))

    # --- timeouts and cancellation ------------------------------------------------------------------------

    def expire_sent(self, call: ClusterCall) -> None:
        """Time out a remote call through its send queue, which knows whether the call has left this process."""
        if call.request_id and call.location is not None and self.remote is not None:
            self.remote.expire_request(call.location.address, call.location.member_id, call.request_id)

    def discard(self, call: ClusterCall) -> Outcome:
        """Remove a cancelled or timed-out call from every queue. `NOT_STARTED` means that it will never run."""
        if (self._held is not None and self._held.queue.remove(call)) or self.rerouting.remove(call):
            return Outcome.NOT_STARTED
        route = self.routes.get((call.kind, call.identity))
        if route is not None and route.discard(call) is Outcome.NOT_STARTED:
            return Outcome.NOT_STARTED
        # A call in a local mailbox stays there, and is skipped when it is dequeued.
        reason = self.activator.withdraw(call.kind, call.identity, call)
        call.last_error = call.last_error or reason
        return Outcome.NOT_STARTED if reason is not None or call.has_begun is False else Outcome.MAY_HAVE_RUN

    def cancel(self, call: ClusterCall) -> None:
        """Discard a cancelled call. If another member has it, ask that member not to start it."""
        if self.discard(call) is Outcome.NOT_STARTED:
            return
        if call.request_id and call.location is not None and self.remote is not None:
            self.remote.cancel_request(call.location.address, call.location.member_id, call.request_id)

    # --- other members leave ------------------------------------------------------------------------------

    def member_leaves(self, member: Member, *, is_announced: bool) -> None:
        """Keep new calls from overtaking the calls in flight to a member that has left the membership list.

        Without an announcement, the member may have crashed, or its link may only be slow. It then gets no new calls.
        """
        endpoint = None if self.remote is None else self.remote.endpoint(member.address, member.id)
        if is_announced or (endpoint is not None and endpoint.send_queue.calls):
            self._leaves_until = self.system.clock.now() + self.config.shutdown_timeout_s
        if endpoint is not None:
            self._follow_calls(endpoint, takes_calls=is_announced)

    @property
    def is_someone_leaving(self) -> bool:
        """True while a member that is leaving may still own grains."""
        return self.system.now() < self._leaves_until

    def _follow_calls(self, endpoint: Endpoint, *, takes_calls: bool = False) -> None:
        """Open a route for each grain with calls in flight to `endpoint`, so that new calls are ordered after them."""
        caller_of = endpoint.send_queue.caller_of
        by_grain: dict[tuple[str, str], list[ClusterCall]] = {}
        for call in map(caller_of, endpoint.send_queue.calls):
            if isinstance(call, ClusterCall):
                by_grain.setdefault((call.kind, call.identity), []).append(call)
        routes: list[Route] = []
        for grain, calls in by_grain.items():
            cached = self.cache.peek(*grain, endpoint.member_id)  # None if later calls have gone elsewhere
            if cached is None or grain in self.routes:
                continue
            # Lazy on purpose: the route may take an earlier call later, and needs one that is still in flight then.
            in_flight = (one for one in reversed(calls) if not one.done and caller_of(one.request_id) is one)
            last = next(in_flight, None)
            if last is not None:
                route = self.routes[grain] = Route(self, ClusterIdentity(*grain))
                route.follow(last, in_flight, Target.of(cached), takes_calls=takes_calls)
                routes.append(route)
        if routes and not takes_calls:
            self.searches.spawn(_stop_following_later(routes), "dbgrains calls in flight")

    # --- this process leaves or rejoins -------------------------------------------------------------------

    def lose(self, reason: DbgrainsError) -> None:
        """This incarnation was evicted. Hold new calls, and calls that have not started, until `pass_on` or `end`."""
        if self._held is None:
            self._closed = reason
            self._held = _HeldCalls(reason, QueueLimit(self.system, self.config, "for this process to rejoin"))
            for call in self._take_queued():
                self._held.add(call)
            self.searches.cancel()

    def pass_on(self, successor: Dispatcher) -> None:
        """Send the held calls, and any that return later, through the dispatcher of the next incarnation."""

        def resend(call: ClusterCall) -> None:
            if (fenced := rejection(call.call_headers)) is not None:  # sent by an activation of the evicted incarnation
                call.settle(fenced)
            elif not call.abandoned:
                call.resend_through(successor)

        if self._held is not None:
            self._held.release(resend)

    def end(self, error: DbgrainsError) -> None:
        """Fail the held calls, and new calls until `pass_on`: this process will not rejoin soon."""
        if self._held is not None:
            self._held.release(lambda call: call.settle(error.again()))

    async def let_begin(self, timeout_s: float) -> None:
        """Wait until the calls that now wait for the time budget have been sent."""
        if self.routes:
            await asyncio.wait((self.slices.wait_for_capacity(),), timeout=timeout_s)

    async def close(self, error: DbgrainsError) -> None:
        self._closed = error
        await self.searches.close()
        for call in self._take_queued():
            call.settle(error.again())
        self.slices.close()

    def _take_queued(self) -> list[ClusterCall]:
        calls = [call for route in self.routes.values() for call in route.waiting.take_all()]
        self.routes.clear()
        return calls + self.rerouting.take_all()


class _HeldCalls:
    """The calls of an evicted incarnation. They keep their order and deadlines while the process rejoins."""

    def __init__(self, reason: DbgrainsError, limit: QueueLimit) -> None:
        self.queue = RequestQueue[ClusterCall](limit)
        self._reason = reason
        self._handle: Callable[[ClusterCall], None] | None = None

    def add(self, call: ClusterCall) -> None:
        if self._handle is not None:
            self._handle(call)
        elif (overloaded := self.queue.limit.rejection(call.kind, call.identity)) is not None:
            call.settle(overloaded)
        else:
            self.queue.add(call, call.message)
            call.last_error = call.last_error or self._reason

    def release(self, handle: Callable[[ClusterCall], None]) -> None:
        """Pass the held calls, and all later ones, to `handle`."""
        self._handle = handle
        for call in sorted(self.queue.take_all(), key=lambda call: call.number):
            handle(call)


async def _stop_following_later(routes: list[Route]) -> None:
    await asyncio.sleep(STALL_S)
    for route in routes:
        route.stop_waiting_for_followed()
