"""How `dbgrains doctor` reports a listed member that does not respond, and a full Redis."""

import socket
from typing import Any

import pytest
from redis.asyncio import Redis

from dbgrains import Cluster, Grain, PartitionIdentityLookup, RedisProvider, RemoteConfig
from dbgrains.cli.doctor.command import examine
from dbgrains.cli.doctor.members import examine_members
from dbgrains.cli.observer import Address
from dbgrains.core.cluster.internals import internals
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer


class Basket(Grain):
    async def add(self) -> int:
        return 1


def member_on(server: RedisServer, **remote: Any) -> Cluster:
    provider = RedisProvider(server.url)
    return Cluster(
        "shop", kinds=[Basket], provider=provider, lookup=PartitionIdentityLookup(), remote=RemoteConfig(**remote)
    )


@pytest.mark.slow
async def test_dead_member_is_reported_as_dead(server: RedisServer):
    member = member_on(server)
    await member.start_member()
    await internals(member).abandon()

    [found] = await examine_members(Address(cluster="shop", redis_url=server.url))

    assert found.status == "warning"
    assert "refuses connections" in found.found
    assert "it has crashed" in found.found
    assert found.advice.startswith("no action needed: it stays listed ")


async def test_wrong_advertised_port_is_reported(server: RedisServer):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        async with member_on(server, advertised_host="127.0.0.1", advertised_port=unused.getsockname()[1]):
            [found] = await examine_members(Address(cluster="shop", redis_url=server.url))

    assert found.status == "problem"
    assert "advertised_host" in found.advice
    assert found.found.count("cannot be reached") == 1


@pytest.mark.parametrize(("share", "status"), [(0.9, "warning"), (1.1, "problem")])
async def test_full_redis_names_keep_keys(share: float, status: str):
    async with EmbeddedRedis() as server, Redis.from_url(server.url) as client:
        await client.setrange("ballast", 20_000_000, "x")
        await client.config_set("maxmemory", int((await client.info("memory"))["used_memory"] / share))

        findings = await examine(Address(cluster="", redis_url=server.url))

    [found] = [finding for finding in findings if "maxmemory" in finding.advice]
    assert (found.status, "keep_keys" in found.advice) == (status, True)
