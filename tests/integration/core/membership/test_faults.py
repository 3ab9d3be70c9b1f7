"""Members that are silent, blocked, badly listed or leaving, with everything real but the network."""

import asyncio
import re
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    ClusterConfig,
    ClusterKind,
    ClusterNotRunningError,
    ClusterState,
    ConfigError,
    GossipKeys,
    GossipUpdate,
    LabelledStrategy,
    LeastActivationsStrategy,
    LocalAffinityStrategy,
    Member,
    MemberBlocked,
    MemberCleared,
    MemberState,
    MovedError,
    PlacementRequest,
    Props,
    RoundRobinStrategy,
    TopologyChanged,
)
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from tests.integration.support.actor_grains import MESSAGES, Diary, Say, Self, Wait, kinds
from tests.integration.support.clusters import LEASE
from tests.support.peers import Call
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

TESTS = ClusterConfig.for_tests()


def config(**options) -> ClusterConfig:
    return ClusterConfig(lease=LEASE, gossip=TESTS.gossip, failure_detection=TESTS.failure_detection, **options)


@pytest.fixture
def diary() -> Diary:
    return Diary()


@pytest.fixture
async def cluster(diary):
    async with cluster_of(3, kinds=kinds(diary), messages=MESSAGES, client=True, config=config()) as fixture:
        yield fixture


class TestBlocked:
    async def test_member_drops_grains_and_rejoins(self, cluster, diary):
        first, second = cluster.members[:2]
        for number in range(36):
            await cluster.client.request(str(number), "quick", Say("a"))
        old_id = second.member_id
        assert second.activation_count > 0
        seen: list[MemberBlocked] = []
        for each in [*cluster.members, *cluster.clients]:
            each.system.event_stream.subscribe(MemberBlocked, seen.append)

        first.block_list.block(old_id, "by hand")
        await until(lambda: second.state is ClusterState.RUNNING and second.member_id != old_id)
        await cluster.agreed()

        assert second.activation_count == 0
        await until(lambda: all(old_id in each.block_list for each in [*cluster.members, *cluster.clients]))
        entry = next(e for e in first.block_list.blocked_members if e.member_id == old_id)
        assert (entry.reason, entry.by) == ("by hand", first.member_id)
        assert {event.member_id for event in seen} == {old_id}
        answers = [await cluster.client.request(str(n), "quick", Say("b"), timeout=20) for n in range(36)]
        assert all(answer[-1] == "b" for answer in answers)

    async def test_member_never_responds_afterwards(self):
        """Goal: once callers have seen the block, the blocked incarnation responds to none of their requests.

        Method: grains that return their location are called from the block until their former host has a new id.
        """

        def where(context) -> str | None:
            return context.system.id if context.message == "where" else None

        async with cluster_of(
            3, kinds=[ClusterKind("k", Props.from_function(where))], client=True, config=config()
        ) as cluster:  # fmt: skip
            first, second = cluster.members[:2]
            old_id = second.member_id

            async def hosts() -> set[str]:
                callers = (cluster.client, first)
                return {await one.request(str(n), "k", "where", timeout=20) for n in range(20) for one in callers}

            assert old_id in await hosts()

            first.block_list.block(old_id, "by hand")
            await until(lambda: old_id in cluster.client.block_list)
            seen = await hosts()
            while second.state is not ClusterState.RUNNING or second.member_id == old_id:
                seen |= await hosts()
            seen |= await hosts()

            assert old_id not in seen

    async def test_blocked_member_stops_without_rejoin(self, cluster, diary):
        strict = await cluster.add_member(config=config(rejoin=False))
        await cluster.agreed()
        cluster.members.remove(strict)

        cluster.members[0].block_list.block(strict.member_id, "by hand")

        async with asyncio.timeout(10):
            await strict.stopped
        await cluster.agreed()

    async def test_unblock_propagates(self, cluster, diary):
        stranger = "x.01AAAAAAAAAAAAAAAAAAAAAAAA"
        first, *others = cluster.members
        cleared: list[MemberCleared] = []
        first.system.event_stream.subscribe(MemberCleared, cleared.append)
        first.block_list.block(stranger, "by hand")
        await until(lambda: all(stranger in each.block_list for each in cluster.members))

        others[0].block_list.clear(stranger)

        await until(lambda: not any(stranger in each.block_list for each in cluster.members))
        assert cleared == [MemberCleared(stranger, others[0].member_id)]
        assert stranger not in first.remote.block_list

    async def test_expiry_unblocks_connections(self, diary):
        stranger = "x.01AAAAAAAAAAAAAAAAAAAAAAAA"
        brief = replace(config(), failure_detection=replace(TESTS.failure_detection, block_expiry_s=0.5))
        async with cluster_of(2, kinds=kinds(diary), messages=MESSAGES, config=brief) as cluster:
            first, second = cluster.members
            first.block_list.block(stranger, "by hand")
            await until(lambda: stranger in second.remote.block_list)

            await until(lambda: not any(stranger in each.block_list for each in cluster.members))

            assert not any(stranger in each.remote.block_list for each in cluster.members)

    async def test_invalid_arguments_are_rejected(self, cluster, diary):
        first, second = cluster.members[:2]

        with pytest.raises(TypeError, match="member id must be str, got Member"):
            first.block_list.block(second.member, "by hand")
        with pytest.raises(TypeError, match="member id must be str, got Member"):
            first.block_list.clear(second.member)
        with pytest.raises(ConfigError, match=r"reason: got None \(NoneType\); expected text"):
            first.block_list.block(second.member_id, None)
        with pytest.raises(ConfigError, match=r"reason: got .*lone surrogate at character 4"):
            first.block_list.block(second.member_id, "bad \ud800")

        assert first.block_list.blocked_members == ()

    async def test_only_members_can_block(self, cluster, diary):
        with pytest.raises(ClusterNotRunningError, match="only a running member"):
            cluster.client.block_list.block("x.1", "by a client")


class TestPlacement:
    async def test_each_kind_uses_its_strategy(self, diary):
        """Goal: a grain is activated where its strategy chooses, including by labels from the membership list.

        Method: one member with a label and two without; one kind per strategy, including a custom strategy.
        """

        class ToTheLabelled:
            def choose(self, request: PlacementRequest) -> Member:
                return next(host for host in request.hosts if host.labels.get("zone") == "b")

        def where(context) -> str | None:
            return context.system.id if context.message == "where" else None

        def kind(name: str, strategy) -> ClusterKind:
            return ClusterKind(name, Props.from_function(where), member_strategy=strategy)

        strategies = {
            "own": ToTheLabelled(),
            "labelled": LabelledStrategy({"zone": "b"}),
            "local": LocalAffinityStrategy(),
            "turns": RoundRobinStrategy(),
            "fewest": LeastActivationsStrategy(),
        }
        hosted = [kind(name, strategy) for name, strategy in strategies.items()]
        async with cluster_of(2, kinds=hosted, config=config()) as cluster:
            labelled = await cluster.add_member(config=config(labels={"zone": "b"}))
            await cluster.agreed()
            first = cluster.members[0]
            places = {
                name: [await first.request(str(number), name, "where") for number in range(30)] for name in strategies
            }

            selected = first.member_list.select("own", {"zone": "b"})

        everybody = {member.system.id for member in [*cluster.members]} | {labelled.system.id, first.system.id}
        assert [member.id for member in selected] == [labelled.system.id]
        assert set(places["own"]) == set(places["labelled"]) == {labelled.system.id}
        assert set(places["local"]) == {first.system.id}
        for name in ("turns", "fewest"):
            assert set(places[name]) <= everybody
            assert len(set(places[name])) == 3

    @pytest.mark.parametrize(
        ("answer", "said"),
        [
            (lambda request: None, "returned None; expected one of request.hosts"),
            (lambda request: "a.1", "returned 'a.1'; expected one of request.hosts"),
        ],
        ids=["nobody", "an id"],
    )
    async def test_strategy_without_choice_is_named(self, answer, said):
        class Odd:
            def choose(self, request: PlacementRequest) -> Member:
                return answer(request)

        kind = ClusterKind("k", Props.from_function(lambda context: None), member_strategy=Odd())
        async with cluster_of(2, kinds=[kind], config=config()) as cluster:
            with pytest.raises(ConfigError, match=re.escape(f"kind 'k': Odd.choose {said}")):
                await cluster.members[0].request("1", "k", "where")


class TestSilence:
    async def test_dead_listed_member_is_removed(self, cluster, diary):
        victim = cluster.members[1]
        dead_id = victim.member_id

        await cluster.kill(victim, noticed=False)
        await cluster.agreed()

        assert dead_id in {member.id for member in cluster.site.agent.members(cluster.name)}
        await until(lambda: all(dead_id in each.block_list for each in cluster.members))

    async def test_silent_member_is_blocked_and_rejoins(self, cluster, diary):
        frozen, *others = cluster.members
        network, parts = cluster.site.network, cluster._parts
        names = [min(parts[each].transport.names) for each in (frozen, *others, *cluster.clients)]
        old_id = frozen.member_id

        for name in names[1:]:
            network.hold(names[0], name)
        await until(lambda: all(old_id in each.block_list for each in others), timeout=20)
        for name in names[1:]:
            network.heal(names[0], name)

        await until(lambda: frozen.state is ClusterState.RUNNING and frozen.member_id != old_id, timeout=20)
        await cluster.agreed()

    async def test_grains_move_off_isolated_member(self, cluster, diary):
        lonely, *others = cluster.members
        network, parts = cluster.site.network, cluster._parts
        names = [min(parts[each].transport.names) for each in (lonely, *others, *cluster.clients)]
        count = 0
        while count < 12 or not lonely.activation_count:  # placement is random
            await cluster.client.request(str(count), "quick", Say("a"))
            count += 1
        old_id = lonely.member_id

        for name in names[1:]:
            network.hold(names[0], name)
        await until(lambda: all(old_id in each.block_list for each in [*others, *cluster.clients]), timeout=20)

        answers = [await cluster.client.request(str(n), "quick", Say("b"), timeout=60) for n in range(count)]
        assert all(answer[-1] == "b" for answer in answers)

    async def test_reactivation_is_paced(self, cluster, diary):
        stays, *_, victim = cluster.members

        await cluster.kill(victim, noticed=False)
        await cluster.agreed()

        assert stays._node.activator.starting.pacing.is_limiting


class TestLists:
    async def test_empty_list_removes_no_member(self, cluster, diary):
        changes: list[TopologyChanged] = []
        member = cluster.members[0]
        rounds = member._node.gossiper.machine
        others = {other.member_id for other in cluster.members[1:]}
        # Until a member has sent a heartbeat and announced its join, only the provider's list keeps it in the view.
        await until(lambda: others <= rounds.partition_side and all(map(rounds.heartbeat_of, others)))
        member.system.event_stream.subscribe(TopologyChanged, changes.append)

        member._node.members_seen(())
        turn = rounds._gossip._turn
        await until(lambda: rounds._gossip._turn > turn + 20)

        assert changes == []
        assert len(member.member_list.members) == 3

    async def test_evicted_incarnation_is_not_relisted(self, diary):
        site = MemorySite()
        async with cluster_of(2, kinds=kinds(diary), messages=MESSAGES, site=site, config=config()) as cluster:
            first, second = cluster.members
            old_id = second.member_id
            site.agent.evict(cluster.name, old_id)
            await until(lambda: second.state is ClusterState.RUNNING and second.member_id != old_id)

            await cluster.leave(second)

            assert [member.id for member in site.agent.members(cluster.name)] == [first.member_id]
            assert [member.id for member in first.member_list.members] == [first.member_id]


class TestLeaving:
    async def test_member_leaves_despite_failed_farewell(self, cluster, diary):
        def fails(*_: object) -> None:
            raise RuntimeError("no farewell")

        leaving = cluster.members.pop()
        leaving._node.gossiper.machine.announcements = fails

        with capture_logs() as logs:
            await leaving.shutdown()

        assert leaving.state is ClusterState.STOPPED
        assert [log["what"] for log in logs if log["event"] == "stopping failed"] == ["announcement", "gossip"]

    async def test_announcement_precedes_deactivation(self, cluster, diary):
        for number in range(30):
            await cluster.client.request(str(number), "slow", Say("a"))
        leaving = cluster.members[0]
        id_, count = leaving.member_id, leaving.activation_count
        assert count > 0
        ended_then: list[int] = []
        leaving.system.event_stream.subscribe(
            GossipUpdate,
            lambda _: ended_then.append(_ended(diary)),
            where=lambda u: (
                u.key == GossipKeys.HEARTBEAT and u.member_id == id_ and u.value.state is MemberState.LEAVING
            ),
        )

        await cluster.leave(leaving)

        assert ended_then[0] == 0
        assert _ended(diary) == count

    async def test_callers_are_redirected(self, cluster, diary):
        first = cluster.members[0]
        busy = next(
            str(n) for n in range(100) if cluster.client._node.choose_member("slow", str(n)).id == first.member_id
        )
        idle = next(str(n) for n in range(100, 200) if first._node.choose_member("slow", str(n)).id == first.member_id)
        waiting = asyncio.ensure_future(cluster.client.request(busy, "slow", Wait()))
        await until(lambda: diary.waiting)
        address, member_id = first.member.address, first.member_id

        leaving = asyncio.ensure_future(cluster.leave(first))
        await until(lambda: first._node.activator.closed)
        call = Call()
        cluster.client.remote.post_request(address, member_id, f"@place/slow/{idle}", Self(), call)
        with pytest.raises(MovedError) as moved:
            await call.answer()
        diary.door.set()
        await leaving

        assert moved.value.member_id in {member.member_id for member in cluster.members}
        assert await waiting == "waited"

    async def test_leaving_member_gets_no_grains(self, cluster, diary):
        first = cluster.members[0]
        held = asyncio.ensure_future(cluster.client.request("held", "slow", Wait()))
        await until(lambda: diary.waiting)
        leaving = cluster.owner_of("held", "slow")

        gone = asyncio.ensure_future(cluster.leave(leaving))
        await until(
            lambda: all(
                leaving.system.id not in {m.id for m in each.member_list.members}
                for each in [*cluster.members, *cluster.clients]
            )
        )
        places = {(await cluster.client.request(str(n), "slow", Self()))[2] for n in range(30)}
        diary.door.set()
        await gone

        assert leaving.system.id not in places
        assert await held == "waited"
        assert first is not None


def _ended(diary: Diary) -> int:
    return sum(1 for _, event in diary.events if event == "stopping")
