"""The database lookup on a real server, in real time with short leases."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.config import LeaseConfig
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.simulation.support.lookup_database import DbLookupCluster, DbMember
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

# Between `for_tests` and `fast`: this machine may be busy, and a late renewal would be taken for a fault.
LEASE = LeaseConfig(
    ttl_s=3.0,
    renew_interval_s=0.5,
    margin_s=0.8,
    gap_s=0.7,
    quarantine_s=3.5,
    storage_timeout_s=0.45,
    sweep_grace_s=1.0,
)


class Redises(DbLookupCluster):
    """Members on one server."""

    def __init__(self, server: EmbeddedRedis) -> None:
        super().__init__(lease=LEASE)
        self.server = server

    async def member(self, name: str, *, rate: float = 1.0, shards: int | None = 2) -> DbMember:
        member = DbMember(self, name, rate=rate)
        member.wire.inner = RedisIdentityStorage(self.server.url, shards=shards)
        self.members.append(member)
        return await member.start()


@pytest_asyncio.fixture
async def servers() -> AsyncIterator[Redises]:
    async with EmbeddedRedis(persistent=True) as server:
        servers = Redises(server)
        watch = asyncio.create_task(servers.watch())
        await servers.member("one")
        await servers.member("two")
        await servers.opened()
        yield servers
        watch.cancel()
        await asyncio.gather(*(member.stop() for member in servers.members if not member.wire.crashed))
        for member in servers.members:
            if member.wire.crashed:
                member.wire.crashed = False
                await member.lookup.stop()
        assert servers.violations == []


async def answers(member: DbMember, name: str, timeout_s: float) -> None:
    async def answered() -> bool:
        return await member.call(name) == "ok"

    await until(answered, timeout_s)


async def test_grains_move_only_after_owner_crashes(servers: Redises):
    one, two = servers.members
    assert await one.call("x") == "ok"
    assert await two.call("x") == f"moved:{one.id}"
    token = one.active["x"].token

    one.wire.cut = True
    await answers(two, "x", LEASE.ttl_s + 2)

    assert two.active["x"].token > token


async def test_active_grains_survive_flush(servers: Redises):
    one, two = servers.members
    names = [f"x{n}" for n in range(40)]
    assert await asyncio.gather(*(one.call(name) for name in names)) == ["ok"] * 40
    await asyncio.to_thread(servers.server.reply_to, "FLUSHALL")

    end = servers.now + LEASE.quarantine_s + 1
    while servers.now < end:
        assert await one.call("x1") == "ok"
        await asyncio.sleep(0.02)

    assert one.dropped == []
    await answers(two, "new", 3)
    assert {await two.call(name) for name in names} == {f"moved:{one.id}"}


async def test_active_grains_survive_restart(servers: Redises):
    one, two = servers.members
    assert await one.call("x") == "ok"
    grain = one.active["x"]
    await asyncio.to_thread(servers.server.restart)

    end = servers.now + LEASE.quarantine_s + 1
    while servers.now < end:
        await one.call("x")
        await asyncio.sleep(0.02)

    assert one.active["x"] is grain
    assert await two.call("x") == f"moved:{one.id}"


async def test_long_server_pause_suspends_grains(servers: Redises):
    one, _ = servers.members
    assert await one.call("x") == "ok"
    grain = one.active["x"]
    servers.server.pause()
    await until(lambda: not grain.may_act, LEASE.ttl_s + 1)
    assert await one.call("new") == "refused"
    servers.server.resume()

    await answers(one, "x", LEASE.quarantine_s + 2)
    assert one.active["x"] is grain


async def test_shutdown_releases_identities(servers: Redises):
    one, two = servers.members
    assert await one.call("x") == "ok"
    await one.stop()
    servers.members.remove(one)

    assert await two.call("x") == "ok"
