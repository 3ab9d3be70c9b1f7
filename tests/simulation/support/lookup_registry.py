"""The backend of the hash and partition lookups for `lookup_members`: a registry with leases, and a faulty network.

Each member follows the registry's numbered membership lists at its own pace. These lookups must also keep these rules:

- A later activation of an identity has a larger token, unless the lists are unordered.
- A lookup responds within a bounded time, whatever fails.
- After everything has healed, an identity has at most one activation, on a member that may host it and that its owner
  has recorded.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any, TypeVar

from dbgrains.actor.fence import Fence
from dbgrains.config import LeaseConfig
from dbgrains.core.messaging.relay import MemberRequests
from dbgrains.errors import NotHereError, RequestError, RequestTimeoutError, UnreachableError
from dbgrains.interfaces.plugins import Admission, Answer, BulkLookup, IdentityLookup
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.model.placement import Rendezvous
from dbgrains.model.topology import NO_VIEW, Member, Topology, View
from dbgrains.testing.virtual_clock import VirtualClock
from tests.simulation.support.lookup_members import KIND, Grain, LookupCluster, SimulatedMember, identity
from tests.support.partition import directory_entries

T = TypeVar("T")

LEASE = LeaseConfig(
    ttl_s=2.0, renew_interval_s=0.3, margin_s=0.5, gap_s=0.4, quarantine_s=2.0, storage_timeout_s=0.2, tight=True
)
SLOTS = 256
ANSWERS_WITHIN_S = 3.0
HOPS_MAX = 4

LOOKUPS: dict[str, Callable[[], IdentityLookup]] = {
    "consistent hash": lambda: ConsistentHashIdentityLookup(slots=SLOTS),
    "partition, pushing": lambda: PartitionIdentityLookup(slots=SLOTS),
    "partition, pulling": lambda: PartitionIdentityLookup(slots=SLOTS, transfer="pull"),
}


class Question:
    """A request to a lookup from one incarnation."""

    def __init__(self, member: RegistryMember, name: str) -> None:
        self.answer: asyncio.Future[Grain | str] = asyncio.get_running_loop().create_future()
        self._member = member
        self._incarnation = member.incarnation
        self._name = name

    def admitted(self, admission: Admission) -> bool:
        if self.answer.done():
            return False
        member = self._member
        if member.incarnation != self._incarnation or not member.runs or member.leaving:
            self.answer.set_result("not here")
            return False
        if isinstance(outcome := member.admitted(self._name, admission), Grain):
            member.started(outcome)
        self.answer.set_result(outcome)
        return True

    def refused(self, error: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)


class Registry:
    """The list of members: leases, and a number that grows with every change."""

    def __init__(self, cluster: RegistryCluster) -> None:
        self._cluster = cluster
        self._rows: dict[str, tuple[Member, float]] = {}
        self._view = View(0, Topology(()))
        self._revoked: set[str] = set()

    def revoke(self, member_id: str) -> None:
        """The others have blocked the member: it can no longer renew, and its row expires."""
        self._revoked.add(member_id)

    def beat(self, member: Member) -> View:
        self._rows[member.id] = (member, self._cluster.now + LEASE.ttl_s)
        return self.view()

    def leave(self, member_id: str) -> None:
        self._rows.pop(member_id, None)
        self.view()

    def knows(self, member_id: str) -> bool:
        self.view()
        return member_id in self._rows and member_id not in self._revoked

    def view(self) -> View:
        now = self._cluster.now
        self._rows = {id: row for id, row in self._rows.items() if row[1] > now}
        listed = tuple([self._rows[id][0] for id in sorted(self._rows)])
        if listed != self._view.topology.members:
            self._view = View(self._view.number + 1 if self._cluster.ordered else 0, Topology(listed))
        return self._view


class RegistryMember(SimulatedMember):
    """A member that renews its lease in the `Registry`, and exchanges messages with the other members' lookups."""

    cluster: RegistryCluster
    uses_views = True

    def __init__(self, cluster: RegistryCluster, name: str) -> None:
        super().__init__(cluster, name)
        self.clock = VirtualClock(rate=self.random.uniform(0.97, 1.03), offset_s=self.random.uniform(0, 1000))
        self.orders_views = cluster.ordered
        self.crashed = False
        self.leaving = False
        self.cut_off = False
        """From the registry."""
        self.unreachable = False
        """For callers."""
        self._fresh()

    def _fresh(self) -> None:
        self.incarnation += 1
        self.member = Member(f"{self.name}.{self.incarnation}", f"{self.name}:1", frozenset({KIND}))
        self.view = NO_VIEW
        self.registration: Fence | None = Fence(self.clock.boottime) if self.cluster.ordered else None
        self.lookup = self.cluster.make_lookup()
        self._installed: list[Callable[[View], None]] = []
        self._handlers: dict[str, Answer] = {}
        self._registered = False
        self._ring = Rendezvous(())
        self._is_lost = False
        self._locks = {}
        self._member_requests = MemberRequests(self.member.id, self._ask, lambda: self.cluster.now, self.random)

    # --- ClusterServices ---

    @property
    def topology(self) -> Topology:
        return self.view.topology

    def on_view(self, installed: Callable[[View], None]) -> None:
        self._installed.append(installed)

    def install(self, view: View) -> None:
        """Notify this member's lookup of a membership change immediately, without querying the registry."""
        for installed in list(self._installed):
            installed(view)

    def refresh_view(self) -> None:
        self._spawn(self._beat())

    def serve(self, name: str, answer: Answer) -> None:
        self._handlers[name] = answer

    async def ask(self, member: Member, name: str, message: Any, timeout_s: float) -> Any:
        return await self._member_requests.ask(member, name, message, timeout_s, self.view.topology.members)

    async def _ask(self, member: Member, relay: Member | None, name: str, message: Any, timeout_s: float) -> Any:
        return await self.cluster.carry(self, relay, member, name, message, timeout_s)

    def choose_member(self, kind: str, identity: str, avoid: frozenset[str] = frozenset()) -> Member | None:
        hosts = [m for m in self.view.topology.hosting(kind) if m.id not in avoid]
        if not hosts:
            return None
        if self.random.random() < self.cluster.wandering:
            return self.random.choice(hosts)
        if list(self._ring.members) != hosts:
            self._ring = Rendezvous(hosts, slots=SLOTS)
        return self._ring.owner_of(f"{kind}/{identity}")

    def lost(self, reason: str) -> None:
        if self.runs:
            self._is_lost = True
            super().lost(reason)

    # --- the process ---

    @property
    def is_halted(self) -> bool:
        return self.crashed

    @property
    def runs(self) -> bool:
        return not self.crashed and not self._is_lost

    async def start(self) -> RegistryMember:
        await self.lookup.start(self)  # type: ignore[arg-type]
        self._spawn(self._beat_on(self.incarnation))
        return self

    async def leave(self) -> None:
        """Leave as a node does: stop hosting, deactivate all grains, then leave."""
        self.leaving = True
        if self._is_lost:
            self.crash()
            return
        self.member = replace(self.member, kinds=frozenset())
        if self.cluster.ordered:
            await self._beat()
        else:
            self.cluster.registry.leave(self.id)
        for _ in range(200):
            for grain in self.activations():
                self.passivate(grain)
            if not self.active or not self.runs:
                break
            await asyncio.sleep(0.05)
        self.cluster.registry.leave(self.id)
        self.crash()
        await self.lookup.stop()

    def crash(self) -> None:
        self.crashed = True
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()
        super().crash()

    async def _rejoin(self) -> None:
        await self.lookup.stop()
        await asyncio.sleep(self.random.uniform(0.05, 0.5))
        if not self.crashed and not self.leaving:
            self._fresh()
            await self.start()

    async def _beat_on(self, incarnation: int) -> None:
        while self.incarnation == incarnation and self.runs:
            await self._beat()
            await asyncio.sleep(LEASE.renew_interval_s * self.random.uniform(0.8, 1.2))

    async def _beat(self) -> None:
        """Renew the lease and receive the membership list. Either may be delayed or lost."""
        incarnation, began, registry = self.incarnation, self.clock.boottime(), self.cluster.registry
        await asyncio.sleep(self.random.expovariate(1 / 0.005))
        if self.cut_off or not self.runs or self.incarnation != incarnation:
            return
        if self._registered and not registry.knows(self.id):
            if not self.leaving:
                self.lost("its row has run out")
            return
        self._registered = True
        view = registry.beat(self.member)
        await asyncio.sleep(self.random.expovariate(1 / 0.005))
        if self.cut_off or not self.runs or self.incarnation != incarnation:
            return
        if self.registration is not None:
            self.registration.extend(max(self.registration.valid_until, began + LEASE.ttl_s - LEASE.margin_s))
        if view.number > self.view.number or (not self.cluster.ordered and view.tag != self.view.tag):
            self.view = view
            self.install(view)

    # --- its grains ---

    async def _activated(self, name: str, starting_s: float) -> Grain | str:
        return "not here" if self.leaving or not self.runs else await super()._activated(name, starting_s)

    async def _activate(self, name: str, starting_s: float) -> Grain | str:
        """Query the lookup as an activator does. A bulk lookup calls back, and the grain starts inside the callback."""
        question = Question(self, name)
        try:
            async with asyncio.timeout(ANSWERS_WITHIN_S):
                if isinstance(self.lookup, BulkLookup):
                    self.lookup.ask(identity(name), question)
                else:
                    question.admitted(await self.lookup.admit(identity(name)))
                return await question.answer
        except TimeoutError:
            if self.runs:
                self.cluster.violations.append(f"at {self.cluster.now:.3f}: {self.id} got no answer for {name}")
            return "later"

    def answer(self, name: str, message: Any) -> object:
        """Something came in, from the member that it names."""
        handler = self._handlers.get(name)
        if handler is None or not self.runs:
            raise NotHereError(f"{self.id} does not serve {name}")
        return handler(message, getattr(message, "member_id", None))

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = super()._spawn(work)
        if self.crashed:
            task.cancel()
        return task


class RegistryCluster(LookupCluster[RegistryMember]):
    def __init__(self, seed: int, make_lookup: Callable[[], IdentityLookup], *, ordered: bool = True) -> None:
        super().__init__(seed, LEASE, ordered=ordered)
        self.make_lookup = make_lookup
        self.registry = Registry(self)
        self.wandering = self.random.choice((0.0, 0.3, 1.0))
        """How often callers guess another member than the rendezvous names."""
        self.loss = 0.0
        self.latency_s = 0.003
        self.cuts: set[frozenset[str]] = set()
        self._tokens: dict[str, int] = {}

    async def join(self) -> RegistryMember:
        member = RegistryMember(self, f"m{len(self.members)}")
        self.members.append(member)
        return await member.start()

    def alive(self) -> list[RegistryMember]:
        return [member for member in self.members if not member.crashed and not member.leaving]

    async def carry(
        self, sender: RegistryMember, relay: Member | None, to: Member, name: str, message: Any, timeout_s: float
    ) -> Any:
        """Deliver a message and its reply, perhaps relayed. Either may be late or lost, and the message duplicated."""
        loop, draw = asyncio.get_running_loop(), self.random
        deadline = loop.time() + timeout_s
        await asyncio.sleep(self._lag_s())
        if relay is not None:
            between = self._process_of(relay)
            if between is None or not between.runs or self._is_lost(sender, between):
                await asyncio.sleep(max(0.0, deadline - loop.time()))
                raise RequestTimeoutError(f"{relay.id} did not answer")
            sender = between
            await asyncio.sleep(self._lag_s())
        receiver = self._process_of(to)
        if receiver is None:
            raise UnreachableError(f"{to.id} is not there", refused=True)
        if self._is_lost(sender, receiver):
            await asyncio.sleep(max(0.0, deadline - loop.time()))
            raise RequestTimeoutError(f"{to.id} did not answer")
        answer = receiver.answer(name, message)
        if draw.random() < self.loss:
            await asyncio.sleep(self._lag_s())
            if receiver.runs and receiver.member.id == to.id:
                answer = receiver.answer(name, message)
        await asyncio.sleep(self._lag_s())
        if self._is_lost(sender, receiver) or loop.time() > deadline:
            await asyncio.sleep(max(0.0, deadline - loop.time()))
            raise RequestTimeoutError(f"{to.id} did not answer")
        return answer

    def _process_of(self, member: Member) -> RegistryMember | None:
        return next((one for one in self.members if one.member.id == member.id and not one.crashed), None)

    def _lag_s(self) -> float:
        draw = self.random
        return draw.uniform(0.05, 1.5) if draw.random() < self.loss / 2 else draw.expovariate(1 / self.latency_s)

    def _is_lost(self, one: RegistryMember, other: RegistryMember) -> bool:
        return frozenset((one.name, other.name)) in self.cuts or self.random.random() < self.loss

    async def request(self, name: str, *, within_s: float) -> str:
        """A client's request, followed and repeated until its deadline."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + within_s
        pause_s, answer = 0.02, "nobody"
        while loop.time() < deadline:
            caller = self.random.choice([one for one in self.alive() if not one.unreachable])
            target = await caller.lookup.locate(identity(name), frozenset()) if caller.runs else None
            for _ in range(HOPS_MAX):
                member = None if target is None else self._running(target.id)
                if member is None:
                    break
                try:
                    answer = await member.call(name)
                except RequestError as error:
                    answer = type(error).__name__
                if answer == "ok":
                    return answer
                if not answer.startswith("moved:"):
                    break
                target = next((one.member for one in self.members if one.member.id == answer[6:]), None)
            await asyncio.sleep(pause_s * self.random.uniform(0.5, 1.5))
            pause_s = min(0.3, pause_s * 2)
        return answer

    def _running(self, member_id: str) -> RegistryMember | None:
        running = (one for one in self.members if one.runs and not one.unreachable)
        return next((one for one in running if one.member.id == member_id), None)

    # --- the additional checks ---

    def granted(self, grain: Grain) -> None:
        largest = self._tokens.get(grain.name, 0)
        if grain.token <= largest:
            self._violated("token order", f"{grain} after token {largest}")
        self._tokens[grain.name] = max(grain.token, largest)
        super().granted(grain)

    def judge_in_peace(self) -> None:
        """Check the invariants of a converged, idle cluster."""
        by_name: dict[str, list[RegistryMember]] = {}
        for member in self.alive():
            for name in member.active:
                by_name.setdefault(name, []).append(member)
        for name, members in sorted(by_name.items()):
            if len(members) > 1:
                self.violations.append(f"in peace {name} is active on {members}")
            for member in members:
                self._judge_placement(name, member)

    def _judge_placement(self, name: str, member: RegistryMember) -> None:
        if KIND not in member.member.kinds:
            self.violations.append(f"in peace {name} is active on {member}, which does not host it")
        if isinstance(member.lookup, ConsistentHashIdentityLookup):
            known = [m.id for m in self.alive() if Rendezvous(m.view.topology.members, slots=SLOTS)
                     .owner_of(f"{KIND}/{name}") == member.member]  # fmt: skip
            if len(known) != len(self.alive()):
                self.violations.append(f"in peace {name} is active on {member}, which is not its owner")
        else:
            owners = [
                m.id
                for m in self.alive()
                if isinstance(m.lookup, PartitionIdentityLookup)
                and (KIND, name, member.id) in directory_entries(m.lookup)
            ]
            if len(owners) != 1:
                self.violations.append(f"in peace {name} is active on {member}, and {owners} know that")
