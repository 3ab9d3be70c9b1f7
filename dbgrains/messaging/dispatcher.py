"""Dispatcher: finds the member that runs a call, and sends the call there.

A call whose place is known is sent at once: to the activation on this member, or to the remembered place on another
one. Otherwise the call joins the `Route` of its identity: one search, shared by all calls of this process to that
identity. When thousands of identities are called or searched for at once, each gets its turn in `slices`, so that the
event loop has time for the rest.

Start reading with `Dispatcher.dispatch`. Each call reports its end by `answered`, `failed` or `gone`. The calls of this
process to one identity keep their order while the activation does not move.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from dbgrains.activation.delivery import Activate
from dbgrains.activation.request_queue import QueueLimit
from dbgrains.actor.fence import refusal
from dbgrains.actor.process import CHAIN_HEADER
from dbgrains.actor.scheduler.budget import Slices
from dbgrains.errors import (
    ActorFailedError,
    ClusterNotRunningError,
    DbgrainsError,
    MovedError,
    NoMemberForKindError,
    NotHereError,
    Outcome,
    RequestCancelledError,
    RequestError,
    RequestTimeoutError,
    UnknownMessageTypeError,
    UnreachableError,
)
from dbgrains.logger import get_logger
from dbgrains.messaging.call import ClusterCall
from dbgrains.messaging.held_calls import HeldCalls
from dbgrains.messaging.location_cache import CachedLocation, place_name
from dbgrains.messaging.retry import (
    Attempt,
    Follow,
    ForgetPlace,
    Raise,
    Relay,
    Wait,
    is_temporary_overload,
    may_send_again,
    next_step,
)
from dbgrains.model.identity import ClusterIdentity, check_name
from dbgrains.util.awaitables import step_to_end
from dbgrains.util.can_wait import Handling, handling_of
from dbgrains.util.failure_text import failure_fields, summary_of
from dbgrains.util.tasks import TaskSet
from dbgrains.versioning.rerouting import UnreadCalls

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.activation.catalog import Activator
    from dbgrains.activation.hosted_kind import HostedKind
    from dbgrains.actor.system import ActorSystem
    from dbgrains.config import ClusterConfig
    from dbgrains.interfaces.plugins import IdentityLookup
    from dbgrains.membership.member_list import MemberList
    from dbgrains.messaging.location_cache import PidCache
    from dbgrains.model.topology import Member
    from dbgrains.remote.endpoint import Endpoint
    from dbgrains.remote.remote import Remote
    from dbgrains.versioning.contract_check import ContractCheck

_NO_MEMBERS: Final[frozenset[str]] = frozenset()

_IN_TURNS: Final = RequestError(
    "this process makes very many calls at once, and they begin in turns", outcome=Outcome.NOT_STARTED
)

STALL_S: Final = 3.0
"""Longest time for which new calls wait for earlier ones to a member that is not listed any more, or has said goodbye.
With the default settings a link that stalls for longer is given up. So by then the earlier calls have arrived or
failed."""

SENT_AGAIN_MAX: Final = 1_000
"""Calls that are sent again together to a member that had no room for them: as many as a mailbox holds by default."""

log = get_logger(__name__)


class Dispatcher:
    """Sends the calls of one incarnation of this process."""

    def __init__(
        self,
        system: ActorSystem,
        me: Member,
        config: ClusterConfig,
        *,
        lookup: IdentityLookup,
        members: MemberList,
        cache: PidCache,
        activator: Activator,
        remote: Remote | None,
        contracts: ContractCheck | None = None,
    ) -> None:
        self.system = system
        self.me = me
        self.config = config
        self.lookup = lookup
        self.members = members
        self.cache = cache
        self.activator = activator
        self.remote = remote
        self.check_loop = system.check_loop
        self.next_number: Callable[[], int] = itertools.count(1).__next__ if remote is None else remote.new_id
        """Returns growing numbers for calls. Those of `remote` go on growing in the next incarnation."""
        self.parked = QueueLimit(system, config, "for their grains to be found")
        self.routes: dict[tuple[str, str], Route] = {}
        """Identities whose place is uncertain."""
        self.locates_at_once = handling_of(lookup.locate) is Handling.ASYNC_CANNOT_WAIT
        """True if the lookup answers `locate` without waiting, so that no task is needed to ask it."""
        self.slices = Slices(system)
        """Shares the event loop between first calls, searches and the rest of the process."""
        self.searches = TaskSet(log.bind(member=me.id), "search failed")
        """Tasks of calls that have to wait for something."""
        self.unread = UnreadCalls(self, contracts)
        self._closed: DbgrainsError | None = None
        self._leaves_until = float("-inf")
        self._held: HeldCalls | None = None
        """Calls for the next incarnation, once this one is lost; None before."""
        if remote is not None:
            remote.on_goodbye = self._follow_calls

    def dispatch(self, call: ClusterCall, *, begins: bool = False) -> None:
        """Send `call` now, or when its place is found. The call itself receives the answer.

        `begins`: its turn has come, after very many others.
        """
        if self._held is not None:
            self._held.hold(call)
            return
        name = kind, identity = call.kind, call.identity
        if name in self.routes:  # earlier calls wait for the place of the grain, or for their turn
            if self.routes[name].target is None and (refusal := self.parked.refusal(kind, identity)) is not None:
                call.settle(refusal)
            else:
                self.routes[name].take(call)
        elif self.activator.has(kind, identity):
            self.send_here(call)
        elif (place := self._remembered(kind, identity)) is not None:
            self._send(call, place)
        elif begins or self.slices.has_room():
            self.find_place(call)
        else:
            self._find_route(call, begins_later=True)

    def member_leaves(self, member: Member, *, is_announced: bool) -> None:
        """Let no new call overtake those that are under way to a member that has left the list.

        Without an announcement the member may be lost, or its link may only be slow. So it gets no new calls.
        """
        endpoint = None if self.remote is None else self.remote.endpoint(member.address, member.id)
        if is_announced or (endpoint is not None and endpoint.outbox.calls):
            self._leaves_until = self.system.clock.now() + self.config.shutdown_timeout_s
        if endpoint is not None:
            self._follow_calls(endpoint, takes_calls=is_announced)

    def _follow_calls(self, endpoint: Endpoint, *, takes_calls: bool = False) -> None:
        """Make a route for each grain with calls under way to `endpoint`. New calls go behind these, or wait."""
        caller_of = endpoint.outbox.caller_of
        by_grain: dict[tuple[str, str], list[ClusterCall]] = {}
        for call in map(caller_of, endpoint.outbox.calls):
            if isinstance(call, ClusterCall):
                by_grain.setdefault(call.grain, []).append(call)
        routes: list[Route] = []
        for name, calls in by_grain.items():
            place = self.cache.peek(*name, endpoint.member_id)  # None if later calls have gone elsewhere
            under_way = (one for one in reversed(calls) if not one.done and caller_of(one.request_id) is one)
            if place is not None and name not in self.routes and (last := next(under_way, None)) is not None:
                route = self.routes[name] = Route(self, *name)
                target = Target(place.member_id, place.address, place.host_id)
                route.follow(last, under_way, target, takes_calls=takes_calls)
                routes.append(route)
        if routes and not takes_calls:
            self.searches.spawn(_end_waits_later(routes), "dbgrains calls under way")

    @property
    def is_someone_leaving(self) -> bool:
        """True if a member that has announced that it leaves may still own grains."""
        return self.system.clock.now() < self._leaves_until

    def is_away(self, kind: str, identity: str) -> bool:
        """True if calls to the identity were refused where it should be, and wait for the next attempt."""
        route = self.routes.get((kind, identity))
        return route is not None and route.is_paused

    def start_here(self, hosted: HostedKind, identity: str) -> GrainCell | None:
        """Start a grain for a first call, if that is quick and this member is its place."""
        if not (self.locates_at_once and self._closed is None and self.slices.has_room()):
            return None
        member = self._locate_now(ClusterIdentity(hosted.name, check_name("identity", identity)))
        return self.activator.start_here(hosted, identity) if member is not None and member.id == self.me.id else None

    def send_here(self, call: ClusterCall) -> None:
        """Give a call to the activator of this member, which keeps the order while a grain starts or ends."""
        call.place = None
        self.activator.post_request(call.kind, call.identity, call.local_message(), call, call.call_headers, call.due)

    def send_to(self, call: ClusterCall, member: Member) -> None:
        if member.id == self.me.id:
            self.send_here(call)
        else:
            self._send(call, self.cache.put(call.kind, call.identity, member.address, member.id))

    def find_place(self, call: ClusterCall) -> None:
        """Send a call whose place is unknown: ask the lookup, in this step if it cannot wait."""
        member = None
        if self.locates_at_once and self._closed is None:
            member = self._locate_now(ClusterIdentity(call.kind, call.identity))
        if member is not None and member.id == self.me.id:
            self.send_here(call)  # a call that the activator refuses begins a route
        else:
            self._find_route(call, member=member)

    def _remembered(self, kind: str, identity: str) -> CachedLocation | None:
        """The remembered place. One behind a relay is forgotten when its member can be reached directly again."""
        if self.remote is None:
            return None
        place = self.cache.get(kind, identity)
        if place is not None and place.host_id:
            host = self.members.topology.get(place.host_id)
            if host is None or self.remote.is_connected(host.address, host.id):
                self.cache.forget(kind, identity)
                return None
        return place

    def _send(self, call: ClusterCall, place: CachedLocation) -> None:
        remote = self.remote
        assert remote is not None, "places are on other members"
        call.place = place
        target = (
            place_name(call.kind, call.identity, place.host_id, via_activator=True)
            if call.via_activator
            else place.target
        )
        endpoint = place.endpoint
        if endpoint is None or endpoint.down is not None:
            endpoint = place.endpoint = remote.endpoint(place.address, place.member_id)
        if endpoint is not None:
            call.request_id = endpoint.outbox.request(target, call.message, call, call.due, call.call_headers)
        else:  # connects first, or says why that member cannot be reached
            call.request_id = remote.post_request(
                place.address, place.member_id, target, call.message, call, call.due, call.call_headers
            )
        place.last_id = call.request_id or place.last_id

    def last_behind(self, call: ClusterCall) -> ClusterCall | None:
        """The last call that has followed `call` to a remembered place; None if none did, or if it has ended."""
        place = call.place
        if not isinstance(place, CachedLocation) or place.endpoint is None or place.last_id <= call.request_id:
            return None
        return cast("ClusterCall | None", place.endpoint.outbox.caller_of(place.last_id))

    def _locate_now(self, name: ClusterIdentity) -> Member | None:
        """Ask a lookup that never waits. After an error the answer is None: a route asks again and reports it."""
        try:
            member: Member | None = step_to_end(self.lookup.locate(name, _NO_MEMBERS))
        except Exception:  # noqa: BLE001
            return None
        return member

    def answered(self, call: ClusterCall) -> None:
        """Confirm the place of a call that ran."""
        route = self.routes.get((call.kind, call.identity))
        if route is not None and call in route.in_flight:
            route.confirm(call)

    def failed(self, call: ClusterCall, error: DbgrainsError) -> bool:
        """Decide what a failed call does next. Returns False when the caller must get `error`."""
        is_unknown_call = isinstance(error, UnknownMessageTypeError) and error.outcome is Outcome.NOT_STARTED
        if is_unknown_call and isinstance(call.place, Target) and call.place.host_id:
            error = UnreachableError(f"{call.place.member_id} relays no call of kind {call.kind!r}; nothing was run")
        route = self.routes.get((call.kind, call.identity))
        in_flight = route is not None and call in route.in_flight
        if error.outcome is Outcome.RAN or isinstance(error, ActorFailedError):
            self.answered(call)
            return False
        if self._held is None and self._closed is None and self.unread.take(call, error):
            if route is not None and in_flight:
                route.not_run(call, None)
            return True
        if not in_flight and call.place is not None and isinstance(error, NotHereError | MovedError | UnreachableError):
            if isinstance(call.place, Target):  # its route has ended: later calls have gone to the remembered place
                call.place = self.cache.peek(call.kind, call.identity, call.place.member_id) or call.place
            self.cache.forget(call.kind, call.identity, call.place.member_id)
        again = (
            not isinstance(error, RequestTimeoutError)
            and may_send_again(error, repeatable=call.repeatable, has_no_caller=self.has_no_caller(call))
            and not (is_temporary_overload(error) and self.config.waiting_line is None)
        )
        if self._held is not None and (again or isinstance(error, ClusterNotRunningError)):
            call.last_error = error
            self._held.hold(call)
            return True
        if again and self._closed is not None:
            call.settle(self._closed.again())
            return True
        if again:
            call.last_error = call.reason_after(error)
        if route is not None and in_flight:
            route.not_run(call, error if again else None)
        elif again and route is not None:
            route.take(call)
        elif again:
            self._find_route(call, error)
        return again

    def has_no_caller(self, call: ClusterCall) -> bool:
        """True for a one-way call whose caller has gone on, so that its error would be lost."""
        return self.activator.one_way_calls.has_no_caller((call.kind, call.identity), call.call_headers or {})

    def expire_sent(self, call: ClusterCall) -> None:
        """End a call whose deadline has passed, if a link has it. The link knows whether it has left this process."""
        if call.request_id and call.place is not None and self.remote is not None:
            self.remote.expire_request(call.place.address, call.place.member_id, call.request_id)

    def gone(self, call: ClusterCall) -> bool:
        """Forget a call whose caller was cancelled, or whose deadline has passed.

        Returns whether the call was still waiting to be sent, so that it certainly runs nowhere.
        """
        if (self._held is not None and self._held.drop(call)) or self.unread.drop(call):
            return True
        route = self.routes.get((call.kind, call.identity))
        if route is not None and route.drop(call):
            return True
        # In a mailbox of this process it stays where it is, and will not begin.
        reason = self.activator.withdraw(call.kind, call.identity, call)
        call.last_error = call.last_error or reason
        return reason is not None or call.has_begun is False

    def withdraw(self, call: ClusterCall) -> None:
        """Forget a call whose caller was cancelled. If another member has it, tell that one not to start it."""
        if not self.gone(call) and call.request_id and call.place is not None and self.remote is not None:
            self.remote.cancel_request(call.place.address, call.place.member_id, call.request_id)

    def lose(self, reason: DbgrainsError) -> None:
        """Hold new calls and those that have not started until `pass_on` or `end`: this incarnation is lost."""
        if self._held is not None:
            return
        self._closed = reason
        held = self._held = HeldCalls(
            reason, QueueLimit(self.system, self.config, "until this process has joined again")
        )
        for route in list(self.routes.values()):
            for call in route.take_waiting():
                held.hold(call)
        for call in self.unread.take_back():
            held.hold(call)
        self.routes.clear()
        self.searches.cancel()

    def pass_on(self, dispatcher: Dispatcher) -> None:
        """Send the held calls through `dispatcher`, that of the next incarnation."""
        if self._held is not None:
            self._held.pass_on(dispatcher)

    def end(self, error: DbgrainsError) -> None:
        """End the held calls, and those that come before `pass_on`, with `error`."""
        if self._held is not None:
            self._held.fail(error)

    async def close(self, error: DbgrainsError) -> None:
        self._closed = error
        for call in self.unread.take_back():
            call.settle(error.again())
        await self.searches.close()
        for route in list(self.routes.values()):
            route.fail_waiting(error)
        self.routes.clear()
        self.slices.close()

    def remove(self, route: Route) -> None:
        """Remove a route whose place is certain now, or that has no calls left."""
        if self.routes.get((route.kind, route.identity)) is route:
            del self.routes[route.kind, route.identity]

    def _find_route(
        self,
        call: ClusterCall,
        error: DbgrainsError | None = None,
        member: Member | None = None,
        *,
        begins_later: bool = False,
    ) -> None:
        if self._closed is not None:
            call.settle(self._closed.again())
        elif (refusal := self.parked.refusal(call.kind, call.identity)) is not None:
            call.settle(refusal)
        else:
            route = self.routes[call.kind, call.identity] = Route(self, call.kind, call.identity)
            if begins_later:
                route.begin_later(call)
            else:
                route.start(call, error=error, target=None if member is None else Target(member.id, member.address))

    async def let_begin(self, timeout_s: float) -> None:
        """Wait until all calls have begun that wait for their turn now."""
        if self.routes:
            await asyncio.wait((self.slices.room(),), timeout=timeout_s)

    def __repr__(self) -> str:
        return f"Dispatcher({self.me.id}, routes={len(self.routes)}, parked={self.parked.count})"


class Target(NamedTuple):
    """Member that the calls of a route are sent to."""

    member_id: str
    address: str
    host_id: str = ""
    """Member to which `member_id` relays the calls; empty when the calls are for `member_id` itself."""


class Route:
    """Calls of this process to one identity while its place is uncertain.

    The first call makes the route, and later ones join it. A route has one target, named by the lookup or by a
    redirect. It sends all calls there in order, without waiting for the first answer, and learns from the answers:

    * a call that ran confirms the target: the place is remembered, and the route ends;
    * a call that certainly did not start comes back and waits, and so do new ones from then on. When no call is in
      flight any more, `retry.next_step` chooses what to do next, and all waiting calls go to the next target, in the
      order in which they were made;
    * while the lease of a lost owner runs, or a member leaves, a one-way call whose caller has gone on is a trial:
      later calls wait for its answer. If the grain became free between two calls, the target would refuse the first
      and run the second;
    * a member that this process cannot reach gets the calls through another member, which relays them (see `relay`).

    So no call overtakes another, also when the target was wrong. A route needs a task only when it has to wait.
    """

    __slots__ = (
        "_avoid",
        "_dispatcher",
        "_earlier",
        "_followed",
        "_hops",
        "_is_confirmed",
        "_lease_ends",
        "_pause",
        "_searching",
        "_trial",
        "_tried",
        "_waits",
        "error",
        "identity",
        "in_flight",
        "kind",
        "reason",
        "target",
        "waiting",
    )

    def __init__(self, dispatcher: Dispatcher, kind: str, identity: str) -> None:
        self.kind = kind
        self.identity = identity
        self.target: Target | None = None
        """Member to which calls are sent; None while it is being searched for."""
        self.in_flight: dict[ClusterCall, Target] = {}
        """Calls that were sent and have not come back, with the targets that they went to."""
        self.waiting: dict[ClusterCall, None] = {}
        self.error: DbgrainsError | None = None
        """Reason why the last target was wrong; None once the next step was taken because of it."""
        self.reason: DbgrainsError | None = None
        """Latest `error`, for callers that cannot wait for the next step."""
        self._dispatcher = dispatcher
        self._tried = ""
        self._is_confirmed = False
        """True if a call has run at the target."""
        self._trial: ClusterCall | None = None
        """One-way call whose answer the later calls wait for."""
        self._followed: ClusterCall | None = None
        """Call that was under way to a leaving member before this route began."""
        self._earlier: Iterator[ClusterCall] = iter(())
        """Calls before that one that are still under way, the last one first."""
        self._avoid: frozenset[str] = frozenset()
        self._hops = 0
        self._waits = 0
        self._lease_ends = 0.0
        self._searching = False
        self._pause: asyncio.Future[None] | None = None

    @property
    def is_paused(self) -> bool:
        """True if the last target was wrong, and the next one is not looked for yet."""
        return self._pause is not None

    def take(self, call: ClusterCall) -> None:
        """Add a call. It is sent at once if there is a target and no other call waits."""
        may_begin_trial = not self.waiting and self._trial not in self.in_flight
        if may_begin_trial and self._may_be_handed_over and self._dispatcher.has_no_caller(call):
            self._trial = next(filter(self._dispatcher.has_no_caller, self.in_flight), None)
        must_wait = self._awaits_trial(call) if self._trial in self.in_flight else bool(self.waiting)
        if self.target is not None and not must_wait:
            self._send(call, self.target)
        else:
            self._keep(call)
            if self.target is not None and self._trial in self.in_flight and CHAIN_HEADER in (call.call_headers or ()):
                self._trial = None  # the start may wait for this call, and only the target can find that cycle
                self._continue()

    @property
    def _may_be_handed_over(self) -> bool:
        """True if the target may refuse one call and run the next, because a leaving member releases the grain."""
        return not self._is_confirmed and self._dispatcher.is_someone_leaving

    def _needs_trial(self) -> bool:
        """True while the lease of a lost owner, or a leaving member, is expected to refuse the calls.

        At other times all of them go at once, because a start needs their deadlines and their call chains.
        """
        if self._may_be_handed_over and not any(CHAIN_HEADER in (call.call_headers or ()) for call in self.waiting):
            return True
        if isinstance(self.reason, MovedError) and self.target and self.target.member_id == self.reason.member_id:
            return False  # the lease is the target's own: another caller may have begun the start there
        was_away = self._waits > 0 and isinstance(self.reason, MovedError | NotHereError | UnreachableError)
        return was_away and not self.in_flight and self._dispatcher.system.clock.now() < self._lease_ends

    def _awaits_trial(self, call: ClusterCall) -> bool:
        """True if `call` must wait for the trial. A probe must not: it makes a full receiver accept the trial."""
        return self._trial in self.in_flight and type(call.message) is not Activate

    def _keep(self, call: ClusterCall) -> None:
        if call not in self.waiting:
            self.waiting[call] = None
            self._dispatcher.parked.add(call.message)

    def start(self, call: ClusterCall, *, error: DbgrainsError | None, target: Target | None) -> None:
        """Begin with a call: send it if the lookup has named a target, and search otherwise."""
        self.error = error
        self.target = target
        if call.place is not None:
            self._tried = call.place.member_id
            # Later calls come back from a wrong place as well, in order. New ones must not overtake them.
            is_wrong_place = isinstance(error, MovedError | NotHereError | UnreachableError)
            if is_wrong_place and (last := self._dispatcher.last_behind(call)) is not None:
                self.in_flight[last] = Target(call.place.member_id, call.place.address, call.place.host_id)
        self.take(call)
        if self.waiting and not self.in_flight and not self._searching:
            self._search()

    def follow(self, call: ClusterCall, earlier: Iterator[ClusterCall], target: Target, *, takes_calls: bool) -> None:
        """Begin with the last call that is under way to a leaving member.

        If that member `takes_calls`, new calls are sent to it. If not, they wait for the end of `call`.
        """
        self._followed, self._earlier = call, earlier
        self.in_flight[call] = target
        self.target = target if takes_calls else None

    def end_wait(self) -> None:
        """Let new calls go on, if they still wait for the followed one."""
        if self._followed is not None and self.target is None:
            self._stop_following()
            if not self.in_flight:
                self._continue()

    def _stop_following(self) -> None:
        if self._followed is not None:
            self.in_flight.pop(self._followed, None)
            self._followed = None

    def _give_up(self, call: ClusterCall) -> None:
        """Stop waiting for a call that ends without an answer. If it was followed, follow the one before it."""
        target = self.in_flight.pop(call, None)
        if call is self._followed and target is not None:
            self._followed = next(self._earlier, None)
            if self._followed is not None:
                self.in_flight[self._followed] = target

    def confirm(self, call: ClusterCall) -> None:
        """Remember the place of a call that ran where it was sent."""
        self.target = target = self.in_flight.pop(call)
        dispatcher = self._dispatcher
        has_left = dispatcher.members.topology.get(target.member_id) is None and dispatcher.is_someone_leaving
        if target.member_id != dispatcher.me.id and (self.in_flight or not has_left):
            dispatcher.cache.put(self.kind, self.identity, target.address, target.member_id, target.host_id)
        self._waits, self._trial, self._is_confirmed = 0, None, True
        if self.waiting and is_temporary_overload(self.error):
            if not self.in_flight:  # all that the member had room for has run
                self._continue()
            return
        self.error = None
        self._continue()  # ends the route if no call waits: those in flight were sent before all new ones, in order

    def not_run(self, call: ClusterCall, error: DbgrainsError | None) -> None:
        """Take back a call that was not run. With an `error` it is sent again."""
        if error is None or isinstance(error, UnreachableError):
            self._give_up(call)
        else:
            self.in_flight.pop(call, None)
        if isinstance(error, MovedError | NotHereError):
            self._stop_following()  # the followed call was not refused before, so it has begun: don't wait for it
        if call is self._trial:
            self._trial = None
        if error is not None:
            if self.error is None:
                self.error = error
            self._tried = call.place.member_id if call.place is not None else ""
            self.target, self._is_confirmed = None, False
            self.take(call)
        if not self.in_flight:
            self._continue()

    def drop(self, call: ClusterCall) -> bool:
        """Forget a call whose caller has given up. Returns whether it was waiting to be sent."""
        waited = call in self.waiting
        if waited:
            del self.waiting[call]
            self._dispatcher.parked.remove(call.message)
            call.last_error = call.last_error or self.reason
        else:
            self._give_up(call)
        if not self.in_flight:
            self._continue()
        return waited

    def begin_later(self, call: ClusterCall) -> None:
        """Hold the first calls to an identity until it is their turn: this step has begun as many as fit."""
        self.reason = _IN_TURNS
        self._keep(call)
        self._searching = True
        self._dispatcher.slices.let_in(self._begin)

    def _begin(self) -> None:
        """End the route, and send its calls as if they were made now."""
        dispatcher = self._dispatcher
        if dispatcher.routes.get((self.kind, self.identity)) is self:
            dispatcher.remove(self)
            for call in self.take_waiting():
                dispatcher.dispatch(call, begins=True)

    def fail_waiting(self, error: DbgrainsError) -> None:
        for call in self.take_waiting():
            call.settle(error.again())

    async def search(self) -> None:
        """Find the next target and send the waiting calls to it. Runs in a task."""
        if self.target is None and self.in_flight:  # refused meanwhile: the last call that comes back searches again
            self._searching = False
            return
        try:
            found = await self._next()
        except BaseException:
            self._searching = False
            self.fail_waiting(
                RequestCancelledError(f"{self.kind}/{self.identity:.80}: the cluster stopped before it was found")
            )
            self._dispatcher.remove(self)
            raise
        if found is not None:
            self._send_waiting()
        self._searching = False  # only now: calls that end while others are sent must not end the route
        if found is None or not self.in_flight:
            self._continue()

    def _search(self) -> None:
        """Begin to search, now or when it is the turn of this route."""
        self._searching = True
        slices = self._dispatcher.slices
        if slices.has_room():
            self._begin_search()
        else:
            slices.let_in(self._begin_search)

    def _begin_search(self) -> None:
        if self.waiting:
            self._dispatcher.searches.spawn(self.search(), f"dbgrains route {self.kind}")
        else:  # the callers have given up, or the dispatcher has taken their calls
            self._searching = False
            self._continue()

    def _continue(self) -> None:
        """Continue after a call came back: search if calls wait, and end the route if there are none."""
        if self._searching:
            if not self.waiting and self._pause is not None and not self._pause.done():
                self._pause.set_result(None)
        elif self.waiting:
            self._search()
        else:
            self._dispatcher.remove(self)

    async def _next(self) -> Target | None:
        """Return the next target, after a pause if needed; None when no call waits any more."""
        dispatcher = self._dispatcher
        while self.waiting:
            error, self.error = self.error, None
            if error is not None:
                self.reason = error
                now = dispatcher.system.clock.now()
                if isinstance(error, MovedError) and error.lease_left_s > 0:
                    self._lease_ends = now + error.lease_left_s
                relay = None
                if isinstance(error, MovedError) and error.member_id in self._avoid:
                    relay = self._relay_to(error.member_id)
                step = next_step(
                    error,
                    Attempt(
                        now=now,
                        deadline=max(call.due for call in self.waiting),
                        waits=self._waits,
                        hops=self._hops,
                        repeatable=True,  # calls that must not be sent again do not wait here
                        jitter=dispatcher.system.random.random(),
                        unreachable=self._avoid,
                        lease_ends=self._lease_ends,
                        relays=relay is not None,
                        has_no_caller=any(map(dispatcher.has_no_caller, self.waiting)),
                    ),
                    retry_min_s=dispatcher.config.retry_min_s,
                    retry_max_s=dispatcher.config.retry_max_s,
                )
                if isinstance(step, Follow):
                    self._hops += 1
                    self.target = Target(step.member_id, step.address)
                    return self.target
                if isinstance(step, Relay):
                    self._hops += 1
                    self.target = relay
                    return relay
                await self._prepare(step, error)
                if not dispatcher.slices.has_room():  # thousands may have waited for the same thing
                    await dispatcher.slices.room()
                if not self.waiting:
                    break
            if self.target is None:
                try:
                    member = await dispatcher.lookup.locate(ClusterIdentity(self.kind, self.identity), self._avoid)
                except Exception as raised:  # noqa: BLE001  a lookup is foreign code, its bug must reach the callers
                    self._located(None, raised)
                else:
                    self._located(member)
            if self.target is not None:
                return self.target
        return None

    async def _prepare(self, step: ForgetPlace | Wait | Raise, error: DbgrainsError) -> None:
        """Do what `retry.next_step` wants before the next search."""
        match step:
            case ForgetPlace(avoid_place):
                self._hops += 1
                if avoid_place and self._tried:
                    self._avoid |= {self._tried}
            case Wait(until, fails_callers):
                if fails_callers:
                    for call in self.take_waiting():
                        if self._dispatcher.has_no_caller(call):
                            self._keep(call)
                        else:
                            call.settle(error.again())
                self._hops = 0
                self._waits += 1
                self._avoid = frozenset()
                await self._wait(until)
            case Raise(out_of_time):
                for call in self.take_waiting():
                    call.settle(call.out_of_time(error) if out_of_time else error.again())

    def _located(self, member: Member | None, error: Exception | None = None) -> None:
        """Use the answer of the lookup. Without a member, `error` is the reason, if there is one."""
        if member is not None:
            # The lookup names an unreachable member again when no other one can have the identity.
            relay = self._relay_to(member.id) if member.id in self._avoid else None
            self.target = relay or Target(member.id, member.address)
        elif isinstance(error, DbgrainsError):
            self.error = error
        elif error is not None:
            dispatcher = self._dispatcher
            log.error(
                "lookup failed",
                member=dispatcher.me.id,
                kind=self.kind,
                identity=self.identity,
                **failure_fields(error),
            )
            self.error = RequestError(
                f"the identity lookup failed for {self.kind}/{self.identity:.80}: {summary_of(error)}"
            )
            self.error.__cause__ = error
        else:
            self.error = NoMemberForKindError(
                f"No member can host kind {self.kind!r} ({self._dispatcher.members.describe()})"
                f"{self._dispatcher.members.guess(ClusterIdentity(self.kind, self.identity))}.\n"
                f"{_advice(self._dispatcher.members, self.kind)}"
            )
            if self._dispatcher.remote is None:  # no other member can come, so waiting for one would not help
                self.error.retryable = False

    def _relay_to(self, member_id: str) -> Target | None:
        """Return a target through a relay: a member that may reach `member_id`, which this process cannot reach.

        Members of 0.1.0 can relay only for kinds that they host, so these are preferred.
        """
        dispatcher = self._dispatcher
        topology = dispatcher.members.topology
        usable: list[Member] = []
        for members in (topology.hosting(self.kind), topology.members):
            usable = usable or [
                member
                for member in members
                if member.id not in (dispatcher.me.id, member_id) and member.id not in self._avoid
            ]
        if not usable or member_id not in topology:
            return None
        relay = usable[int(dispatcher.system.random.random() * len(usable))]
        return Target(relay.id, relay.address, member_id)

    def _send_waiting(self) -> None:
        target = self.target
        at_once = SENT_AGAIN_MAX if is_temporary_overload(self.reason) else len(self.waiting)
        needs_trial = self._needs_trial()
        for number, call in enumerate(sorted(self.take_waiting(), key=lambda call: call.number)):
            if not call.abandoned:
                if self.target is target and target is not None and number < at_once and not self._awaits_trial(call):
                    if needs_trial and self._dispatcher.has_no_caller(call):
                        self._trial = call
                    self._send(call, target)
                else:  # an earlier call came back at once or is a trial, or the member has no room for so many
                    self._keep(call)

    def _send(self, call: ClusterCall, target: Target) -> None:
        dispatcher = self._dispatcher
        self.in_flight[call] = call.place = target
        call.request_id = 0
        if (fenced := refusal(call.call_headers)) is not None:  # it may have waited for longer than its sender's lease
            call.settle(fenced)
            self.drop(call)
        elif target.member_id == dispatcher.me.id:
            dispatcher.activator.post_request(
                self.kind, self.identity, call.local_message(), call, call.call_headers, call.due
            )
        elif dispatcher.remote is None:
            call.settle(
                RequestError(
                    f"{self.kind}/{self.identity:.80} is on {target.member_id}, and this cluster opens no connections"
                )
            )
            self.drop(call)
        else:
            call.request_id = dispatcher.remote.post_request(
                target.address,
                target.member_id,
                place_name(self.kind, self.identity, target.host_id, via_activator=call.via_activator),
                call.message,
                call,
                call.due,
                call.call_headers,
            )

    async def _wait(self, until: float) -> None:
        """Pause until `until`, until the topology changes, or until no call waits."""
        dispatcher = self._dispatcher
        self._pause = asyncio.get_running_loop().create_future()
        changed = dispatcher.members.on_next_change()
        try:
            await asyncio.wait(
                (self._pause, changed),
                timeout=max(0.0, until - dispatcher.system.clock.now()),
                return_when=asyncio.FIRST_COMPLETED,
            )
        finally:
            changed.cancel()
            self._pause = None

    def take_waiting(self) -> list[ClusterCall]:
        taken = list(self.waiting)
        for call in taken:
            self._dispatcher.parked.remove(call.message)
        self.waiting.clear()
        return taken

    def __repr__(self) -> str:
        return f"Route({self.kind}/{self.identity}, in_flight={len(self.in_flight)}, waiting={len(self.waiting)})"


async def _end_waits_later(routes: list[Route]) -> None:
    await asyncio.sleep(STALL_S)
    for route in routes:
        route.end_wait()


def _advice(members: MemberList, kind: str) -> str:
    if not members.members:
        return "Start a member first, such as `dbgrains run shop:cluster`: a client hosts no grains."
    if kind == "dbgrains.topic":
        return "Give at least one member topics with a store: extensions=[Topics(RedisSubscriberStore(url))]."
    return "Add its class, or its ClusterKind, to the kinds of at least one member: Cluster(..., kinds=[...])."
