"""The commands find members in containers, by the members' own program."""

import json
import os
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterProvider,
    DbIdentityLookup,
    EcsProvider,
    Grain,
    KubernetesProvider,
    RemoteConfig,
)
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.testing.waiting import until
from tests.multiprocess.support.commands import run
from tests.support.fake_ecs import fake_ecs
from tests.support.fake_kubernetes import FakeKubernetes

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]

PROGRAM = "tests.multiprocess.cli.test_containers:member"


class Cart(Grain):
    async def add(self) -> int:
        return 1


def member(node: str = "a", database: MemoryDatabase | None = None) -> Cluster:
    """The application. SHOP_PROVIDER selects its cluster provider and the provider's settings."""
    provider: ClusterProvider
    match os.environ["SHOP_PROVIDER"].split():
        case ["kubernetes", url, token_path]:
            provider = KubernetesProvider(url, namespace="default", token_path=token_path)
        case _:
            provider = EcsProvider(poll_interval_s=0.5)
    return Cluster(
        name="shop",
        provider=provider,
        lookup=DbIdentityLookup(MemoryIdentityStorage(database)),
        kinds=[Cart],
        remote=RemoteConfig.bind_to_localhost(),
        config=ClusterConfig(node_name=node),
    )


@pytest.mark.parametrize("provider", ["kubernetes", "ecs"])
async def test_commands_find_and_drain_members(provider: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    database = MemoryDatabase()
    async with AsyncExitStack() as stack:
        ecs = stack.enter_context(fake_ecs(tmp_path)) if provider == "ecs" else None
        if provider == "kubernetes":
            server = await stack.enter_async_context(FakeKubernetes(tmp_path))
            provider += f" {server.url} {server.token_path}"
        monkeypatch.setenv("SHOP_PROVIDER", provider)
        members = []
        for node in ("a", "b"):
            if ecs is not None:
                ecs.run_task()
            members.append(await stack.enter_async_context(member(node, database)))
        await until(lambda: all(len(one.member_list.members) == 2 for one in members))
        assert await members[0].grain(Cart, "7").add() == 1

        outputs = {}
        for command in (("members",), ("drain", "a")):
            code, output, errors = await run(*command, "--json", "--timeout", "30", "--program", PROGRAM)
            assert code == 0, f"{command}: {output}{errors}"
            outputs[command[0]] = json.loads(output)

    assert sorted(found["id"].partition(".")[0] for found in outputs["members"]) == ["a", "b"]
    assert outputs["drain"]["left"]
