"""Every kind of caller finds a stored idempotency key. Each sale deactivates its till, to bypass the cache."""

import grpc
import httpx
import pytest
from google.protobuf.wrappers_pb2 import Int32Value, StringValue

from dbgrains import Cluster, ConfigError, GrainError, SyncCluster
from dbgrains.asgi import gateway
from dbgrains.grpc_server import GrpcServer, GrpcServerConfig
from tests.simulation.support.tills import KINDS, ProtoTill, Till, generated

ORDER = StringValue(value="deactivate-1")


def test_sync_cluster_applies_each_key_once():
    with SyncCluster("shop", kinds=KINDS) as shop:
        positions = [shop.grain(Till, "x", idempotency_key=key).sell(ORDER.value) for key in "aaba"]

    assert positions == [0, 0, 1, 0]


async def test_generated_http_and_grpc_clients_share_keys():
    async def by_generated_client(key):
        return (await generated.get_till(cluster, "x", idempotency_key=key).sell(ORDER)).value

    async def by_http(key):
        response = await http.post("/tills.Till/x/sell", json=ORDER.value, headers={"Idempotency-Key": key})
        return response.json()

    async def by_grpc(key):
        sell = channel.unary_unary("/tills.Till/Sell", StringValue.SerializeToString, Int32Value.FromString)
        return (await sell(ORDER, metadata=[("grain-identity", "x"), ("grain-idempotency-key", key)])).value

    server, ways = GrpcServer([ProtoTill], GrpcServerConfig(port=0)), [by_generated_client, by_http, by_grpc]
    async with (
        Cluster("shop", kinds=KINDS, extensions=[server]) as cluster,
        grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
        httpx.AsyncClient(
            transport=httpx.ASGITransport(gateway(cluster, kinds=[ProtoTill])), base_url="http://localhost"
        ) as http,
    ):
        for position, first in enumerate(ways):
            assert [await way(first.__name__) for way in [first, *ways]] == [position] * 4


async def test_generated_client_rejects_misused_keys():
    async with Cluster("shop", kinds=KINDS) as cluster:
        till = generated.get_till(cluster, "x", idempotency_key="a")
        await till.sell(ORDER)

        with pytest.raises(GrainError, match="other arguments"):
            await till.sell(StringValue(value="plain-2"))
        with pytest.raises(ConfigError, match="which jobs do not use"):
            await cluster.outbox.call(till.sell, ORDER)
        with pytest.raises(ConfigError, match="1 to 256 printable"):
            generated.get_till(cluster, "x", idempotency_key="")
