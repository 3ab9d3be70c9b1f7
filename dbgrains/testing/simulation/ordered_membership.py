"""A simulated ordered member registry with leases, for the lookups without a database.

    Stage(registry=OrderedRegistry, lookup=lambda sim, process, storage: PartitionIdentityLookup(), ...)

As with Redis, all members see one sequence of lists, and the request or response of any renewal can be lost. A member
whose lease expires is unlisted, and cannot return under the same id. A member that a majority has blocked cannot renew.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from dbgrains.concurrency.periodic import PeriodicTask
from dbgrains.core.membership.protocol import is_majority
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.model.topology import Member
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline
from dbgrains.testing.virtual_clock import EPOCH_S

RESPONSE_TIMEOUT_S: Final = 0.2


class OrderedRegistry:
    """The numbered list, and each member's lease."""

    def __init__(self, timeline: Timeline, *, news_s: float = 0.005) -> None:
        self.timeline = timeline
        self.news_s = news_s
        """One-way network latency."""
        self.is_cut_off: Callable[[SimulatedProcess], bool] = lambda process: False
        self._rows: dict[str, tuple[Member, float]] = {}
        """Each listed member and the expiry of its lease, by member ID."""
        self._known: set[str] = set()
        """Every ID that was ever listed, so that an unlisted member cannot return."""
        self._votes: dict[str, frozenset[str]] = {}
        """The ids that each member has blocked."""
        self._revoked: set[str] = set()
        self._number = 0
        self._members: tuple[Member, ...] = ()

    def provider(self, process: SimulatedProcess) -> LeasedProvider:
        return LeasedProvider(self, process)

    def renew(self, member: Member, ttl_s: float, blocked: frozenset[str] = frozenset()) -> bool:
        """Renew a lease and record the member's `blocked` votes. Returns False if it has expired or been revoked."""
        self.look()
        if member.id in self._revoked or (member.id in self._known and member.id not in self._rows):
            return False
        self._known.add(member.id)
        self._rows[member.id] = (member, self.timeline.now + ttl_s)
        self._votes[member.id] = blocked
        voters = self._rows.keys() - self._revoked
        for member_id in blocked & self._rows.keys():
            if is_majority({id for id in voters if member_id in self._votes[id]}, self._rows):
                self._revoked.add(member_id)
        return True

    def remove(self, member_id: str) -> None:
        """Remove a member that leaves."""
        self._rows.pop(member_id, None)

    def list_again(self, name: str) -> None:
        """Do nothing: an ordered registry never relists a member."""

    def look(self) -> tuple[int, tuple[Member, ...]]:
        """Return the current list with its number."""
        now = self.timeline.now
        self._rows = {id: row for id, row in self._rows.items() if row[1] > now}
        members = tuple([self._rows[id][0] for id in sorted(self._rows)])
        if members != self._members:
            self._members = members
            self._number = max(self._number + 1, int((EPOCH_S + now) * 1000))
        return self._number, members


class LeasedProvider:
    """Connects one member or client to an `OrderedRegistry`."""

    def __init__(self, registry: OrderedRegistry, process: SimulatedProcess) -> None:
        self._registry = registry
        self._process = process
        self._services: ClusterServices | None = None
        self._renewals = PeriodicTask()
        self._reported = asyncio.Event()

    async def start(self, services: ClusterServices) -> None:
        """Start renewing, and wait for the first member list."""
        self._services = services
        if services.uses_views and not services.is_client:
            # The list assigns the grains. So send our vote as soon as we declare a member dead, and do not register
            # before the other members can reach this one.
            services.on_block(lambda _: self._renewals.run_soon())
            while not await self._is_reached(services):
                await asyncio.sleep(services.config.lease.renew_interval_s)
        self._reported.clear()
        interval_s = services.config.lease.renew_interval_s
        self._renewals.start(lambda: self._renew(services), lambda: interval_s, name="simulated renewals")
        self._renewals.run_soon()
        await self._reported.wait()

    async def stop(self, *, graceful: bool) -> None:
        services, self._services = self._services, None
        if services is None:
            return
        await self._renewals.stop()
        if graceful and not services.is_client:
            await self._ask(lambda: self._registry.remove(services.member.id))

    async def withdraw(self) -> None:
        if self._services is not None:
            await self._renew(self._services)

    def refresh(self) -> None:
        self._renewals.run_soon()

    async def _is_reached(self, services: ClusterServices) -> bool:
        lists: list[tuple[Member, ...]] = []
        if not await self._ask(lambda: lists.append(self._registry.look()[1])):
            return False
        return await services.is_reached_by(lists[0])

    async def _renew(self, services: ClusterServices) -> bool:
        """Renew once. Returns False if this member was blocked."""
        lease = services.config.lease
        began = services.clock.boottime()  # read before the request, so that the lease expires here first
        # `renew` runs later, at the registry. It adds the numbered member list, or None if this member is not listed.
        answers: list[tuple[int, tuple[Member, ...]] | None] = []

        def renew() -> None:
            is_listed = services.is_client or self._registry.renew(
                services.member, lease.ttl_s, services.blocked if services.uses_views else frozenset()
            )
            answers.append(self._registry.look() if is_listed else None)

        if not await self._ask(renew) or self._services is not services:  # timed out, or stopped in the meantime
            return True
        if answers[0] is None:
            services.lost("its registration has run out")
            return False
        if not services.is_client:
            services.registered_until(began + lease.ttl_s - lease.margin_s)
        number, members = answers[0]
        services.members_seen(members, number)
        self._reported.set()
        return True

    async def _ask(self, act: Callable[[], object]) -> bool:
        """Run `act` on the registry. Returns False on a timeout, in which case it may still have run."""
        registry, process, loop = self._registry, self._process, asyncio.get_running_loop()
        done: asyncio.Future[None] = loop.create_future()

        def answered() -> None:
            if not done.done():
                done.set_result(None)

        def arrive_back() -> None:
            if not process.has_crashed and not registry.is_cut_off(process):
                loop.call_soon(answered)

        def arrive() -> None:
            act()
            registry.timeline.after(registry.news_s, arrive_back)

        if not registry.is_cut_off(process):
            registry.timeline.after(registry.news_s, arrive)
        await asyncio.wait((done,), timeout=RESPONSE_TIMEOUT_S)
        return done.done()
