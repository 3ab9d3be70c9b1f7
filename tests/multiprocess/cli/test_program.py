"""The commands find the members of any provider through the application's cluster object."""

import json
import os
from pathlib import Path

import pytest

from dbgrains import Cluster, ClusterConfig, DbIdentityLookup, Grain, RemoteConfig, SeedProvider
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.testing.redis_server import free_port
from dbgrains.testing.waiting import until
from tests.multiprocess.support.commands import run

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]

PROGRAM = """
from dbgrains import Cluster, DbIdentityLookup, RemoteConfig, SeedProvider
from dbgrains.backends.memory.identity import MemoryIdentityStorage

def cluster():
    return Cluster(name="shop", provider=SeedProvider("ADDRESS"), lookup=DbIdentityLookup(MemoryIdentityStorage()))
"""


class Cart(Grain):
    async def add(self, count: int = 1) -> int:
        return count


async def test_commands_find_and_drain_seed_members(tmp_path: Path):
    database, port = MemoryDatabase(), free_port()
    seed = f"127.0.0.1:{port}"

    def member(name: str, port: int = 0) -> Cluster:
        return Cluster(
            name="shop",
            provider=SeedProvider(seed),
            lookup=DbIdentityLookup(MemoryIdentityStorage(database)),
            kinds=[Cart],
            remote=RemoteConfig(port=port),
            config=ClusterConfig(node_name=name),
        )

    async with member("a", port) as one, member("b") as other:
        await until(lambda: len(one.member_list.members) == len(other.member_list.members) == 2)
        assert await one.grain(Cart, "7").add() == 1
        (tmp_path / "shop_program.py").write_text(PROGRAM.replace("ADDRESS", seed))
        path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])

        outputs = {}
        call = ("call", "cart/7", "add", '{"count": 3}')
        for command in (("members",), ("where", "cart/7"), call, ("doctor",), ("drain", "b")):
            arguments = (*command, "--program", "shop_program:cluster", "--json", "--timeout", "30")
            code, output, errors = await run(*arguments, PYTHONPATH=path)
            assert code == 0, f"{command}: {output}{errors}"
            outputs[command[0]] = json.loads(output)

    assert sorted(found["id"].partition(".")[0] for found in outputs["members"]) == ["a", "b"]
    assert outputs["where"]["active"]
    assert outputs["call"] == 3
    assert {found["status"] for found in outputs["doctor"]} == {"ok"}
    assert outputs["drain"]["left"]


@pytest.mark.parametrize(
    ("program", "text"),
    [("no_such_module:cluster", "no_such_module"), ("json:loads", "loads"), ("json", "no cluster at its top level")],
)
async def test_target_without_cluster_is_rejected(program: str, text: str):
    code, output, _ = await run("members", "--program", program, "--json")

    assert code == 2
    assert text in json.loads(output)["error"]["text"]
