"""A scan of the keys in Redis either is complete or raises."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from redis.crc import key_slot

from dbgrains.backends.redis.client.opening import RedisAccess
from dbgrains.backends.redis.client.scan import scan
from dbgrains.backends.redis.client.url import parse_deployment
from dbgrains.errors import StorageUnavailableError
from tests.support.redis_deployments import ClusterServers, SentinelServers
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

KEYS = [f"{{tag {number % 20}}}:{number}" for number in range(1000)]
SLOT = key_slot(KEYS[0].encode())


@asynccontextmanager
async def filled(url):
    access = RedisAccess(parse_deployment(url), connections=1, allow_eviction=True, factory=None)
    client = await access.open("shop", timeout_s=5)
    try:
        for key in KEYS:
            await client.command("SET", key, 1)
        yield client
    finally:
        await access.close()


async def rest_of(pages):
    return {key async for page in pages for key in page}


async def test_slot_move_fails_scan_and_retry_completes():
    with ClusterServers(primaries=2) as servers:
        async with filled(servers.url) as client:
            source = servers.server_of(SLOT)
            pages = scan(client, "{tag *")
            await anext(pages)

            servers.move_slot(SLOT, next(one for one in servers.servers if one is not source))

            with pytest.raises(StorageUnavailableError, match="slots have moved"):
                await rest_of(pages)
            assert await rest_of(scan(client, "{tag *")) == set(KEYS)


async def test_migrating_slot_fails_scan():
    with ClusterServers(primaries=2) as servers:
        async with filled(servers.url) as client:
            source = servers.server_of(SLOT)
            target = next(one for one in servers.servers if one is not source)

            source.reply_to("CLUSTER", "SETSLOT", str(SLOT), "MIGRATING", target.reply_to("CLUSTER", "MYID"))

            with pytest.raises(StorageUnavailableError, match="slots are moving"):
                await rest_of(scan(client, "{tag *"))


async def test_failover_fails_scan():
    with SentinelServers() as servers:
        async with filled(servers.url) as client:
            before = servers.primary()
            pages = scan(client, "{tag *")
            await anext(pages)

            servers.sentinels[0].reply_to("SENTINEL", "FAILOVER", servers.name)
            after = await asyncio.to_thread(servers.wait_for_promotion, before)
            await until(lambda: client.target.port == after.port)

            with pytest.raises(StorageUnavailableError, match="a server was replaced"):
                await rest_of(pages)
