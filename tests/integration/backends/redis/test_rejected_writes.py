"""Redis servers that respond but reject writes. The error message differs between releases."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbIdentityLookup,
    Grain,
    LeaseConfig,
    RedisIdentityStorage,
    RedisProvider,
    State,
)
from dbgrains.config import RemoteConfig
from dbgrains.errors import DbgrainsError, StorageUnavailableError
from dbgrains.interfaces.state_store import Write
from dbgrains.lookups.db.storage import Claimed, LeaseCode, ReassertCode, SaveCode
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer
from tests.integration.support.redis_storage import storage_on
from tests.support.claims import generation_of
from tests.support.redis_servers import ALL_SERVERS, Redis62
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

LEASE = LeaseConfig.fast()


class Basket(Grain):
    async def token(self) -> int:
        return self.context.token


@pytest.fixture(params=ALL_SERVERS)
def server(request: pytest.FixtureRequest) -> Iterator[RedisServer]:
    with request.param(options={"save": "3600 1"}) as server:
        yield server


async def become_a_replica(server: RedisServer) -> None:
    server.reply_to("REPLICAOF", "127.0.0.1", str(server.port))


async def fill_the_memory(server: RedisServer) -> None:
    server.reply_to("CONFIG", "SET", "maxmemory", "1")


async def miss_a_replica(server: RedisServer) -> None:
    server.reply_to("CONFIG", "SET", "min-replicas-to-write", "1")


async def lose_the_disk(server: RedisServer) -> None:
    """Snapshots fail, because a folder is where the file should be."""
    folder = Path(server.reply_to("CONFIG", "GET", "dir")[1], "dump.rdb", "in-the-way")
    await asyncio.to_thread(folder.mkdir, parents=True)
    server.reply_to("BGSAVE")
    await until(lambda: "rdb_last_bgsave_status:err" in server.reply_to("INFO", "persistence"))


@pytest.mark.parametrize("refuse", [become_a_replica, miss_a_replica, lose_the_disk])
async def test_rejected_writes_mean_unavailable(server: RedisServer, refuse: Callable[[RedisServer], Awaitable[None]]):
    if refuse is miss_a_replica and isinstance(server, Redis62):
        pytest.skip("6.2 lets scripts write without their replicas")
    async with storage_on(server) as storage:
        generation = await generation_of(storage)
        [before] = await storage.claim(0, "a", "n", [("k/a", 1)], generation=generation)
        assert isinstance(before, Claimed)
        await refuse(server)

        with pytest.raises(StorageUnavailableError):
            await storage.claim(0, "a", "n", [("k/b", 2)], generation=generation)
        with pytest.raises(StorageUnavailableError):
            await storage.write(0, "k/a", "a", before.token, 0, Write({"": b"x"}))


async def test_full_memory_preserves_activations(server: RedisServer):
    async with storage_on(server) as storage:
        generation = await generation_of(storage)
        claims = [("k/a", 1), ("k/b", 2)]
        tokens = [
            (key, reply.token)
            for (key, _), reply in zip(
                claims, await storage.claim(0, "a", "n", claims, generation=generation), strict=True
            )
            if isinstance(reply, Claimed)
        ]
        (_, token), _ = tokens
        await storage.write(0, "k/a", "a", token, 0, Write({"": b"x"}))
        await fill_the_memory(server)

        assert (await storage.renew(0, "a", "n", token_seen=0, generation=generation, more=False)).code is LeaseCode.OK
        mine = await storage.reassert(0, "a", "n", 3, tokens, generation=generation, restore=False)
        assert mine == [ReassertCode.MINE] * 2
        with pytest.raises(StorageUnavailableError, match=r"memory is full .*maxmemory"):
            await storage.write(0, "k/a", "a", token, 1, Write({"": b"y"}))
        assert (await storage.open(0, "k/a")).values == {"": b"x"}
        assert (await storage.write(0, "k/a", "a", token, 1, Write({"": None}))).code is SaveCode.OK
        assert (await storage.join(0, "b", "n", "b:1", 0)).code is LeaseCode.OK
        assert await storage.release(0, "a", tokens) == 2
        assert await storage.kill(0, ["b"], None) is not None
        assert await storage.leave(0, "a", "n")


@asynccontextmanager
async def a_member(server: RedisServer) -> AsyncIterator[Cluster]:
    cluster = Cluster(
        name="shop",
        provider=RedisProvider(server.url),
        lookup=DbIdentityLookup(RedisIdentityStorage(server.url)),
        kinds=[Basket],
        config=ClusterConfig(lease=LEASE),
        remote=RemoteConfig.bind_to_localhost(),
    )
    async with cluster:
        yield cluster


async def test_leases_renew_with_full_memory(server: RedisServer):
    async with a_member(server) as cluster:
        token = await cluster.grain(Basket, "ada", timeout=LEASE.quarantine_s + 30).token()  # the server is new
        basket = cluster.grain(Basket, "ada", timeout=5)
        await fill_the_memory(server)
        end = asyncio.get_running_loop().time() + 2 * LEASE.ttl_s

        while asyncio.get_running_loop().time() < end:
            assert await basket.token() == token
            await asyncio.sleep(0.1)

        assert len(cluster.member_list.members) == 1


async def test_grain_resumes_when_writes_return(server: RedisServer):
    if isinstance(server, Redis62):
        pytest.skip("6.2 lets scripts write without their replicas")
    async with a_member(server) as cluster:
        basket, impatient = (cluster.grain(Basket, "ada", timeout=limit_s) for limit_s in (10, 0.2))
        token = await basket.token()
        await miss_a_replica(server)
        assert await basket.token() == token
        async with asyncio.timeout(10):
            while await answers(impatient):
                await asyncio.sleep(0.05)

        server.reply_to("CONFIG", "SET", "min-replicas-to-write", "0")

        assert await basket.token() == token


async def answers(basket: Basket) -> bool:
    try:
        await basket.token()
    except DbgrainsError:
        return False
    return True


class Page(Grain, transactional=False):
    views = State(int, default=0)

    async def view(self) -> int:
        self.views.value += 1
        self.views.save_later(within=0)
        return self.views.value

    async def delete(self) -> None:
        await self.forget()


async def test_evicted_grain_with_a_pending_save_is_usable_while_redis_is_full():
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("site", kinds=[Page.kind(max_active=1)], redis=redis.url) as cluster,
    ):
        pages = [cluster.grain(Page, name) for name in "abc"]
        await pages[0].view()
        redis.command("CONFIG", "SET", "maxmemory", "1")
        assert [await page.view() for page in pages] == [2, 1, 1]
        await pages[1].delete()
        assert [await page.view() for page in pages] == [3, 1, 2]
        redis.command("CONFIG", "SET", "maxmemory", "0")
