"""Keeps calls in order while the member that hosts their grain leaves the cluster."""

import asyncio
from typing import Final

from dbgrains.core.messaging.call import ClusterCall
from dbgrains.core.messaging.location_cache import Target
from dbgrains.core.messaging.route import Route
from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.model.topology import Member
lazy from dbgrains.remote.endpoint import Endpoint
lazy from dbgrains.remote.send_queue import SendQueue

STALL_S: Final = 3.0
"""Longest wait of new calls for earlier calls to a member that has left. By default, a link that stalls for longer is
closed, so the earlier calls have arrived or failed by then."""


class LeavingMembers:
    """When a member leaves, its grains move. A new call could then reach a grain's next host before the old host has
    rejected an earlier call. To prevent that, each grain with calls in flight gets a `Route`, which orders its calls.
    """

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._shutdown_deadline = float("-inf")
        """The time by which all members that have left must have deactivated their grains."""

    @property
    def may_own_grains(self) -> bool:
        """True if a member has left so recently that it may still be deactivating its grains."""
        return self._dispatcher.system.now() < self._shutdown_deadline

    def add(self, member: Member, *, is_announced: bool) -> None:
        """Handle a member that has left the membership list. Call this before dropping its cached locations.

        Without an announcement, the member may have crashed, or its link may only be slow. It then gets no new calls.
        """
        dispatcher = self._dispatcher
        endpoint = None if dispatcher.remote is None else dispatcher.remote.endpoint(member.address, member.id)
        has_calls_in_flight = endpoint is not None and bool(endpoint.send_queue.calls)
        if is_announced or has_calls_in_flight:
            self._shutdown_deadline = dispatcher.system.clock.now() + dispatcher.config.shutdown_timeout_s
        if endpoint is not None:
            self.keep_call_order(endpoint, accepts_calls=is_announced)

    def keep_call_order(self, endpoint: Endpoint, *, accepts_calls: bool = False) -> None:
        """Open a route for each grain that has calls in flight to the leaving member behind `endpoint`.

        If the member still `accepts_calls`, new calls follow the earlier ones to it. Otherwise they wait for them.
        """
        dispatcher, send_queue = self._dispatcher, endpoint.send_queue
        routes: list[Route] = []
        for grain, calls in _calls_by_grain(send_queue).items():
            location = dispatcher.cache.peek(*grain, endpoint.member_id)
            if location is None or grain in dispatcher.routes:
                continue  # later calls have already gone elsewhere, or a route already orders them
            # This must stay lazy. If the last call times out, the route takes the next that is still in flight then.
            latest_first = (call for call in reversed(calls) if _is_in_flight(call, send_queue))
            last_call = next(latest_first, None)
            if last_call is not None:
                route = dispatcher.routes[grain] = Route(dispatcher, ClusterIdentity(*grain))
                route.start_after(last_call, latest_first, Target.of(location), accepts_calls=accepts_calls)
                routes.append(route)
        if routes and not accepts_calls:  # the member may have crashed, and would then never respond
            dispatcher.tasks.spawn(_stop_waiting_later(routes), "dbgrains calls in flight")


def _calls_by_grain(send_queue: SendQueue) -> dict[tuple[str, str], list[ClusterCall]]:
    by_grain: dict[tuple[str, str], list[ClusterCall]] = {}
    for call in map(send_queue.caller_of, send_queue.calls):
        if isinstance(call, ClusterCall):
            by_grain.setdefault(call.grain, []).append(call)
    return by_grain


def _is_in_flight(call: ClusterCall, send_queue: SendQueue) -> bool:
    return not call.done and send_queue.caller_of(call.request_id) is call


async def _stop_waiting_later(routes: list[Route]) -> None:
    await asyncio.sleep(STALL_S)
    for route in routes:
        route.stop_waiting_for_leaving_member()
