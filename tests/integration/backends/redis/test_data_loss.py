"""A change of Redis's replication ID breaks continuity only if data may have been lost."""

import asyncio
import re
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.lookups.db.storage import Claimed, LeaseReply
from dbgrains.testing.redis_server import RedisServer
from tests.integration.support.redis_storage import once_available, storage_on
from tests.support.redis_servers import ALL_SERVERS, promote
from tests.support.waiting import until

pytestmark = pytest.mark.slow

HISTORY, LEASES = "{dg:shop:0}:M", "{dg:shop:0}:L"
HOUR_US = 3_600_000_000


class JoinedShard:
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
async def shard(request: pytest.FixtureRequest) -> AsyncIterator[JoinedShard]:
    async with request.param() as server, storage_on(server) as storage:
        yield JoinedShard(server, storage)


async def test_first_replica_preserves_continuity(shard: JoinedShard):
    generation, alone = (await shard.renew()).generation, shard.replication_id
    shard.server.reply_to("CONFIG", "SET", "repl-backlog-ttl", "1")

    async with type(shard.server)(options={"replicaof": f"127.0.0.1 {shard.server.port}"}):  # type: ignore[call-arg]
        await until(lambda: shard.replication_id != alone)
        watched = shard.replication_id
        assert await shard.goes_on(generation)
    await until(lambda: shard.replication_id not in (alone, watched))

    assert await shard.goes_on(generation)


async def test_backup_preserves_continuity(shard: JoinedShard, tmp_path: Path):
    if (redis_cli := shutil.which("redis-cli")) is None:
        pytest.skip("redis-cli is not on PATH")
    generation, alone = (await shard.renew()).generation, shard.replication_id
    shard.server.reply_to("CONFIG", "SET", "repl-diskless-sync-delay", "0")

    command = (redis_cli, "-p", str(shard.server.port), "--rdb", str(tmp_path / "dump.rdb"))
    await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True, timeout=30)

    assert shard.replication_id != alone
    assert await shard.goes_on(generation)


async def test_promotion_breaks_continuity(shard: JoinedShard):
    generation = (await shard.renew()).generation
    promote(shard.server)

    assert not await shard.goes_on(generation)


async def test_lossless_restart_breaks_continuity(shard: JoinedShard):
    """From 7.0 on the server even remembers its id of before, as it does after a promotion."""
    generation = (await shard.renew()).generation
    shard.server.reply_to("CONFIG", "SET", "save", "3600 1")
    await asyncio.to_thread(shard.server.restart)

    assert shard.server.reply_to("EXISTS", HISTORY) == 1
    assert (await once_available(shard.renew)).generation > generation


async def test_old_format_preserves_continuity(shard: JoinedShard):
    generation, alone = (await shard.renew()).generation, shard.replication_id
    shard.server.reply_to("HDEL", HISTORY, "run")
    assert await shard.goes_on(generation)

    async with type(shard.server)(options={"replicaof": f"127.0.0.1 {shard.server.port}"}):  # type: ignore[call-arg]
        await until(lambda: shard.replication_id != alone)

        assert await shard.goes_on(generation)


async def test_other_old_format_id_breaks_continuity(shard: JoinedShard):
    generation = (await shard.renew()).generation
    shard.server.reply_to("HSET", HISTORY, "rid", "f" * 40)

    assert not await shard.goes_on(generation)
