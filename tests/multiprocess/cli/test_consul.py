"""The commands over members that find each other through Consul, and have no Redis."""

import json

import pytest

from dbgrains import Cluster, ClusterConfig, ConsulProvider, Grain, PartitionIdentityLookup, RemoteConfig
from dbgrains.testing.fake_consul import FakeConsul
from dbgrains.testing.waiting import until
from tests.multiprocess.support.commands import run

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


class Cart(Grain):
    async def add(self) -> int:
        return 1


async def test_commands_find_and_drain_members():
    async with FakeConsul(tokens={"t0ken": "write"}) as consul:
        members = [
            Cluster(
                name="shop",
                provider=ConsulProvider(consul.url, token="t0ken"),
                lookup=PartitionIdentityLookup(),
                kinds=[Cart],
                remote=RemoteConfig.bind_to_localhost(),
                config=ClusterConfig(node_name=name),
            )
            for name in ("a", "b")
        ]
        async with members[0] as one, members[1] as other:
            await until(lambda: len(one.member_list.members) == len(other.member_list.members) == 2)
            assert await one.grain(Cart, "7").add() == 1
            where = {"DBGRAINS_CONSUL": consul.url, "DBGRAINS_CLUSTER": "shop", "CONSUL_HTTP_TOKEN": "t0ken"}

            outputs = {}
            for command in (("members",), ("where", "cart/7"), ("doctor",), ("drain", "a")):
                code, output, errors = await run(*command, "--json", "--timeout", "30", **where)
                assert code == 0, f"{command}: {output}{errors}"
                outputs[command[0]] = json.loads(output)
            code, refusal, _ = await run("members", "--json", **where | {"CONSUL_HTTP_TOKEN": "wrong"})

    assert sorted(found["id"].partition(".")[0] for found in outputs["members"]) == ["a", "b"]
    assert outputs["where"]["active"]
    assert "Consul latency" in [found["check"] for found in outputs["doctor"]]
    assert outputs["drain"]["left"]
    assert (code, "does not know the token" in refusal) == (2, True)
