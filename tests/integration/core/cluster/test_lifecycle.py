"""Members that join, leave, are evicted and rejoin."""

import asyncio
import re
import time
from dataclasses import replace
from functools import partial

import pytest
import structlog.testing

import dbgrains
from dbgrains import (
    ActorSystem,
    AlreadyStartedError,
    Cluster,
    ClusterConfig,
    ClusterKind,
    ClusterNotRunningError,
    ClusterState,
    ConfigError,
    DbIdentityLookup,
    HandshakeError,
    InMemoryAgent,
    InMemoryProvider,
    InvalidIdentityError,
    LeaseConfig,
    Member,
    Outcome,
    PartitionIdentityLookup,
    Props,
    RemoteConfig,
    RequestCancelledError,
    RequestError,
    RoundRobinStrategy,
    SingleNodeIdentityLookup,
    TopologyChanged,
)
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.concurrency.time_slice import TURNS_PER_STEP
from dbgrains.errors import NotHereError, UnreachableError
from dbgrains.remote.handshake import Hello
from dbgrains.remote.transport.health import NOT_SERVING, SERVING
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.testing.redis_server import RedisServer
from tests.integration.support.actor_grains import MESSAGES, Diary, Grain, Say, Self, Wait, kinds
from tests.integration.support.clusters import LEASE, fixture_in
from tests.support.waiting import until


@pytest.fixture
def diary() -> Diary:
    return Diary()


def alone(diary: Diary, **options) -> Cluster:
    defaults = {"name": "shop", "lookup": SingleNodeIdentityLookup(), "kinds": kinds(diary), "messages": MESSAGES}
    return Cluster(**(defaults | options))


class TestStates:
    async def test_request_before_start_is_explained(self, diary):
        cluster = alone(diary)

        with pytest.raises(ClusterNotRunningError, match=r"slow/1.*'shop' is new\. Start it: await") as info:
            await cluster.request("1", "slow", Say("a"))

        assert info.value.outcome is Outcome.NOT_STARTED
        with pytest.raises(ClusterNotRunningError):
            cluster.member_list
        await cluster.shutdown()

    async def test_request_after_shutdown_is_explained(self, diary):
        async with alone(diary) as cluster:
            await cluster.request("1", "slow", Say("a"))
            await cluster.request("1", "quick", Say("a"))

        for kind in ("slow", "quick"):
            with pytest.raises(ClusterNotRunningError, match="'shop' is stopped"):
                await cluster.request("1", kind, Say("a"))
        with pytest.raises(ClusterNotRunningError):
            await cluster.get("1", "slow")

    async def test_cluster_starts_only_once(self, diary):
        async with alone(diary) as cluster:
            with pytest.raises(AlreadyStartedError, match="is running"):
                await cluster.start_member()
            assert cluster.state is ClusterState.RUNNING
        with pytest.raises(AlreadyStartedError, match="is stopped"):
            await cluster.start_member()

    async def test_shutdown_is_idempotent(self, diary):
        cluster = alone(diary)
        await cluster.start_member()

        await asyncio.gather(cluster.shutdown(), cluster.shutdown())
        await cluster.shutdown()

        assert cluster.state is ClusterState.STOPPED

    async def test_joining_and_stopping_can_be_awaited(self, diary):
        cluster = alone(diary)
        waiting = asyncio.ensure_future(_waited(cluster.joined))
        await cluster.start_member()
        await waiting
        await cluster.joined

        ending = asyncio.ensure_future(_waited(cluster.stopped))
        await cluster.shutdown()
        await ending

    async def test_failed_start_rolls_back_and_raises(self, diary):
        class Broken(InMemoryProvider):
            async def start(self, services):
                await super().start(services)
                raise ConnectionError("no registry")

        agent = InMemoryAgent()
        site = MemorySite()
        cluster = alone(
            diary,
            provider=Broken(agent),
            lookup=DbIdentityLookup(MemoryIdentityStorage(site.database)),
            transport=site.network.transport(),
            config=ClusterConfig(lease=LEASE),
        )
        with pytest.raises(ConnectionError, match="no registry"):
            await cluster.start_member()

        assert cluster.state is ClusterState.STOPPED
        with pytest.raises(ConnectionError):
            await cluster.joined
        assert (
            site.database.shard("shop", 0).leases == {} if hasattr(site.database.shard("shop", 0), "leases") else True
        )
        assert cluster.system.is_stopping

    async def test_system_and_cluster_stop_together(self, diary):
        async with alone(diary) as cluster:
            assert cluster.system.cluster is cluster
            await cluster.system.shutdown()
            assert cluster.state is ClusterState.STOPPED

        system = ActorSystem("mine")
        async with alone(diary, system=system):
            pass
        assert not system.is_stopping
        await system.shutdown()

    async def test_system_belongs_to_one_cluster(self, diary):
        async with alone(diary) as cluster:
            with pytest.raises(ConfigError, match="belongs to cluster 'shop' already"):
                alone(diary, system=cluster.system)

    async def test_member_id_is_unique_and_names_node(self, diary):
        ids = set()
        for _ in range(3):
            async with alone(diary, config=ClusterConfig(node_name="left-rack")) as cluster:
                assert re.fullmatch(r"left-rack\.[0-9A-HJKMNP-TV-Z]{26}", cluster.member_id)
                assert cluster.system.id == cluster.member_id
                ids.add(cluster.member_id)

        assert len(ids) == 3

    async def test_extensions_follow_cluster_lifecycle(self, diary):
        told = []

        class Extension:
            async def start(self, cluster):
                told.append(("start", await cluster.request("1", "slow", Say("a"))))

            async def stop(self):
                told.append(("stop", None))

        async with alone(diary, extensions=[Extension()]):
            assert told == [("start", ["a"])]

        assert told[-1] == ("stop", None)

    async def test_extension_adds_kinds_and_outlives_its_grains(self, diary):
        class Audit:
            def attach(self, cluster):
                return [ClusterKind("audit", Props.from_producer(lambda: Grain(diary)))]

            async def start(self, cluster):
                await cluster.request("1", "audit", Say("a"))

            async def stop(self):
                """Do nothing: the extension's grains keep running until the member has left."""

            async def detach(self):
                diary.events.append(("1", "detached"))

        async with alone(diary, extensions=[Audit()]):
            assert diary.of("1") == ["started", "a"]

        assert diary.of("1") == ["started", "a", "stopping", "stopped", "detached"]

    async def test_stuck_extension_blocks_no_others(self, diary):
        class Stuck:
            async def start(self, cluster):
                """Nothing to start."""

            async def stop(self):
                await asyncio.Event().wait()

        config = ClusterConfig(shutdown_timeout_s=0.2, lease=LEASE)
        with structlog.testing.capture_logs() as logs:
            async with asyncio.timeout(5), alone(diary, extensions=[Stuck()], config=config) as cluster:
                await cluster.request("1", "slow", Say("a"))

        assert diary.of("1") == ["started", "a", "stopping", "stopped"]
        assert ["Stuck" in log["what"] for log in logs if log["event"] == "stopping took too long"] == [True]


class TestBadInput:
    @pytest.mark.parametrize("name", ["", "Shop", "sh{op}", "x" * 49, "-shop"])
    async def test_invalid_cluster_name_is_rejected(self, diary, name):
        with pytest.raises(InvalidIdentityError, match="cluster name: got"):
            alone(diary, name=name)

    async def test_duplicate_kind_error_names_both(self, diary):
        one = ClusterKind("user", Props.from_producer(Diary))
        other = ClusterKind("user", Props.from_producer(dict))

        with pytest.raises(ConfigError, match=r"kind 'user' is registered twice:.*Diary.*dict"):
            alone(diary, kinds=[one, other])

    @pytest.mark.parametrize("kind", ["", "a\nb", "x" * 1025])
    async def test_invalid_kind_name_is_rejected(self, kind):
        with pytest.raises(InvalidIdentityError, match="kind: got"):
            ClusterKind(kind, Props.from_function(lambda context: None))

    @pytest.mark.parametrize(
        "option", [{"idle_timeout_s": 0}, {"max_active": 0}, {"mailbox_count_max": -1}, {"can_spawn": 5},
                   {"member_strategy": "near"}, {"member_strategy": RoundRobinStrategy}]
    )  # fmt: skip
    async def test_invalid_kind_option_is_rejected(self, option):
        with pytest.raises(ConfigError, match=f"kind 'user': {next(iter(option))}"):
            ClusterKind("user", Props.from_function(lambda context: None), **option)

    async def test_non_kind_is_rejected(self, diary):
        with pytest.raises(ConfigError, match=r"kinds: got 'user'"):
            alone(diary, kinds=["user"])

    async def test_any_kind_description_is_accepted(self):
        class Described:
            @staticmethod
            def cluster_kind():
                return ClusterKind("described", Props.from_function(lambda context: "yes"))

        async with alone(Diary(), kinds=[Described]) as cluster:
            assert cluster.get_kinds() == ["described"]
            assert await cluster.request("1", "described", "?") == "yes"

    async def test_client_without_provider_is_rejected(self, diary):
        with pytest.raises(ConfigError, match="a client needs a provider"):
            alone(diary, client=True)
        cluster = alone(diary)
        with pytest.raises(ConfigError, match="a client needs a provider"):
            await cluster.start_client()
        await cluster.shutdown()

    async def test_oversized_member_metadata_is_rejected(self, diary):
        proud = alone(diary, config=ClusterConfig(labels={"story": "once upon a time " * 20_000}))

        with pytest.raises(ConfigError, match=r"cannot join 'shop': its heartbeat has about \d+ bytes, .* is 262144"):
            await proud.start_member()

        assert proud.state is ClusterState.STOPPED

    async def test_message_limit_must_allow_gossip(self, diary):
        with pytest.raises(
            ConfigError, match=r"message_bytes_max is 100000; expected at least four times .*\(262144\)"
        ):
            alone(diary, remote=RemoteConfig(message_bytes_max=100_000))

    async def test_local_lookup_rejects_second_member(self, diary):
        agent = InMemoryAgent()
        network = MemorySite().network

        def member() -> Cluster:
            return alone(diary, provider=InMemoryProvider(agent), transport=network.transport())

        async with member() as first, member():
            with pytest.raises(ConfigError, match="has 2 members, and SingleNodeIdentityLookup"):
                await first.request("1", "slow", Say("a"))

    async def test_port_in_use_fails_cleanly(self, diary):
        def member(port: int) -> Cluster:
            return alone(diary, provider=InMemoryProvider(InMemoryAgent()), remote=RemoteConfig(port=port))

        async with member(0) as first:
            port = int(first.member.address.rpartition(":")[2])
            with pytest.raises(ConfigError, match=rf"127\.0\.0\.1:{port}"):
                await member(port).start_member()


class TestMembers:
    async def test_clusters_in_one_process_are_isolated(self, diary):
        site = MemorySite()
        async with (
            cluster_of(2, name="one", kinds=kinds(diary), messages=MESSAGES, site=site) as one,
            cluster_of(1, name="two", kinds=kinds(Diary()), messages=MESSAGES, site=site) as two,
        ):
            for cluster in (one, two):
                assert await cluster.members[0].request("1", "slow", Say(cluster.name)) == [cluster.name]
            assert len(one.members[0].member_list.members) == 2
            assert len(two.members[0].member_list.members) == 1

    async def test_topology_change_is_published(self, diary):
        async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES) as fixture:
            changes: list[TopologyChanged] = []
            fixture.members[0].system.event_stream.subscribe(TopologyChanged, changes.append)

            second = await fixture.add_member()
            id_ = second.member_id
            await until(lambda: changes)
            await fixture.leave(second)
            await until(lambda: len(changes) == 2)

            assert [m.id for m in changes[0].joined] == [m.id for m in changes[1].left] == [id_]

    @pytest.mark.gate
    async def test_deregistered_member_rejoins_with_new_id(self, diary):
        site = MemorySite()
        async with cluster_of(2, kinds=kinds(diary), messages=MESSAGES, client=True, site=site) as fixture:
            for number in range(20):
                await fixture.client.request(str(number), "slow", Say("a"))
            victim = fixture.members[0]
            before, address = victim.member_id, victim.member.address
            lost = {name.identity for name in victim.activations()}
            assert lost

            site.agent.evict("test", before)
            assert victim.state is ClusterState.REJOINING
            assert await victim.request("while-away", "slow", Say("a"), timeout=20.0) == ["a"]
            await until(lambda: victim.state is ClusterState.RUNNING)
            await fixture.agreed()

            assert victim.member_id != before
            assert victim.member.address == address
            for number in range(20):
                words = await fixture.client.request(str(number), "slow", Say("b"), timeout=20.0)
                assert words == (["b"] if str(number) in lost else ["a", "b"])
            assert all(diary.of(identity).count("stopped") == 1 for identity in lost)

    @pytest.mark.slow
    async def test_blocked_member_fences_then_deactivates_grains(self, diary):
        site = MemorySite()
        async with cluster_of(2, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            victim = fixture.members[0]
            for number in range(2_000):
                await victim.request(str(number), "slow", Say("a"))
            activator = victim._node.activator
            grains = activator.cells()
            assert len(grains) > 500

            with structlog.testing.capture_logs() as logged:
                site.agent.evict("test", victim.member_id)
                assert not any(grain.fence.is_open for grain in grains)
                steps = 0
                while activator.count:
                    steps += 1
                    await asyncio.sleep(0)

            assert steps >= len(grains) // TURNS_PER_STEP, "the loop was not held up"
            assert [line["activations"] for line in logged if line["event"] == "lost"] == [len(grains)]
            assert 1 <= sum(line["event"] == "activation dropped" for line in logged) <= 10

    @pytest.mark.gate
    async def test_health_status_follows_membership(self, diary):
        agent = InMemoryAgent()
        told = []

        class Probe:
            async def start(self, cluster):
                told.append(cluster.remote.health.status())

            async def stop(self):
                told.append(member.remote.health.status())

        member = alone(
            diary, provider=InMemoryProvider(agent), transport=MemorySite().network.transport(), extensions=[Probe()]
        )
        async with member:
            health = member.remote.health
            assert health.status() == SERVING

            agent.evict("shop", member.member_id)
            assert health.status() == NOT_SERVING
            await until(lambda: health.status() == SERVING)
            assert member.state is ClusterState.RUNNING

        assert told == [NOT_SERVING, NOT_SERVING]

    @pytest.mark.short_lease
    async def test_member_stops_if_rejoin_is_disabled(self, diary):
        site = MemorySite()
        async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            proud = await fixture.add_member(config=replace(ClusterConfig.for_tests(), rejoin=False))
            site.agent.evict("test", proud.member_id)

            async with asyncio.timeout(5):
                await proud.stopped
                await proud.system.shutdown_event.wait()

            assert proud.state is ClusterState.STOPPED
            fixture.members.remove(proud)
            await fixture.agreed()

    async def test_newer_member_wins_shared_address(self, diary):
        site = MemorySite()
        older, newer = (Member(f"ghost.01{letter * 24}", "127.0.0.1:9") for letter in "AB")
        async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            for ghost in (newer, older):
                site.agent.register("test", ghost)

            seen = fixture.members[0].member_list.members
            assert newer in seen
            assert older not in seen

    @pytest.mark.parametrize(("host", "warned"), [("10.0.0.9", True), ("127.0.0.1", False), ("[::1]", False)])
    async def test_loopback_only_member_is_reported(self, diary, host, warned):
        site = MemorySite()
        async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            with structlog.testing.capture_logs() as logs:
                site.agent.register("test", Member(f"far.01{'A' * 24}", f"{host}:9"))

            said = [log for log in logs if log["event"] == "others may not reach this member"]
            assert [(log["address"], log["peer"]) for log in said] == (
                [(fixture.members[0].member.address, f"{host}:9")] if warned else []
            )

    @pytest.mark.parametrize("as_client", [False, True])
    @pytest.mark.short_lease
    async def test_incompatible_member_fails_at_startup(self, diary, as_client):
        site = MemorySite()
        async with cluster_of(2, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            parts = site.parts()
            misfit = Cluster(
                name="test", provider=parts.provider, lookup=PartitionIdentityLookup(), transport=parts.transport,
                config=ClusterConfig(lease=LeaseConfig(ttl_s=7.0)),
            )  # fmt: skip

            with pytest.raises(HandshakeError, match=r"cannot join cluster 'test': settings: .*ttl=1 .*ttl=7 ") as info:
                await (misfit.start_client() if as_client else misfit.start_member())

            assert not info.value.retryable
            assert misfit.state is ClusterState.STOPPED
            await fixture.agreed()
            assert await fixture.members[0].request("1", "slow", Say("a")) == ["a"]

    @pytest.mark.gate
    @pytest.mark.parametrize("lookup", [PartitionIdentityLookup, None], ids=["partition", "database"])
    @pytest.mark.short_lease
    async def test_unreachable_process_cannot_join(self, diary, lookup, monkeypatch):
        monkeypatch.setattr("dbgrains.core.cluster.reachability.REACHED_WITHIN_S", 0.5)
        site = MemorySite(lookup=lookup)
        async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            parts = site.parts()
            walled = Cluster(
                name="test", provider=parts.provider, lookup=parts.lookup, transport=parts.transport,
                config=ClusterConfig.for_tests(), remote=RemoteConfig(advertised_port=9),
            )  # fmt: skip

            with pytest.raises(UnreachableError, match=r"none of them can connect to its address 127\.0\.0\.1:9"):
                await walled.start_member()

            await fixture.agreed()

    async def test_client_survives_changed_lease_settings(self, diary):
        site = MemorySite()
        lease = replace(ClusterConfig.for_tests().lease, sweep_grace_s=2.0)
        async with cluster_of(1, client=True, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            await fixture.client.request("1", "slow", Say("a"))
            await fixture.leave(fixture.members[0])

            await fixture.add_member(config=replace(ClusterConfig.for_tests(), lease=replace(lease, margin_s=0.3)))

            await until(lambda: fixture.client.members)
            assert await fixture.client.request("2", "slow", Say("b")) == ["b"]

    async def test_protocol_mismatch_is_rejected(self, diary, monkeypatch):
        site = MemorySite()
        async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            there = fixture.members[0]
            parts = site.parts()
            newer = Cluster(
                name="test", provider=parts.provider, lookup=parts.lookup, transport=parts.transport,
                config=ClusterConfig.for_tests(),
            )  # fmt: skip
            monkeypatch.setattr("dbgrains.core.cluster.join.Hello", partial(Hello, protocol_min=8, protocol_max=9))

            with pytest.raises(HandshakeError) as info:
                await newer.start_member()

            reason = str(info.value)
            assert f"{there.member_id} at {there.member.address} speaks version 1" in reason
            assert f"{newer.system.id} at {newer.system.address} speaks versions 8 to 9" in reason
            await fixture.agreed()
            assert await there.request("1", "slow", Say("a")) == ["a"]

    async def test_lone_starter_leaves_if_older_members_reject_it(self, diary):
        site, elsewhere = MemorySite(), InMemoryAgent()
        async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            parts = site.parts()
            misfit = Cluster(
                name="test", provider=InMemoryProvider(elsewhere), lookup=parts.lookup, transport=parts.transport,
                config=ClusterConfig(lease=LeaseConfig(ttl_s=7.0)),
            )  # fmt: skip
            await misfit.start_member()

            elsewhere.register("test", fixture.members[0].member)

            async with asyncio.timeout(5):
                await misfit.stopped
            assert await fixture.members[0].request("1", "slow", Say("a")) == ["a"]

    async def test_duplicate_address_fails_at_startup(self, diary):
        agent = InMemoryAgent()

        def member(port: int | None = None) -> Cluster:
            return alone(
                diary, provider=InMemoryProvider(agent), lookup=PartitionIdentityLookup(),
                remote=RemoteConfig(advertised_port=port),
            )  # fmt: skip

        async with member() as first:
            address = first.member.address
            with pytest.raises(ConfigError, match=f"cannot advertise {address}.*{first.member_id} at"):
                await member(int(address.rpartition(":")[2])).start_member()

            assert agent.members("shop") == (first.member,)
            assert await first.request("1", "slow", Say("a")) == ["a"]

    async def test_client_survives_incompatible_member(self, diary):
        site = MemorySite()
        async with cluster_of(1, client=True, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
            client = fixture.client
            parts = site.parts()
            misfit = Cluster(
                name="test", provider=parts.provider, lookup=parts.lookup, transport=parts.transport,
                config=ClusterConfig(lease=LeaseConfig(ttl_s=7.0)),
            )  # fmt: skip

            with pytest.raises(HandshakeError):
                await misfit.start_member()

            assert client.state is ClusterState.RUNNING
            assert await client.request("1", "slow", Say("a")) == ["a"]


class TestLeaving:
    async def test_running_turn_may_finish(self, diary):
        async with fixture_in("client", diary) as fixture:
            waiting = asyncio.create_task(fixture.client.request("1", "slow", Wait("w")))
            await until(lambda: diary.waiting)
            owner = fixture.owner_of("1", "slow")
            leaving = asyncio.create_task(fixture.leave(owner))
            await until(lambda: owner._node.activator.stopping.count == 1)
            assert not leaving.done()

            diary.door.set()

            assert await waiting == "w"
            await leaving
            assert diary.of("1") == ["started", "w", "w done", "stopping", "stopped"]

    async def test_queued_requests_run_elsewhere(self, diary):
        async with fixture_in("client", diary) as fixture:
            waiting = asyncio.create_task(fixture.client.request("1", "slow", Wait("w")))
            await until(lambda: diary.waiting)
            rest = [asyncio.create_task(fixture.client.request("1", "slow", Say(str(n)))) for n in range(5)]
            await until(lambda: diary.queued("1") == 5)
            owner = fixture.owner_of("1", "slow")
            leaving = asyncio.create_task(fixture.leave(owner))
            await until(lambda: owner._node.activator.stopping.count == 1)
            diary.door.set()

            assert await waiting == "w"
            await leaving
            assert (await asyncio.gather(*rest))[-1] == ["0", "1", "2", "3", "4"]

    @pytest.mark.gate
    async def test_stuck_turn_is_cancelled_within_budget(self, diary):
        async with fixture_in("alone", diary, config={"shutdown_timeout_s": 0.6}) as fixture:
            waiting = asyncio.create_task(fixture.members[0].request("1", "slow", Wait("w")))
            await until(lambda: diary.waiting)
            began = time.monotonic()
            await fixture.members[0].shutdown()

            assert time.monotonic() - began < 3
            with pytest.raises(RequestCancelledError) as info:
                await waiting
            assert info.value.outcome is Outcome.MAY_HAVE_RUN
            assert "stopped" in diary.of("1")

    @pytest.mark.gate
    async def test_uncancellable_turn_blocks_no_others(self, diary):
        async def stubborn(context) -> None:
            while not diary.door.is_set():
                try:
                    await diary.door.wait()
                except asyncio.CancelledError:
                    continue

        diary.on_stopping = stubborn
        try:
            async with fixture_in("alone", diary, config={"shutdown_timeout_s": 0.5}) as fixture:
                await fixture.members[0].request("1", "slow", Say("a"))
                began = time.monotonic()
                await fixture.members[0].shutdown()
                assert time.monotonic() - began < 4
        finally:
            diary.door.set()

    @pytest.mark.gate
    async def test_many_activations_are_released(self, diary):
        async with fixture_in("member", diary) as fixture:
            first, second = fixture.members
            await asyncio.gather(*(first.request(str(n), "slow", Say("a")) for n in range(600)))

            await fixture.leave(second)
            assert await first.request("0", "slow", Self())
            assert all([await first.lookup.find(name) is not None for name in first.activations()])
            stopped = sum(1 for _, event in diary.events if event == "stopped")

        assert stopped > 100
        assert sum(1 for _, event in diary.events if event == "stopped") == sum(
            1 for _, event in diary.events if event == "started"
        )

    async def test_shutdown_fails_unplaced_requests(self, diary):
        async with fixture_in("member", diary) as fixture:
            member = fixture.members[0]
            waiting = asyncio.create_task(member.request("1", "nobody-hosts-this", Say("a"), timeout=60.0))
            await until(lambda: member._node.dispatcher.routes)

        with pytest.raises((ClusterNotRunningError, RequestError)):
            await waiting

    async def test_send_to_stopped_grain_is_rejected(self, diary):
        async with fixture_in("alone", diary) as fixture:
            caller = fixture.members[0]
            pid = await caller.get("1", "slow")
            assert await caller.system.root.request_async(pid, Say("by pid")) == ["by pid"]
            for cell in caller._node.activator.cells():
                cell.deactivate()
            await until(lambda: "stopped" in diary.of("1"))

            with pytest.raises(NotHereError):
                await caller.system.root.request_async(pid, Say("too late"))


async def _waited(milestone) -> None:
    await milestone


@pytest.mark.thorough
@pytest.mark.parametrize("part", ["lookup", "provider"])
async def test_rejected_shared_component_stays_running(part):
    class Echo(dbgrains.Grain):
        async def ping(self) -> int:
            return 1

    with RedisServer() as redis:
        shared = PartitionIdentityLookup() if part == "lookup" else RedisProvider(redis.url)
        make = partial(Cluster, "shop", kinds=[Echo], redis=redis.url, **{part: shared})
        async with make() as first:
            for _ in range(2):  # a stopped component could be restarted
                with pytest.raises(AlreadyStartedError):
                    await make().start_member()

            assert await first.grain(Echo, "a").ping() == 1
