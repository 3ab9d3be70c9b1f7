"""Gossip between real members: shared values, consensus and heartbeats."""

import asyncio
import time
from dataclasses import dataclass

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    ClusterConfig,
    ConfigError,
    DbgrainsError,
    GossipKeys,
    GossipUpdate,
    InvalidIdentityError,
    LoopStalled,
    MemberHeartbeat,
    MemberState,
    MessageError,
    MessageTooLargeError,
    RemoteConfig,
    UnknownMessageTypeError,
)
from dbgrains.core.membership import codec as gossip_codec
from dbgrains.core.membership.blocks import BlockEntry
from dbgrains.core.membership.gossip_state import Delta, StateEntry
from dbgrains.core.membership.gossiper import GOSSIP_ID
from dbgrains.core.membership.steps import GossipRequest
from dbgrains.remote.handshake import Lane
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.wire import gossip_pb2 as wire
from tests.integration.support.actor_grains import MESSAGES, Diary, Say, kinds
from tests.integration.support.clusters import LEASE
from tests.support.peers import Call
from tests.support.waiting import until


@dataclass
class Version:
    text: str


def config(**options) -> ClusterConfig:
    tests = ClusterConfig.for_tests()
    return ClusterConfig(lease=LEASE, gossip=tests.gossip, failure_detection=tests.failure_detection, **options)


@pytest.fixture
async def cluster():
    async with cluster_of(
        3, kinds=kinds(Diary()), messages=(*MESSAGES, Version), client=True, config=config()
    ) as fixture:  # fmt: skip
        yield fixture


async def heard_by_all(cluster, key: str, count: int) -> list[dict]:
    """The gossip under `key` on each member, once all have received it from `count` members."""
    everybody = [*cluster.members, *cluster.clients]
    async with asyncio.timeout(10):
        while True:
            heard = [await member.gossip.get_state_entry(key) for member in everybody]
            if all(len(entries) == count for entries in heard):
                return heard
            await asyncio.sleep(0.005)


@pytest.mark.slow
class TestState:
    async def test_values_reach_members_and_clients(self, cluster):
        first = cluster.members[0]
        await first.gossip.set_state("shop:version", Version("1.4"))

        heard = await heard_by_all(cluster, "shop:version", 1)

        assert all(entries[first.member_id].value == Version("1.4") for entries in heard)
        assert await cluster.client.gossip.get_state(Version, "shop:version") == {first.member_id: Version("1.4")}

    async def test_latest_value_wins(self, cluster):
        first, second = cluster.members[:2]
        await first.gossip.set_state("shop:version", Version("1"))
        await until(lambda: second.gossip.snapshot().get(first.member_id, {}).get("shop:version"))
        before = second.gossip.snapshot()[first.member_id]["shop:version"]

        await first.gossip.set_state("shop:version", Version("2"))
        await until(lambda: second.gossip.snapshot()[first.member_id]["shop:version"].value == Version("2"))

        after = second.gossip.snapshot()[first.member_id]["shop:version"]
        assert after.sequence > before.sequence
        assert 0 <= after.age_s < 10

    async def test_updates_reach_event_stream(self, cluster):
        first, second = cluster.members[:2]
        seen: list[GossipUpdate] = []
        second.system.event_stream.subscribe(GossipUpdate, seen.append, where=lambda u: u.key == "shop:version")

        await first.gossip.set_state("shop:version", "1.4")
        await until(lambda: seen)

        assert (seen[0].member_id, seen[0].value) == (first.member_id, "1.4")

    async def test_other_types_are_skipped(self, cluster):
        first = cluster.members[0]
        await first.gossip.set_state("shop:version", "1.4")

        assert await first.gossip.get_state(str, "shop:version") == {first.member_id: "1.4"}
        assert await first.gossip.get_state(Version, "shop:version") == {}
        assert await first.gossip.get_state(Version, "unknown") == {}

    async def test_undecodable_value_is_skipped(self, cluster):
        class Zone:
            pass

        first, second = cluster.members[:2]
        first.remote.serializers.register(Zone, "Zone", encode=lambda zone: b"new", decode=lambda data: Zone())
        second.remote.serializers.register(
            Zone, "Zone", encode=lambda zone: b"old", decode={b"old": Zone()}.__getitem__
        )

        await first.gossip.set_state("shop:zone", Zone())

        entry = await until(lambda: second.gossip.snapshot().get(first.member_id, {}).get("shop:zone"))
        assert entry.value is None
        assert await second.gossip.get_state(Zone, "shop:zone") == {}

    async def test_rejoined_member_republishes(self, cluster):
        first, second = cluster.members[:2]
        await first.gossip.set_state("shop:version", "1.4")
        old_id = first.member_id

        second.block_list.block(old_id, "by hand")
        await until(lambda: first.member_id != old_id)
        await cluster.agreed()

        await until(lambda: second.gossip.snapshot().get(first.member_id, {}).get("shop:version"))
        assert old_id not in second.gossip.snapshot()

    async def test_unserializable_value_is_rejected(self, cluster):
        gossip = cluster.members[0].gossip

        with pytest.raises(UnknownMessageTypeError):
            await gossip.set_state("x", object())
        with pytest.raises(MessageTooLargeError, match=r"gossip key 'x': its value has \d+ bytes, the limit is 65536"):
            await gossip.set_state("x", b"." * 70_000)

    @pytest.mark.parametrize("key", ["", "a\nb", "dbgrains:heartbeat"])
    async def test_invalid_key_is_rejected(self, cluster, key):
        with pytest.raises((InvalidIdentityError, ConfigError), match="gossip key"):
            await cluster.members[0].gossip.set_state(key, 1)

    async def test_client_cannot_publish(self, cluster):
        with pytest.raises(ConfigError, match="a client cannot publish"):
            await cluster.client.gossip.set_state("x", 1)


class TestConsensus:
    @pytest.mark.gate
    async def test_requires_unanimity(self, cluster):
        first, second, third = cluster.members
        check = first.gossip.register_consensus_check("shop:version")
        assert not check.is_reached

        for member in cluster.members:
            await member.gossip.set_state("shop:version", "1.4")
        assert await check.wait_for_consensus(10) == "1.4"

        await third.gossip.set_state("shop:version", "1.5")
        await check.wait_for_loss(10)
        assert check.value is None

        await first.gossip.set_state("shop:version", "1.5")
        await second.gossip.set_state("shop:version", "1.5")
        assert await check.wait_for_consensus(10) == "1.5"
        check.close()

    async def test_compares_values_not_bytes(self, cluster):
        first, *others = cluster.members
        check = first.gossip.register_consensus_check("shop:features")

        await first.gossip.set_state("shop:features", {"cart": 1, "search": 2})
        for member in others:
            await member.gossip.set_state("shop:features", {"search": 2, "cart": 1})

        assert await check.wait_for_consensus(10) == {"cart": 1, "search": 2}

    @pytest.mark.slow
    async def test_new_member_must_agree(self, cluster):
        check = cluster.client.gossip.register_consensus_check("a", "b")
        for member in cluster.members:
            await member.gossip.set_state("a", 1)
            await member.gossip.set_state("b", 2)
        await check.wait_for_consensus(10)
        assert check.agreement.values == (1, 2)

        new = await cluster.add_member()
        await check.wait_for_loss(10)
        await new.gossip.set_state("a", 1)
        await new.gossip.set_state("b", 2)

        await check.wait_for_consensus(10)

    @pytest.mark.gate
    async def test_wait_times_out(self, cluster):
        with pytest.raises(TimeoutError):
            await cluster.client.gossip.register_consensus_check("nothing").wait_for_consensus(0.05)

    @pytest.mark.gate
    async def test_undecodable_values_never_agree(self, cluster):
        first, second, third = cluster.members
        with capture_logs() as logs:
            check = first.gossip.register_consensus_check("shop:version", read=lambda value: value["major"])
            for member in (first, second):
                await member.gossip.set_state("shop:version", {"major": 1})
            await third.gossip.set_state("shop:version", "1.4")
            await heard_by_all(cluster, "shop:version", 3)
            await cluster.add_member()
            await cluster.agreed()

        assert not check.is_reached
        assert [log["event"] for log in logs if log["log_level"] == "error"] == ["consensus check cannot read a value"]

    async def test_type_as_key_is_rejected(self, cluster):
        with pytest.raises(ConfigError, match=r"got <class '.*Version'> as a key; expected a string"):
            cluster.client.gossip.register_consensus_check("shop:version", Version)

    async def test_members_agree_on_topology(self, cluster):
        checks = [member.gossip.register_consensus_check(GossipKeys.TOPOLOGY) for member in cluster.members]

        hashes = [await check.wait_for_consensus(10) for check in checks]

        assert set(hashes) == {cluster.members[0].member_list.topology.hash}


@pytest.mark.slow
class TestHeartbeat:
    async def test_reports_member_status(self, cluster):
        for number in range(6):
            await cluster.client.request(str(number), "quick", Say("a"))

        async def counted() -> dict[str, MemberHeartbeat]:
            return await cluster.client.gossip.get_state(MemberHeartbeat, GossipKeys.HEARTBEAT)

        async with asyncio.timeout(10):
            while True:
                heartbeats = await counted()
                counts = [beat.actor_statistics.actor_count.get("quick", 0) for beat in heartbeats.values()]
                if sum(counts) == 6:
                    break
                await asyncio.sleep(0.01)

        assert {id_: beat.member for id_, beat in heartbeats.items()} == {
            m.member_id: m.member for m in cluster.members
        }
        assert {beat.state for beat in heartbeats.values()} == {MemberState.ACTIVE}
        assert all(beat.version and beat.loop_lag_s >= 0 for beat in heartbeats.values())
        assert all({"quick", "slow"} <= set(beat.actor_statistics.actor_count) for beat in heartbeats.values())

    async def test_blocking_turn_is_named(self):
        def block(context):
            if context.message == "block":
                time.sleep(1.2)
                return "done"
            return None

        from dbgrains import ClusterKind, Props

        async with cluster_of(2, kinds=[ClusterKind("bad", Props.from_function(block))], config=config()) as cluster:
            member = cluster.members[0]
            stalls: list[LoopStalled] = []
            member.system.event_stream.subscribe(LoopStalled, stalls.append)
            told: list[GossipUpdate] = []
            for each in cluster.members:
                each.system.event_stream.subscribe(
                    GossipUpdate, told.append, where=lambda u: u.key == GossipKeys.HEARTBEAT and u.value.stalled
                )  # fmt: skip

            assert await member.request("1", "bad", "block", timeout=10) == "done"
            await until(lambda: stalls and told)

            assert (stalls[0].kind, stalls[0].identity) == ("bad", "1")
            assert stalls[0].for_s > 0.5
            assert "time.sleep(1.2)" in stalls[0].stack
            assert told[0].value.state is MemberState.STALLED
            assert told[0].value.stalled.endswith("s in bad/1")


@pytest.mark.slow
class TestLane:
    async def test_gossip_bypasses_full_data_lane(self, cluster):
        one, other = cluster.members[:2]
        address, member_id = other.member.address, other.member_id

        def post(target: str, message: object, lane: Lane) -> Call:
            call = Call()
            one.remote.post_request(address, member_id, target, message, call, lane=lane)
            return call

        # All in one event-loop iteration, so nothing is written in between. The last one waits for queue space.
        data = [post("nobody", "x", Lane.DATA) for _ in range(RemoteConfig().outbox_count_max + 1)]
        gossip = post(GOSSIP_ID, wire.GossipRequest(cluster="test", sender=one.member_id), Lane.SYSTEM)

        assert isinstance(await gossip.answer(), wire.GossipReply)
        assert data[-1].is_waiting


class TestWire:
    @pytest.mark.slow
    async def test_other_cluster_is_rejected(self, cluster):
        one, other = cluster.members[:2]
        call = Call()

        request = wire.GossipRequest(cluster="other", sender=one.member_id)
        one.remote.post_request(other.member.address, other.member_id, GOSSIP_ID, request, call, lane=Lane.SYSTEM)
        reply = await call.answer()

        assert reply.refused == f"{other.member_id} belongs to cluster 'test', {one.member_id} to 'other'"

    async def test_client_cannot_block_members(self, cluster):
        one, victim = cluster.members[:2]
        blocks = ((victim.member_id, BlockEntry(1, True, 0.0, "a client said so", "nobody")),)
        deltas = (Delta("ghost", 0, ((GossipKeys.BLOCKED, StateEntry(1, blocks)),)),)
        call = Call()

        request = gossip_codec.request_to_wire(GossipRequest("test", cluster.client.system.id, deltas))
        cluster.client.remote.post_request(
            one.member.address, one.member_id, GOSSIP_ID, request, call, lane=Lane.SYSTEM
        )  # fmt: skip

        with pytest.raises(MessageError, match="a client may read gossip but not publish it"):
            await call.answer()
        assert victim.member_id not in one.block_list

    async def test_forged_sender_is_rejected(self, cluster):
        one, other, third = cluster.members
        call = Call()

        request = wire.GossipRequest(cluster="test", sender=third.member_id)
        one.remote.post_request(other.member.address, other.member_id, GOSSIP_ID, request, call, lane=Lane.SYSTEM)

        with pytest.raises(MessageError, match=f"{one.member_id} sent gossip on behalf of '{third.member_id}'"):
            await call.answer()

    async def test_wrong_message_type_is_rejected(self, cluster):
        one, other = cluster.members[:2]
        call = Call()

        one.remote.post_request(other.member.address, other.member_id, GOSSIP_ID, "what", call, lane=Lane.SYSTEM)

        with pytest.raises(Exception, match="does not accept str"):
            await call.answer()

    @pytest.mark.parametrize(
        ("target", "said"),
        [
            (GOSSIP_ID, "does not accept dict"),
            ("$operator", "does not support the operator request dict"),
            ("$spawn", "takes no dict"),
            ("$contracts", "hosts no kind"),
            ("@place/$topic/1", r"does not host kind '\$topic'"),
        ],
    )
    async def test_receiver_rejects_forbidden_client_message(self, cluster, target, said):
        member, call = cluster.members[0].member, Call()

        cluster.client.remote.post_request(member.address, member.id, target, {"a": 1}, call)

        with pytest.raises(DbgrainsError, match=said):
            await call.answer()
