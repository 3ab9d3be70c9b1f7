"""Sentinel and Redis Cluster, with real servers that are killed, promoted and resharded under a storage."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest
from redis.crc import key_slot
from structlog.testing import capture_logs

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.cli.doctor.command import examine
from dbgrains.cli.observer import Address
from dbgrains.errors import StorageConfigError, StorageUnavailableError
from dbgrains.interfaces.state_store import KeyRange, MapWrite, Write
from dbgrains.jobs.queue.store import ReminderChange
from dbgrains.lookups.db.storage import (
    Claimed,
    LeaseCode,
    LeaseReply,
    LeaseTerms,
    Quarantined,
    ReassertCode,
    SaveCode,
)
from dbgrains.model.identity import shard_of
from dbgrains.testing.redis_server import DebianRedis, EmbeddedRedis, RedisServer, embedded_binary
from tests.integration.support.redis_storage import OPEN, once_available, storage_on
from tests.support.claims import claim, generation_of
from tests.support.redis_deployments import ClusterServers, SentinelServers
from tests.support.redis_servers import Redis62, needs_redis, needs_redis_62
from tests.support.waiting import until

pytestmark = [pytest.mark.timeout(120), pytest.mark.thorough]

BINARIES = [
    pytest.param(None, id="valkey"),
    pytest.param(DebianRedis.binary(), id="redis", marks=needs_redis),
]
REDIS_62 = pytest.param(Redis62.binary(), id="redis-6.2", marks=needs_redis_62)
"""Without a cluster: how these tests lay one out needs settings and commands of 7.0."""
CLOSING = LeaseTerms(ttl_s=3600, gap_s=3600, quarantine_s=600)
"""Shards that stay closed once their history broke."""


def has_options(binary: str | None) -> dict[str, Any]:
    return {"binary": binary or embedded_binary()}


def examined(*servers: str) -> set[str]:
    """The checks that `doctor` runs on these servers."""
    checks = ("version", "role", "latency", "persistence", "eviction", "memory", "clock")
    return {f"{server} {check}" for server in servers for check in checks}


@pytest.fixture(scope="module", params=BINARIES)
def shared_cluster(request: pytest.FixtureRequest) -> Iterator[ClusterServers]:
    with ClusterServers(**has_options(request.param)) as servers:
        yield servers


class TestSentinel:
    """A primary with one replica and three Sentinels."""

    @pytest.fixture(params=[*BINARIES, REDIS_62])
    def servers(self, request: pytest.FixtureRequest) -> Iterator[SentinelServers]:
        with SentinelServers(**has_options(request.param)) as servers:
            yield servers

    async def test_doctor_checks_primary(self, servers: SentinelServers):
        findings = await examine(Address(redis_url=servers.url, cluster="", timeout_s=30.0))

        primary = f"redis://127.0.0.1:{servers.primary().port}/0"
        assert {one.check for one in findings if one.check.startswith("redis")} == examined(primary)
        [role] = [one for one in findings if one.check == f"{primary} role"]
        assert (role.status, role.found) == ("ok", "primary with 1 replicas")

    async def test_promotion_is_followed_as_possible_loss(self, servers: SentinelServers):
        before = servers.primary()
        async with storage_on(servers.url, timeout_s=0.5) as storage:
            joined = await storage.join(0, "b", "n", "b:1", 0)
            assert isinstance((await claim(storage, ("k/a", 1)))[0], Claimed)
            await replicated(servers)
            storage._quarantine_us = 600_000_000  # from here on a break closes the shard

            with capture_logs() as logs:
                before.kill()
                after = await asyncio.to_thread(servers.wait_for_promotion, before)
                renewed = await once_available(lambda: renew(storage, "a", joined))
                await storage.renew(0, "b", "n", token_seen=0, generation=joined.generation, more=False)
                [reply] = await claim(storage, ("k/b", 1), member="b")

        assert renewed.code is LeaseCode.REGEN
        assert renewed.generation > joined.generation
        assert isinstance(reply, Quarantined)
        named = [log for log in logs if log["event"] == "the sentinels name another redis primary"]
        assert [log["server"] for log in named] == [f"redis://127.0.0.1:{after.port}/0"]

    async def test_owner_restores_unreplicated_grant(self, servers: SentinelServers):
        before = servers.primary()
        async with storage_on(servers.url, timeout_s=0.5) as storage:
            joined = await storage.join(0, "b", "n", "b:1", 0)
            await storage.lookup(0, ["k/a"])  # existing connections stay open
            await replicated(servers)
            await asyncio.to_thread(servers.cut_replication)
            [granted] = await once_available(lambda: claim(storage, ("k/a", 1)))
            assert isinstance(granted, Claimed)
            storage._quarantine_us = 600_000_000
            before.kill()
            await asyncio.to_thread(servers.wait_for_promotion, before)

            await once_available(lambda: renew(storage, "a", joined))
            await renew(storage, "b", joined)
            assert await storage.lookup(0, ["k/a"]) == [None]
            [refused] = await once_available(lambda: claim(storage, ("k/a", 1), member="b"))
            tokens, generation = [("k/a", granted.token)], await generation_of(storage)
            codes = await storage.reassert(0, "a", "n", 2, tokens, generation=generation, restore=True)
            [found] = await storage.lookup(0, ["k/a"])

        assert isinstance(refused, Quarantined)
        assert codes == [ReassertCode.RESTORED]
        assert found is not None
        assert (found.member_id, found.token) == ("a", granted.token)  # type: ignore[union-attr]

    async def test_paused_primary_is_abandoned(self, servers: SentinelServers):
        before = servers.primary()
        async with storage_on(servers.url, timeout_s=0.5) as storage:
            before.pause()
            try:
                after = await asyncio.to_thread(servers.wait_for_promotion, before)
                await once_available(lambda: storage.join(0, "c", "n", "c:1", 0))
            finally:
                before.resume()
            for _ in range(20):
                await storage.join(0, "c", "n", "c:1", 0)

        assert "c" in after.reply_to("HKEYS", "{dg:shop:0}:L")

    async def test_manual_primary_is_followed_despite_epoch_reset(self, servers: SentinelServers):
        before, after = servers.servers
        servers.sentinels[0].reply_to("SENTINEL", "FAILOVER", servers.name)  # so that the epoch is not the first
        assert await asyncio.to_thread(servers.wait_for_promotion, before) is after
        async with storage_on(servers.url, timeout_s=0.5) as storage:
            await asyncio.to_thread(set_up_anew, servers, servers.sentinels, before)

            async def has_moved() -> bool:
                await once_available(lambda: storage.join(0, "c", "n", "c:1", 0))
                return "c" in before.reply_to("HKEYS", "{dg:shop:0}:L")

            await until(has_moved, 20)

    async def test_partitioned_sentinel_is_ignored(self, servers: SentinelServers):
        before = servers.primary()
        servers.sentinels[0].reply_to("SENTINEL", "FAILOVER", servers.name)
        after = await asyncio.to_thread(servers.wait_for_promotion, before)
        with capture_logs() as logs:
            async with storage_on(servers.url, timeout_s=0.5) as storage:
                for sentinel in servers.sentinels[1:]:
                    sentinel.kill()
                await asyncio.to_thread(set_up_anew, servers, servers.sentinels[:1], before)

                await until(lambda: any("not followed yet" in log["event"] for log in logs), 20)
                await once_available(lambda: storage.join(0, "c", "n", "c:1", 0))

        assert "c" in after.reply_to("HKEYS", "{dg:shop:0}:L")
        [doubt] = [log for log in logs if "not followed yet" in log["event"]]
        assert "no Sentinel that names it reaches most of the others" in doubt["reason"]

    async def test_one_sentinel_is_enough_to_start(self, servers: SentinelServers):
        servers.sentinels[0].kill()
        servers.sentinels[1].pause()
        try:
            async with storage_on(servers.url, timeout_s=0.5) as storage:
                assert storage.shards == 1
        finally:
            servers.sentinels[1].resume()

    async def test_sentinel_errors_are_explained(self, servers: SentinelServers):
        with pytest.raises(StorageConfigError, match=r"knows a primary named 'other'.*sentinel monitor"):
            await start_on(servers.url.replace("/shop", "/other"))
        with pytest.raises(StorageConfigError, match=r"is a Sentinel.*redis\+sentinel://127\.0\.0\.1:\d+/NAME"):
            await start_on(f"redis://127.0.0.1:{servers.sentinels[0].port}")
        for sentinel in servers.sentinels:
            sentinel.kill()
        with pytest.raises(StorageUnavailableError, match=r"no Sentinel says where.*refused.*attempt 3/3"):
            await start_on(servers.url)

    async def test_write_confirmation_requires_replica(self, servers: SentinelServers):
        [replica] = [server for server in servers.servers if server is not servers.primary()]
        async with storage_on(servers.url, timeout_s=1.0, durability="replicated") as storage:
            [granted] = await claim(storage, ("k/a", 1))
            assert isinstance(granted, Claimed)

            saved = await storage.write(0, "k/a", "a", granted.token, 0, Write({"": b"one"}))
            there = replica.reply_to("HGET", "{dg:shop:0}:S:k/a", "d")
            replica.pause()
            try:
                write = Write({"": b"two"})
                with pytest.raises(StorageUnavailableError, match="no replica has confirmed"):
                    await storage.write(0, "k/a", "a", granted.token, 1, write)
                async with storage_on(servers.url, timeout_s=1.0, durability="replicated") as on_new_connection:
                    with pytest.raises(StorageUnavailableError, match="no replica has confirmed"):
                        await on_new_connection.write(0, "k/a", "a", granted.token, 1, write)
            finally:
                replica.resume()

        assert (saved.code, saved.version) == (SaveCode.OK, 1)
        assert there == "one"


class TestCluster:
    """Three primaries; where one of them dies, each with a replica."""

    @pytest.fixture
    def servers(self, shared_cluster: ClusterServers) -> ClusterServers:
        return shared_cluster

    @pytest.fixture(params=BINARIES)
    def with_replicas(self, request: pytest.FixtureRequest) -> Iterator[ClusterServers]:
        with ClusterServers(replicas=1, **has_options(request.param)) as servers:
            yield servers

    async def test_doctor_examines_every_primary(self, servers: ClusterServers):
        findings = await examine(Address(redis_url=servers.url, cluster="", timeout_s=30.0))

        primaries = [f"redis://127.0.0.1:{server.port}/0" for server in servers.servers]
        assert {one.check for one in findings if one.check.startswith("redis")} == examined(*primaries)
        assert all(one.status == "ok" for one in findings if one.check.endswith((" role", " version"))), findings

    @pytest.mark.parametrize("has_failed", [False, True])
    @pytest.mark.parametrize(("shards", "place"), [(1, 0), (1, 5), (1, 16), (64, 0), (64, 5)])
    async def test_reminders_survive_loss_of_layout(self, servers: ClusterServers, shards, place, has_failed):
        """Before 0.7.0, the partition lookup's default was one shard."""
        cluster = f"lost-{shards}-{place}-{has_failed:d}"
        grain = next(f"k/{number}" for number in range(999) if shard_of(f"k/{number}", 64) == place)
        await (old := RedisReminderStore(servers.url, shards=shards)).start(cluster)
        stored = await old.set(grain, "ring", "plan", due_us=1, delay_us=0, keep=False)
        if has_failed:
            await old.change(place % old.queues, [ReminderChange(stored, stored, at_us=None)])
        await old.stop()
        key = f"dg:{cluster}:cfg"
        servers.server_of(key_slot(key.encode())).reply_to("DEL", key)

        await (new := RedisReminderStore(servers.url)).start(cluster)
        found = await new.of_grain(grain)
        await new.stop()

        assert [one.name for one in found] == ["ring"]
        assert shards == 1 or new.queues == old.queues

    async def test_operations_work_across_primaries(self, servers: ClusterServers):
        async with storage_on(servers.url, cluster="spread", joined=False) as storage:
            assert storage.shards == 64
            for shard in range(storage.shards):
                joined = await storage.join(shard, "a", "n", "a:1", 0)
                [claimed] = await claim(storage, ("k/}{a", 1), shard=shard)
                assert isinstance(claimed, Claimed)
                await storage.renew(shard, "a", "n", token_seen=0, generation=joined.generation, more=True)
                tokens = [("k/}{a", claimed.token)]
                assert await storage.reassert(shard, "a", "n", 2, tokens, generation=joined.generation, restore=True)
                write = Write({"": b"x", "v": b"1"}, {"m": MapWrite({b"}{": b"2"})})
                assert (await storage.write(shard, "k/}{a", "a", claimed.token, 0, write)).version == 1
                assert (await storage.open(shard, "k/}{a")).values == {"": b"x", "v": b"1"}
                assert await storage.read(shard, "k/}{a", "m", [b"}{"]) == [b"2"]
                assert await storage.scan(shard, "k/}{a", "m", KeyRange(), 9) == [(b"}{", b"2")]
                assert await storage.count(shard, "k/}{a", "m", KeyRange()) == 1
                assert (await storage.records_of(shard, "a", 0))[1] == [("k/}{a", claimed.token)]
                assert await storage.expired_members(shard, 0.0) == []
                await storage.sweep(shard, "b", 0.0)
                assert await storage.kill(shard, ["a"], None)
                assert not await storage.retire(shard, "b", "n")
                assert await storage.leave(shard, "a", "n")

        keys = [server.reply_to("DBSIZE") for server in servers.servers]
        assert min(keys) > 64 / 3 / 2

    async def test_moved_slot_is_followed_as_possible_loss(self, servers: ClusterServers):
        async with storage_on(servers.url, cluster="moved", shards=1) as storage:
            slot = key_slot(b"{dg:moved:0}:M")
            before = servers.server_of(slot)
            [target, *_] = [server for server in servers.servers if server is not before]
            joined = await storage.join(0, "a", "n", "a:1", 0)
            [claimed] = await claim(storage, ("k/a", 1))
            assert isinstance(claimed, Claimed)

            await asyncio.to_thread(servers.move_slot, slot, target)
            renewed = await renew(storage, "a", joined)
            [found] = await storage.lookup(0, ["k/a"])

        assert renewed.code is LeaseCode.REGEN
        assert found is not None
        assert found.token == claimed.token  # type: ignore[union-attr]

    async def test_map_clear_is_atomic_during_migration(self, servers):
        async with storage_on(servers.url, cluster="whole", shards=1) as storage:
            slot = key_slot(b"{dg:whole:0}:M")
            source = servers.server_of(slot)
            [target, *_] = [server for server in servers.servers if server is not source]
            [claimed] = await claim(storage, ("k/a", 1))
            await storage.write(0, "k/a", "a", claimed.token, 0, Write(maps={"stock": MapWrite({b"a": b"100"})}))
            ids = {server: server.reply_to("CLUSTER", "MYID") for server in (source, target)}
            target.reply_to("CLUSTER", "SETSLOT", str(slot), "IMPORTING", ids[source])
            source.reply_to("CLUSTER", "SETSLOT", str(slot), "MIGRATING", ids[target])
            keys = source.reply_to("CLUSTER", "GETKEYSINSLOT", str(slot), "100")
            renamed = Write(maps={"stock": MapWrite({b"a": None, b"b": b"100"})})

            with pytest.raises(StorageUnavailableError, match="a slot is being moved"):
                await storage.write(0, "k/a", "a", claimed.token, 1, renamed)

            assert source.reply_to("CLUSTER", "GETKEYSINSLOT", str(slot), "100") == keys
            for server in (target, source):
                server.reply_to("CLUSTER", "SETSLOT", str(slot), "STABLE")
            assert (await storage.write(0, "k/a", "a", claimed.token, 1, renamed)).code is SaveCode.OK

    async def test_migrating_slot_is_redirected(self, servers: ClusterServers):
        async with storage_on(servers.url, cluster="asked", shards=1) as storage:
            slot = key_slot(b"{dg:asked:0}:M")
            source = servers.server_of(slot)
            [target, *_] = [server for server in servers.servers if server is not source]
            [claimed] = await claim(storage, ("k/a", 1))
            assert isinstance(claimed, Claimed)
            ids = {server: server.reply_to("CLUSTER", "MYID") for server in (source, target)}
            target.reply_to("CLUSTER", "SETSLOT", str(slot), "IMPORTING", ids[source])
            source.reply_to("CLUSTER", "SETSLOT", str(slot), "MIGRATING", ids[target])
            keys = source.reply_to("CLUSTER", "GETKEYSINSLOT", str(slot), "100")

            [refused] = await claim(storage, ("k/new", 2))
            assert isinstance(refused, Quarantined)
            assert "a slot is being moved" in refused.reason
            saving = asyncio.create_task(storage.write(0, "k/a", "a", claimed.token, 0, Write({"": b"5"})))
            await until(lambda: "write" in storage.operations)  # and was rejected: its second key is new
            assert source.reply_to("MIGRATE", "127.0.0.1", str(target.port), "", "0", "5000", "KEYS", *keys) == "OK"
            assert (await storage.open(0, "k/a")).version == 0
            [found] = await storage.lookup(0, ["k/a"])
            for server in (target, source):
                server.reply_to("CLUSTER", "SETSLOT", str(slot), "NODE", ids[target])
            saved = await saving

        assert saved.code is SaveCode.OK
        assert found is not None
        assert found.token == claimed.token  # type: ignore[union-attr]

    async def test_shards_resume_after_promotion(self, with_replicas: ClusterServers):
        servers = with_replicas
        async with storage_on(servers.url, joined=False) as storage:
            generations = {n: (await storage.join(n, "a", "n", "a:1", 0)).generation for n in range(storage.shards)}
            victim = servers.servers[0]
            there = [n for n in generations if servers.server_of(key_slot(f"{{dg:shop:{n}}}:M".encode())) is victim]
            elsewhere = sorted(generations.keys() - there)
            assert there
            victim.kill()
            rounds = 0

            async def renewed(shard: int) -> LeaseReply:
                return await storage.renew(shard, "a", "n", token_seen=0, generation=generations[shard], more=False)

            waiting = asyncio.gather(*(once_available(lambda n=n: renewed(n), 30) for n in there))
            while not waiting.done():
                replies = await asyncio.gather(*map(renewed, elsewhere))
                assert {reply.code for reply in replies} == {LeaseCode.OK}
                rounds += 1
                await asyncio.sleep(0.02)
            codes = {reply.code for reply in await waiting}

        assert codes <= {LeaseCode.REGEN, LeaseCode.LOST_DATA}  # a row may not have been replicated yet
        assert rounds > 3  # none of the others waited for it

    @pytest.mark.parametrize("binary", BINARIES)
    async def test_recreated_cluster_is_found(self, binary: str | None):
        with ClusterServers(**has_options(binary)) as servers:
            for server in servers.servers:
                server.reply_to("CLUSTER", "BUMPEPOCH")  # as each fail-over does
            async with storage_on(servers.url, joined=False) as storage:
                gone, *others = servers.servers
                gone.kill()
                await asyncio.to_thread(servers.make_anew, others)

                for shard in range(storage.shards):
                    await once_available(lambda n=shard: storage.join(n, "a", "n", "a:1", 0), 20)

    @pytest.mark.parametrize("binary", BINARIES)
    @pytest.mark.parametrize("preferred", ["hostname", "unknown-endpoint"])
    async def test_preferred_endpoint_type_is_used(self, preferred: str, binary: str | None):
        options = {
            "cluster-announce-ip": "127.0.0.2",  # nothing listens there
            "cluster-announce-hostname": "localhost",
            "cluster-preferred-endpoint-type": preferred,
        }
        with ClusterServers(primaries=1, options=options, **has_options(binary)) as servers:
            async with storage_on(f"redis+cluster://localhost:{servers.servers[0].port}") as storage:
                [claimed] = await claim(storage, ("k/a", 1))

        assert isinstance(claimed, Claimed)

    async def test_non_cluster_server_is_reported(self, servers: ClusterServers):
        async with EmbeddedRedis() as single:
            url = f"redis+cluster://127.0.0.1:{single.port}"
            with pytest.raises(StorageConfigError, match=r"is not a node of a Redis Cluster; use redis://"):
                await start_on(url)
        port = servers.servers[0].port
        with pytest.raises(StorageConfigError, match=rf"is in cluster mode.*redis\+cluster://127\.0\.0\.1:{port}"):
            await start_on(f"redis://127.0.0.1:{port}")
        with pytest.raises(StorageUnavailableError, match="refused"):
            await start_on("redis+cluster://127.0.0.1:1")

    async def test_one_seed_of_several_is_enough(self, servers: ClusterServers):
        port = servers.servers[2].port
        async with storage_on(f"redis+cluster://127.0.0.1:1,127.0.0.1:{port}", cluster="seed") as storage:
            assert storage.shards == 64

    async def test_evicting_node_is_rejected(self, servers: ClusterServers):
        servers.servers[1].reply_to("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        try:
            with pytest.raises(StorageConfigError, match="allkeys-lru"):
                await start_on(servers.url)
        finally:
            servers.servers[1].reply_to("CONFIG", "SET", "maxmemory-policy", "noeviction")


def set_up_anew(servers: SentinelServers, sentinels: Sequence[RedisServer], primary: RedisServer) -> None:
    """Point the Sentinels at a new primary, as an operator does in a manual failover."""
    for sentinel in sentinels:
        sentinel.reply_to("SENTINEL", "REMOVE", servers.name)
    primary.reply_to("REPLICAOF", "NO", "ONE")
    for sentinel in sentinels:
        sentinel.reply_to("SENTINEL", "MONITOR", servers.name, "127.0.0.1", str(primary.port), "2")


async def renew(storage: RedisIdentityStorage, member: str, joined: LeaseReply) -> LeaseReply:
    return await storage.renew(0, member, "n", token_seen=0, generation=joined.generation, more=False)


async def replicated(servers: SentinelServers) -> None:
    """Wait until the replicas have all that the primary has."""
    async with asyncio.timeout(10):
        while len(set(map(offset, servers.servers))) > 1:
            await asyncio.sleep(0.01)


def offset(server: RedisServer) -> str:
    lines = server.reply_to("INFO", "replication").splitlines()
    wanted = "master_repl_offset:" if any("role:master" in line for line in lines) else "slave_repl_offset:"
    return next(line for line in lines if line.startswith(wanted)).partition(":")[2]


async def start_on(url: str) -> None:
    """Start a storage that is expected not to start."""
    async with not_started(url):
        pass


@pytest.mark.parametrize("scheme", ["redis+sentinel", "redis+cluster"])
async def test_quarantine_too_short_for_old_primary_warns(scheme: str):
    storage = RedisIdentityStorage(f"{scheme}://127.0.0.1:1{'/shop' if scheme == 'redis+sentinel' else ''}")

    with capture_logs() as logs, pytest.raises(StorageUnavailableError):
        await storage.start("shop", LeaseTerms(ttl_s=5, gap_s=1, quarantine_s=5), operation_timeout_s=0.1)

    assert "quarantine_s is 5, ttl_s 5" in logs[0]["detail"]


@pytest.mark.parametrize(
    ("url", "quarantine_s", "warned"),
    [
        ("redis+sentinel://127.0.0.1:1/shop", 4, True),
        ("redis+cluster://127.0.0.1:1", 4, True),
        ("redis+cluster://127.0.0.1:1", 5, False),
        ("redis://127.0.0.1:1", 4, False),
    ],
)
async def test_quarantine_too_short_for_discovery_warns(url: str, quarantine_s: float, warned: bool):
    with capture_logs() as logs, pytest.raises(StorageUnavailableError):
        await RedisIdentityStorage(url).start(
            "shop", LeaseTerms(ttl_s=3, gap_s=1, quarantine_s=quarantine_s), operation_timeout_s=0.1
        )

    assert any("may need to find a new redis" in log["event"] for log in logs) is warned


@asynccontextmanager
async def not_started(url: str) -> AsyncIterator[RedisIdentityStorage]:
    storage = RedisIdentityStorage(url)
    try:
        await storage.start("shop", OPEN, operation_timeout_s=0.5)
        yield storage
    finally:
        await storage.stop()
