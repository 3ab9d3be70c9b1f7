"""Which changes of a server's replication id are a break of its history: only those with which data may be missing."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dbgrains.lookups.db.storage import Claimed, LeaseReply
from dbgrains.redisio.client import load_scripts
from dbgrains.storage.redis import RedisIdentityStorage, lease_reply
from dbgrains.testing.redis_server import RedisServer
from tests.integration.redis_world import once_available, storage_on
from tests.redis_servers import ALL_SERVERS, promote
from tests.released.packages import unpack
from tests.waiting import until

HISTORY, LEASES = "{dg:shop:0}:M", "{dg:shop:0}:L"
HOUR_US = 3_600_000_000


class Scene:
    """A server, a storage on it, and the member that joined there."""

    def __init__(self, server: RedisServer, storage: RedisIdentityStorage) -> None:
        self.server = server
        self.storage = storage

    @property
    def replication_id(self) -> str:
        found = re.search(r"master_replid:(\w+)", self.server.reply_to("INFO", "replication"))
        assert found is not None
        return found[1]

    async def renew(self) -> LeaseReply:
        return await self.storage.renew(0, "a", "n", token_seen=0, generation=0, more=False)

    async def goes_on(self, generation: int) -> bool:
        """Whether this is the history that it was, with everything open."""
        reply = await self.renew()
        [claimed] = await self.storage.claim(0, "a", "n", [("k/a", 1)], generation=reply.generation)
        return reply.generation == generation and isinstance(claimed, Claimed)


@pytest.fixture(params=ALL_SERVERS)
async def scene(request: pytest.FixtureRequest) -> AsyncIterator[Scene]:
    async with request.param() as server, storage_on(server) as storage:
        yield Scene(server, storage)


async def test_a_first_replica_that_comes_and_goes_breaks_no_history(scene: Scene):
    generation, alone = (await scene.renew()).generation, scene.replication_id
    scene.server.reply_to("CONFIG", "SET", "repl-backlog-ttl", "1")

    async with type(scene.server)(options={"replicaof": f"127.0.0.1 {scene.server.port}"}):  # type: ignore[call-arg]
        await until(lambda: scene.replication_id != alone)
        watched = scene.replication_id
        assert await scene.goes_on(generation)
    await until(lambda: scene.replication_id not in (alone, watched))

    assert await scene.goes_on(generation)


async def test_a_backup_breaks_no_history(scene: Scene, tmp_path: Path):
    if (redis_cli := shutil.which("redis-cli")) is None:
        pytest.skip("redis-cli is not on PATH")
    generation, alone = (await scene.renew()).generation, scene.replication_id
    scene.server.reply_to("CONFIG", "SET", "repl-diskless-sync-delay", "0")

    command = (redis_cli, "-p", str(scene.server.port), "--rdb", str(tmp_path / "dump.rdb"))
    await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True, timeout=30)

    assert scene.replication_id != alone
    assert await scene.goes_on(generation)


async def test_a_promotion_breaks_it_although_the_process_is_the_same(scene: Scene):
    generation = (await scene.renew()).generation
    promote(scene.server)

    assert not await scene.goes_on(generation)


async def test_a_restart_breaks_it_although_nothing_was_lost(scene: Scene):
    """From 7.0 on the server even remembers its id of before, as it does after a promotion."""
    generation = (await scene.renew()).generation
    scene.server.reply_to("CONFIG", "SET", "save", "3600 1")
    await asyncio.to_thread(scene.server.restart)

    assert scene.server.reply_to("EXISTS", HISTORY) == 1
    assert (await once_available(scene.renew)).generation > generation


async def test_a_history_that_older_members_wrote_goes_on_too(scene: Scene):
    generation, alone = (await scene.renew()).generation, scene.replication_id
    scene.server.reply_to("HDEL", HISTORY, "run")
    assert await scene.goes_on(generation)

    async with type(scene.server)(options={"replicaof": f"127.0.0.1 {scene.server.port}"}):  # type: ignore[call-arg]
        await until(lambda: scene.replication_id != alone)

        assert await scene.goes_on(generation)


class Released:
    """A member of 0.1.0 beside ours: it runs that release's scripts on the same keys."""

    def __init__(self, scene: Scene, folder: Path) -> None:
        self._scripts = load_scripts(unpack("0.1.0", folder) / "dbgrains/storage/redis_scripts")
        self._storage = scene.storage

    async def join(self) -> LeaseReply:
        return await self._run("join", ("old", "n", HOUR_US, 0, HOUR_US, "old:1", 0))

    async def renew(self) -> LeaseReply:
        return await self._run("renew", ("old", "n", HOUR_US, 0, HOUR_US, 0, 0, 0))

    async def _run(self, script: str, arguments: tuple[str | int, ...]) -> LeaseReply:
        client = self._storage._running()
        reply = await client.run(self._scripts[script], [HISTORY, LEASES], arguments, lease=True)
        return lease_reply([*reply, b""])  # it names no member that it waits for


async def test_a_member_of_0_1_0_and_ours_agree_on_a_history(scene: Scene, tmp_path: Path):
    old = Released(scene, tmp_path)
    generation, alone = (await old.join()).generation, scene.replication_id
    assert await scene.goes_on(generation)

    async with type(scene.server)(options={"replicaof": f"127.0.0.1 {scene.server.port}"}):  # type: ignore[call-arg]
        await until(lambda: scene.replication_id != alone)
        assert await scene.goes_on(generation)
        assert (await old.renew()).generation == generation
    promote(scene.server)
    seen_by_old = await once_available(old.renew)
    seen_by_us = await once_available(scene.renew)

    assert seen_by_old.generation > generation
    assert seen_by_us.generation == seen_by_old.generation
    assert seen_by_us.token_floor == seen_by_old.token_floor


async def test_an_id_that_older_members_saw_elsewhere_is_a_break(scene: Scene):
    generation = (await scene.renew()).generation
    scene.server.reply_to("HSET", HISTORY, "rid", "f" * 40)

    assert not await scene.goes_on(generation)
