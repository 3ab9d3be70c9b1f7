"""A running member notices a restore, but not the maintenance of its tables."""

import asyncio
import shutil
import subprocess
from contextlib import AsyncExitStack, suppress

import pytest

from dbgrains import Cluster, ClusterConfig, Grain, RequestError, State, readonly
from dbgrains.backends.postgres.schema import GUARD
from dbgrains.core.cluster.notice import MemberNotice
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.commands import run_well
from tests.support.waiting import until

pytestmark = [
    pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"),
    pytest.mark.thorough,
    pytest.mark.timeout(180),
]

POLLS = r"""
SELECT count(*) FROM regexp_matches(
    (SELECT pg_read_file(setting || '/../log') FROM pg_settings WHERE name = 'data_directory'),
    'SELECT\spg_postmaster_start_time', 'g'
)
"""


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def add(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value

    @readonly
    async def read(self) -> int:
        return self.balance.value


async def tool(program, *arguments):
    command = [shutil.which(program, path=binaries()) or program, *arguments]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def sql(url, statement):
    return await tool("psql", "-qAt", "-d", url, "-c", statement)


async def until_polled(url):
    """Wait until the member has handled the result of a poll that started after this call."""
    before = int(await sql(url, POLLS))

    async def has_polled_twice():
        return int(await sql(url, POLLS)) >= before + 2

    await until(has_polled_twice, timeout=30)


async def until_balance(account, expected):
    async def has_it():
        with suppress(RequestError):  # the restore blocks the database, and the grain is recreated
            return await account.read() == expected

    await until(has_it, timeout=60)


@pytest.fixture
async def url():
    with PostgresServer(settings=["log_statement=all"]) as server:
        await sql(server.dsn, "CREATE DATABASE bank")
        yield server.dsn.replace("/postgres?", "/bank?")


@pytest.fixture
async def cluster(request, url):
    async with AsyncExitStack() as stack:
        redis = None
        if getattr(request, "param", "with Redis") == "with Redis":
            redis = (await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))).url
        config = ClusterConfig(request_timeout_s=30)
        yield await stack.enter_async_context(
            Cluster("bank", kinds=[Account], postgres=url, redis=redis, config=config)
        )


@pytest.mark.parametrize("cluster", ["with Redis", "alone"], indirect=True)
async def test_grain_shows_the_restored_value(url, cluster, tmp_path):
    ada = cluster.grain(Account, "ada")
    await ada.add(100)
    await tool("pg_dump", "-Fc", "-f", tmp_path / "dump", url)
    await ada.add(900)

    await sql(url, f"DROP VIEW {GUARD}")
    await tool("pg_restore", "--clean", "--if-exists", "--single-transaction", "-d", url, tmp_path / "dump")

    await until_balance(ada, 100)
    assert await ada.add(1) == 101


async def test_grain_that_loaded_during_a_slow_restore_is_reloaded(url, cluster, tmp_path):
    ada = cluster.grain(Account, "ada")
    await ada.add(100)
    await tool("pg_dump", "-Fc", "-f", tmp_path / "dump", url)
    await sql(url, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    await tool("pg_restore", "--section=pre-data", "-d", url, tmp_path / "dump")
    await until_balance(ada, 0)
    await until_polled(url)

    await tool("pg_restore", "--section=data", "--section=post-data", "-d", url, tmp_path / "dump")

    await until_balance(ada, 100)


async def test_grain_shows_the_value_in_a_copy_of_the_database(url, cluster):
    ada, server = cluster.grain(Account, "ada"), url.replace("/bank?", "/postgres?")
    await ada.add(100)
    await sql(server, "ALTER DATABASE bank ALLOW_CONNECTIONS false")
    await sql(server, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'bank'")
    await sql(server, "CREATE DATABASE copy TEMPLATE bank")
    await sql(server, "ALTER DATABASE bank ALLOW_CONNECTIONS true")
    await ada.add(900)

    await sql(server, "DROP DATABASE bank WITH (FORCE)")
    await sql(server, "ALTER DATABASE copy RENAME TO bank")

    await until_balance(ada, 100)


async def test_role_need_not_read_the_list_of_databases(url):
    await sql(url, "CREATE ROLE teller LOGIN; GRANT ALL ON SCHEMA public TO teller")
    await sql(url, "REVOKE SELECT ON pg_database FROM PUBLIC")
    tellers_url = url.replace("postgres@", "teller@")

    async with Cluster("bank", kinds=[Account], postgres=tellers_url) as cluster:
        assert await cluster.grain(Account, "ada", timeout=30).add(1) == 1
        assert "PostgreSQL connections" in await run_well("doctor", "--json", f"--postgres={tellers_url}")


async def rewrite_tables(url):
    await sql(url, "VACUUM FULL")
    await sql(url, "REINDEX SCHEMA CONCURRENTLY public")
    await sql(url, await run_well("schema"))


async def repack(url):
    if shutil.which("pg_repack") is None:
        pytest.skip("pg_repack is not installed")
    await sql(url, "CREATE EXTENSION pg_repack")
    server = ["--host", url.partition("?host=")[2], "--username=postgres", "--dbname=bank"]  # it accepts no URL
    await tool("pg_repack", *server, "--schema=public")
    await tool("pg_repack", *server, "--table=dbgrains_grains", "--only-indexes")


@pytest.mark.parametrize("maintain", [rewrite_tables, repack])
async def test_maintenance_is_no_restore(url, cluster, maintain):
    ada, notices = cluster.grain(Account, "ada"), []
    await ada.add(100)
    cluster.system.event_stream.subscribe(MemberNotice, notices.append)

    await maintain(url)
    await until_polled(url)

    assert [notice for notice in notices if "lost writes" in str(notice)] == []
    assert await ada.add(1) == 101
