"""The database users that the security page gives to clients, on real servers."""

import asyncio
import re
from pathlib import Path

import asyncpg
import pytest
from redis.asyncio import Redis
from redis.exceptions import ResponseError

from dbgrains import Cluster, ClusterConfig, Grain, State, workflow
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import DebianRedis
from tests.multiprocess.support import commands
from tests.support.redis_servers import ALL_SERVERS, Redis62
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

PAGE = (Path(__file__).parents[3] / "docs/operations/security.md").read_text(encoding="utf-8")

CONFIG = ClusterConfig(request_timeout_s=60)


class Till(Grain, transactional=False):
    total = State(int, default=0, index=True)

    async def pay(self, amount: int) -> int:
        await self.total.save(self.total.value + amount)
        return self.total.value

    @workflow
    async def close(self) -> int:
        return await self.pay(await workflow.wait("tip", int))


def redis_command(server_class) -> list[str]:
    """The page's command, with the changes that it gives for older servers."""
    [line] = re.findall(r"^ACL SETUSER shop_client .*$", PAGE, re.MULTILINE)
    if server_class in (DebianRedis, Redis62):
        [omitted] = re.findall(r"Before Redis 7\.2, omit `(.*?)`", PAGE)
        line = line.replace(omitted, "")
    if server_class is Redis62:
        for new, old in re.findall(r"`([^`]+)`\swith\s`([^`]+)`", PAGE.partition("Before Redis 7.0")[2])[:2]:
            line = line.replace(new, old)
    return line.split()


async def check_client(tmp_path, database: str, url: str) -> None:
    """Use each feature of a client, then try to read the data directly."""
    async with Cluster("shop", client=True, config=CONFIG, **{database: url}) as client:
        till = client.grain(Till, "1")
        assert await till.pay(1) == 1

        page = await client.find(Till, Till.total == 1).page(10)
        assert [one.cluster_identity.identity for one in page.items] == ["1"]

        await client.outbox.call(till.pay, 10)

        async def has_run_job():
            return await till.pay(0) == 11

        await until(has_run_job, 60)

        run = await till.close.start()
        await run.signal("tip", 100)
        assert await run.result() == 111

        received = asyncio.Queue()

        async def receive(context):
            await received.put(context.message)

        await client.subscribe("news", receive)
        await client.publisher().publish("news", "open")
        assert await received.get() == "open"

    address = ("--cluster", "shop", f"--{database}", url, "--timeout", "30")
    assert "running" in await commands.run_well("members", *address)

    code, _, errors = await commands.run("export", "--out", str(tmp_path / "shop.jsonl"), *address)
    assert code == 2
    assert re.search("permission|does not permit", errors)
    assert database != "redis" or "only for members" in errors
    assert all(b"till" not in file.read_bytes() for file in tmp_path.glob("*.jsonl"))


@pytest.mark.parametrize("server_class", ALL_SERVERS)
async def test_redis_client_only_reads_member_list(server_class, tmp_path):
    with server_class(skip_quarantine=True) as server:
        assert server.command(*redis_command(server_class)) == "+OK"
        url = f"redis://shop_client:PASSWORD@127.0.0.1:{server.port}"

        async with Cluster("shop", kinds=[Till], redis=server.url, config=CONFIG):
            await check_client(tmp_path, "redis", url)

            async with Redis.from_url(url, protocol=2) as redis:
                rows = "{dg:shop:members}:R"
                assert await redis.hgetall(rows)
                for words in (
                    ["HSET", rows, "eve", "x"],
                    ["DEL", rows],
                    ["EVAL", "return redis.call('HSET', KEYS[1], 'eve', 'x')", 1, rows],
                    ["HGETALL", "dg:shop:cfg"],
                    ["SCAN", 0],  # would list the identities
                ):
                    with pytest.raises(ResponseError, match=r"permission|can't run this command"):
                        await redis.execute_command(*words)


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
async def test_postgres_client_only_reads_member_list(tmp_path):
    [statements] = re.findall(r"```sql\n(CREATE ROLE shop_client .*?)```", PAGE, re.DOTALL)
    with PostgresServer() as server:
        url = server.dsn.replace("//postgres@", "//shop_client:PASSWORD@")

        async with Cluster("shop", kinds=[Till], postgres=server.dsn, config=CONFIG):
            admin = await asyncpg.connect(server.dsn)
            await admin.execute(statements)
            await admin.close()

            await check_client(tmp_path, "postgres", url)

            connection = await asyncpg.connect(url)
            try:
                for statement in (
                    "INSERT INTO dbgrains_members VALUES ('shop', 'eve', '1', '')",
                    "UPDATE dbgrains_members SET data = ''",
                    "DELETE FROM dbgrains_members",
                    "SELECT * FROM dbgrains_grains",
                ):
                    with pytest.raises(asyncpg.InsufficientPrivilegeError):
                        await connection.execute(statement)
            finally:
                await connection.close()
