"""Members that cannot reach each other use a third one as relay; a member that no other one reaches is replaced."""

import asyncio
from dataclasses import dataclass, make_dataclass
from typing import Any

import pytest

from dbgrains import Cluster, ClusterConfig, ClusterKind, Props, idempotent
from dbgrains import Grain as TypedGrain
from dbgrains.actor.future import Future
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.core.messaging.relay import relay_name
from dbgrains.errors import MessageError, NotHereError, Outcome, RequestError, UnknownMessageTypeError
from dbgrains.interfaces.plugins import IdentityLookup
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.handover.codec import SERVICE
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.model.headers import RELAYED_FOR_HEADER
from dbgrains.testing.cluster_fixture import ClusterFixture, MemorySite, cluster_of
from dbgrains.testing.conformance.lookup_grains import MESSAGES, Add, Goodbye, Where, Witness, grain_kind
from dbgrains.testing.waiting import until
from dbgrains.wire.lookup_pb2 import Pull, Releases

LOOKUPS = [None, PartitionIdentityLookup, ConsistentHashIdentityLookup]
NAMES = [str(number) for number in range(12)]


class Site(MemorySite):
    """Network that can cut connections between members, by their advertised addresses."""

    def cut(self, one: Cluster, *others: Cluster) -> None:
        for other in others:
            self.network.cut(one.member.address, other.member.address)

    def heal(self, one: Cluster, *others: Cluster) -> None:
        for other in others:
            self.network.heal(one.member.address, other.member.address)


async def home_of(cluster: ClusterFixture, name: str) -> Cluster:
    """Return the member that hosts a grain."""
    home = await cluster.members[0].request(name, "near", Where(), 10.0)
    return next(member for member in cluster.members if member.member_id == home)


async def ask(sender: Cluster, receiver: Cluster, target: str, message: object, **headers: str) -> Any:
    """Send a request to a member's service, as any process can after the handshake."""
    assert sender.remote is not None
    answer = Future(sender.system, timeout=5.0)
    sender.remote.post_request(receiver.member.address, receiver.member_id, target, message, answer, None, headers)
    return await answer


@pytest.mark.gate
@pytest.mark.parametrize("lookup", LOOKUPS)
async def test_partitioned_grain_is_called_via_relay(lookup: type[IdentityLookup] | None):
    site = Site(lookup=lookup)
    async with cluster_of(3, kinds=[grain_kind("near", Witness())], messages=MESSAGES, site=site) as cluster:
        home = await home_of(cluster, "1")
        caller = next(member for member in cluster.members if member is not home)
        assert await caller.request("1", "near", Add(1), 5.0) == 1

        site.cut(caller, home)

        assert await caller.request("1", "near", Add(1), 5.0, idempotency_key="first") == 2
        hits = internals(caller).pid_cache_statistics.hits
        assert await caller.request("1", "near", Add(1), 5.0) == 3
        assert internals(caller).pid_cache_statistics.hits == hits + 1  # the route is cached

        site.heal(caller, home)
        relay = next(member for member in cluster.members if member not in (caller, home))

        async def is_direct() -> bool:
            site.cut(caller, relay)
            try:
                return await caller.request("1", "near", Where(), 1.0) == home.member_id
            except RequestError:
                return False
            finally:
                site.heal(caller, relay)

        async with asyncio.timeout(10.0):
            while not await is_direct():
                pass


async def test_grain_reactivates_across_partition():
    """The owner of the directory entry is notified of the deactivation through the third member."""
    site = Site(lookup=PartitionIdentityLookup)
    async with cluster_of(
        3, kinds=[grain_kind("near", Witness(), local_affinity=True)], messages=MESSAGES, site=site
    ) as cluster:  # fmt: skip
        home, owner, other = cluster.members
        assert {await home.request(name, "near", Where()) for name in NAMES} == {home.member_id}
        site.cut(home, owner)

        for name in NAMES:
            await home.request(name, "near", Goodbye())
        await until(lambda: not home.activations())

        assert {await other.request(name, "near", Where(), 5.0) for name in NAMES} == {other.member_id}


@dataclass
class Fruit:
    name: str


class Basket(TypedGrain):
    @idempotent  # the first call to hit the partition may have run
    async def add(self, fruit: Fruit) -> list[Fruit]:
        return [fruit, fruit]


class Page(TypedGrain):
    async def show(self) -> None: ...


@pytest.mark.slow
@pytest.mark.parametrize("lookup", LOOKUPS)
async def test_relay_forwards_unknown_types(
    lookup: type[IdentityLookup] | None,
):
    site = Site(lookup=lookup)

    def member(kind: type[TypedGrain]) -> Cluster:
        parts = site.parts()
        return Cluster(
            "test", provider=parts.provider, lookup=parts.lookup, transport=parts.transport, kinds=[kind],
            config=ClusterConfig.for_tests(),
        )  # fmt: skip

    async with member(Basket) as baskets, member(Page) as caller, member(Page):
        await until(lambda: len(caller.members) == len(baskets.members) == 3)
        basket = caller.grain(Basket, "anna", timeout=10)
        assert await basket.add(Fruit("pear")) == [Fruit("pear"), Fruit("pear")]

        site.cut(caller, baskets)

        again = caller.grain(Basket, "anna", timeout=10, idempotency_key="fig")  # the first attempt may have run
        assert await again.add(Fruit("fig")) == [Fruit("fig"), Fruit("fig")]


@pytest.mark.slow
@pytest.mark.parametrize("lookup", LOOKUPS[1:])
async def test_grains_of_isolated_member_move(lookup: type[IdentityLookup]):
    site = Site(lookup=lookup)
    async with cluster_of(3, kinds=[grain_kind("near", Witness())], messages=MESSAGES, site=site) as cluster:
        one, two, lost = cluster.members
        id_before, address = lost.member_id, lost.member.address
        theirs = [name for name in map(str, range(60)) if await home_of(cluster, name) is lost][:4]
        assert theirs

        site.cut(lost, one, two)
        await until(lambda: [len(member.member_list.members) for member in (one, two)] == [2, 2], timeout=20)

        assert {await one.request(name, "near", Where(), 10.0) for name in theirs} <= {one.member_id, two.member_id}
        assert {member.id for member in site.agent.members("test")} == {one.member_id, two.member_id}
        assert lost.state is ClusterState.REJOINING
        for other in (one, two):
            site.network.heal(address, other.member.address)
        await until(lambda: lost.state is ClusterState.RUNNING)
        await cluster.agreed()
        assert lost.member_id != id_before


async def test_relay_targets_only_members_and_never_chains():
    site = Site(lookup=PartitionIdentityLookup)
    async with cluster_of(3, site=site) as cluster:
        one, relay, other = cluster.members

        with pytest.raises(NotHereError, match=r"relays to members only, and 'nobody\.1' is not a member"):
            await ask(one, relay, relay_name("nobody.1", SERVICE), Pull(member_id=one.member_id))
        with pytest.raises(NotHereError):
            in_circles = relay_name(other.member_id, relay_name(one.member_id, SERVICE))
            await ask(one, relay, in_circles, Pull(member_id=one.member_id))


async def test_relay_preserves_sender_identity():
    site = Site(lookup=PartitionIdentityLookup)
    async with cluster_of(3, client=True, site=site) as cluster:
        one, relay, other = cluster.members
        way = relay_name(other.member_id, SERVICE)

        await ask(one, relay, way, Releases(member_id=one.member_id))

        with pytest.raises(MessageError, match=f"{one.member_id} sent a message on behalf of '{relay.member_id}'"):
            await ask(one, relay, way, Releases(member_id=relay.member_id), **{RELAYED_FOR_HEADER: relay.member_id})
        for target, receiver in ((way, relay), (SERVICE, other)):
            with pytest.raises(MessageError, match="a client may only look up the location of a grain"):
                forged = {RELAYED_FOR_HEADER: one.member_id}
                await ask(cluster.client, receiver, target, Releases(member_id=one.member_id), **forged)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 300_000], ids=["small", "large"])
@pytest.mark.parametrize("old_fields", [[], [("name", str)], [("name", int)]], ids=["none", "fewer", "other"])
async def test_older_relay_preserves_payloads(old_fields: list[tuple[str, type]], count: int):
    site = Site()
    new = make_dataclass("Order", [("name", str), ("note", str, "")])
    old = make_dataclass("Order", old_fields)
    echo = ClusterKind("echo", Props.from_function(lambda context: context.message))

    def member(order: type, *kinds: ClusterKind) -> Cluster:
        parts = site.parts()
        return Cluster(
            "test", provider=parts.provider, lookup=parts.lookup, transport=parts.transport, kinds=kinds,
            messages=[order], config=ClusterConfig.for_tests(),
        )  # fmt: skip

    async with member(new, echo) as home, member(new) as caller, member(old) as relay:
        await until(lambda: len(caller.members) == len(home.members) == len(relay.members) == 3)
        order = new("pear", "x" * count)
        assert await caller.request("1", "echo", order, 10.0) == order

        site.cut(caller, home)

        assert await caller.request("1", "echo", order, 10.0, idempotency_key="first") == order


@pytest.mark.slow
@pytest.mark.parametrize("known_at_home", [[], [Fruit]], ids=["can't be sent", "can't be read"])
async def test_call_with_unknown_response_type_runs_once(known_at_home: list[type]):
    site = Site()
    picked: list[Fruit] = []

    def receive(context: Any) -> object:
        if context.message == "pick":
            picked.append(Fruit("pear"))
            return picked[-1]
        return "hello"

    def member(messages: list[type], *kinds: ClusterKind) -> Cluster:
        parts = site.parts()
        return Cluster(
            "test", provider=parts.provider, lookup=parts.lookup, transport=parts.transport, kinds=kinds,
            messages=messages, config=ClusterConfig.for_tests(),
        )  # fmt: skip

    tree = ClusterKind("tree", Props.from_function(receive))
    async with member(known_at_home, tree) as home, member([]) as caller, member([]) as relay:
        await until(lambda: len(caller.members) == len(home.members) == len(relay.members) == 3)
        for name in ("1", "2"):
            await relay.request(name, "tree", "greet", 10.0)
        site.cut(caller, home)
        await caller.request("1", "tree", "greet", 10.0, idempotency_key="finds the cut")

        with pytest.raises(UnknownMessageTypeError) as raised:
            await caller.request("2", "tree", "pick", 10.0)

        assert raised.value.outcome is Outcome.RAN
        assert len(picked) == 1
