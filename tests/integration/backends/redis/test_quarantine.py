"""When an empty Redis shortens its quarantine, and how a failover is detected where scripts cannot call INFO."""

from contextlib import asynccontextmanager

import pytest

from dbgrains import Cluster, Grain, PartitionIdentityLookup
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.redis.client.url import is_loopback, parse_deployment
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.lookups.db.storage import Claimed, LeaseCode, LeaseTerms, Quarantined, ReassertCode
from dbgrains.testing.redis_server import EmbeddedRedis
from dbgrains.testing.waiting import until

pytestmark = pytest.mark.slow

TERMS = LeaseTerms(ttl_s=60, gap_s=30, quarantine_s=100)

NO_EVICTION = "CONFIG SET maxmemory-policy noeviction"


class Greeter(Grain):
    async def greet(self) -> str:
        return "hello"


@asynccontextmanager
async def started(storage, terms=TERMS, cluster="shop"):
    await storage.start(cluster, terms, operation_timeout_s=5)
    try:
        yield storage
    finally:
        await storage.stop()


async def first_wait_s(url, terms=TERMS, cluster="shop", token_seen=0):
    async with started(RedisIdentityStorage(url), terms, cluster) as storage:
        reply = await storage.join(0, "new.1", "n", "new:1", token_seen)
    return pytest.approx(reply.open_at - reply.now, abs=0.001)


def without_info(server):
    server.reply_to("ACL", "SETUSER", "shop", "on", ">secret", "~*", "+@all", "-info")
    return f"redis://shop:secret@127.0.0.1:{server.port}"


@pytest.fixture
def created():
    with EmbeddedRedis(skip_quarantine=True) as server:
        yield server


@pytest.mark.parametrize("lookup", [lambda: None, PartitionIdentityLookup], ids=["database", "partition"])
async def test_new_server_shortens_quarantine(created, lookup):
    async with Cluster("shop", kinds=[Greeter], redis=created.url, lookup=lookup()) as cluster:
        assert await cluster.grain(Greeter, "ada", timeout=5).greet() == "hello"


@pytest.mark.parametrize(
    "commands",
    [
        ["FLUSHALL"],
        ["FLUSHDB"],
        ["SWAPDB 0 1"],
        ["FLUSHALL", "CONFIG RESETSTAT"],
        ["REPLICAOF 127.0.0.1 {port}", "REPLICAOF NO ONE"],
        ["SET a b", "CONFIG SET maxmemory-policy allkeys-lru maxmemory 1", "CONFIG SET maxmemory 0", NO_EVICTION],
        ["HSET {{dg:shop:0}}:L old.1 lease"],
    ],
    ids=["flushall", "flushdb", "swapdb", "hidden flush", "promotion", "eviction", "lease without history"],
)  # fmt: skip
async def test_possible_data_loss_needs_full_quarantine(created, commands):
    assert await first_wait_s(created.url, cluster="other") == 0
    for command in commands:
        created.reply_to(*command.format(port=created.port).split())

    assert await first_wait_s(created.url) == TERMS.quarantine_s


async def test_restart_ends_exemption(created):
    created.restart()

    assert (await first_wait_s(created.url)).expected > TERMS.quarantine_s - 20


async def test_hidden_info_needs_full_quarantine(created):
    assert await first_wait_s(without_info(created)) == TERMS.quarantine_s


async def test_earlier_member_needs_full_quarantine(created):
    assert await first_wait_s(created.url, token_seen=7) == TERMS.quarantine_s


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("redis://localhost", True),
        ("redis://[::1]", True),
        ("unix:///run/redis.sock", True),
        ("redis://10.0.0.1", False),
        ("redis://localhost.example.com", False),
        ("redis+sentinel://localhost/shop", False),
        ("redis+cluster://localhost", False),
    ],
)
def test_only_single_local_server_is_loopback(url, expected):
    assert is_loopback(parse_deployment(url)) is expected


async def test_uptime_applies_until_earlier_member_renews():
    terms = LeaseTerms(ttl_s=3, gap_s=2, quarantine_s=3)
    async with EmbeddedRedis() as server, started(RedisIdentityStorage(server.url), terms) as storage:
        await until(lambda: int(server.reply_to("INFO").partition("uptime_in_seconds:")[2].split()[0]) >= 2)

        new = await storage.join(0, "new.1", "n", "new:1", 0)
        old = await storage.renew(0, "old.1", "n", token_seen=7, generation=7, more=False)

    assert new.open_at - new.now == pytest.approx(terms.gap_s, abs=0.001)
    assert old.open_at - new.now == pytest.approx(terms.quarantine_s, abs=0.001)


@pytest.mark.parametrize("backend", ["redis", "memory"])
async def test_lost_grant_reveals_failover_without_info(created, backend):
    database = MemoryDatabase()
    database.history_readable = False

    def connect():
        return RedisIdentityStorage(without_info(created)) if backend == "redis" else MemoryIdentityStorage(database)

    async with started(connect(), LeaseTerms(ttl_s=60, gap_s=30, quarantine_s=0)) as storage:
        joined = await storage.join(0, "a.1", "n", "a:1", 0)
        await storage.join(0, "b.1", "n", "b:1", 0)
    async with started(connect()) as storage:
        snapshot = database.snapshot()
        [grant] = await storage.claim(0, "a.1", "n", [("k/x", 1)], generation=joined.generation)
        assert isinstance(grant, Claimed)
        known = {"token_seen": grant.token, "generation": joined.generation, "more": False}
        assert (await storage.renew(0, "a.1", "n", **known)).code is LeaseCode.OK
        database.restart(lose_after=snapshot)
        created.reply_to("DEL", "{dg:shop:0}:A:k/x")
        created.reply_to("HSET", "{dg:shop:0}:M", "ep", str(joined.token_floor))

        reply = await storage.renew(0, "a.1", "n", **known)

        assert reply.code is LeaseCode.REGEN
        [refused] = await storage.claim(0, "b.1", "n", [("k/x", 1)], generation=reply.generation)
        assert isinstance(refused, Quarantined)
        held = [("k/x", grant.token)]
        restored = await storage.reassert(0, "a.1", "n", 2, held, generation=reply.generation, restore=True)
        assert restored == [ReassertCode.RESTORED]
        assert (await storage.renew(0, "a.1", "n", **known)).generation == reply.generation
