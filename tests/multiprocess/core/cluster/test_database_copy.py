"""Members, clients and commands on a copy of a running cluster's database, on the same server and host."""

import asyncio
import os
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest
import redis

from dbgrains import PID, DbgrainsError, UnreachableError
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.core.cluster import copied_bank
from tests.multiprocess.core.cluster.copied_bank import Account, add_to_all, bank
from tests.released.packages import PREVIOUS, environment_of, unpack

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(180)]


def copy_redis(url):
    with redis.Redis.from_url(url) as client:
        client.eval("for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('COPY', key, key, 'DB', 1) end", 0)
    return f"{url}?db=1"


def copy_postgres(url):
    target = url.replace("/postgres?", "/staging?")
    subprocess.run([binaries() / "createdb", "--maintenance-db", url, "staging"], check=True)
    dump = subprocess.check_output([binaries() / "pg_dump", "-Fc", url])
    subprocess.run([binaries() / "pg_restore", "-d", target], input=dump, check=True)
    return target


@pytest.fixture(params=["redis", "postgres"])
async def server(request):
    if request.param == "redis":
        async with EmbeddedRedis(skip_quarantine=True) as embedded:
            yield "redis", embedded.url, copy_redis
    elif binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    else:
        with PostgresServer() as postgres:
            yield "postgres", postgres.dsn, copy_postgres


@asynccontextmanager
async def original_member(database, url, environment):
    """Yield its address. When it stops, it checks that it was never evicted and got only its own notifications."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, copied_bank.__file__, database, url,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | environment,
    )  # fmt: skip
    try:
        yield (await process.stdout.readline()).decode().strip()
    finally:
        process.stdin.close()
        await process.communicate()
    assert process.returncode == 0


async def deposit_by_command(database, url):
    command = [sys.executable, "-m", "dbgrains", "call", "--cluster", "bank", f"--{database}", url]
    done = await asyncio.to_thread(subprocess.run, [*command, "account/0", "add", '{"cents": 0}'], check=False)
    return done.returncode == 0


@pytest.mark.parametrize("release", [PREVIOUS, "current"])
async def test_copy_does_not_affect_original(server, release, tmp_path, monkeypatch):
    database, url, make_copy = server
    monkeypatch.setenv("DBGRAINS_PROCESS_LOCK_FOLDER", str(tmp_path / "locks"))
    environment = {} if release == "current" else environment_of(unpack(release, tmp_path))
    async with original_member(database, url, environment) as address:
        copy = await asyncio.to_thread(make_copy, url)
        assert await deposit_by_command(database, url)
        assert not await deposit_by_command(database, copy)
        async with bank(database, copy, client=True) as client:
            with pytest.raises(DbgrainsError):
                await client.grain(Account, "0", timeout=2).add(-7)
        async with bank(database, copy) as staging:
            assert await add_to_all(staging, -30) == {70}
            await staging.publisher().publish("news", "staging")
            with pytest.raises(UnreachableError, match="is a copy"):
                await staging.system.root.request_async(PID(address, "any"), "hello", 30)
        async with bank(database, url) as second:
            assert await add_to_all(second, 0) == {100}
            await second.publisher().publish("news", "original")


async def test_original_needs_no_renewal(server):
    database, url, _ = server
    async with bank(database, url) as member, bank(database, url, client=True) as client:
        assert (await client.provider._read_renewals())[member.system.id].is_original
