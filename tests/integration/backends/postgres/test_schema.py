"""The tables in a database that is shared with Alembic, backups, other roles and members of 0.4.0."""

import asyncio
import json
import os
import re
import subprocess
import sys
import uuid
from pathlib import Path

import psycopg
import pytest
from alembic import command
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import MetaData, NullPool, create_engine
from sqlalchemy.exc import DBAPIError
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, SingleNodeIdentityLookup, State, StorageConfigError, transaction
from dbgrains.backends.postgres import tables
from dbgrains.backends.postgres.schema import GUARD, migration_sql
from dbgrains.cli.doctor.postgres import examine_postgres
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.architecture.pages import blocks
from tests.multiprocess.support.commands import run_well
from tests.released.packages import environment_of, unpack

pytestmark = [
    pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"),
    pytest.mark.thorough,
    pytest.mark.timeout(300),
]

GUIDE = Path(__file__).parents[4] / "docs/guides/sqlalchemy.md"

OLD_PROGRAM = """
import asyncio, sys
import dbgrains
from dbgrains import Cluster, Grain, State, transaction

assert "dbgrains-0.4.0" in dbgrains.__file__

class Credits(Grain):
    balance = State(int, default=0)

    @transaction
    async def add(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value

async def main():
    async with Cluster("shop", kinds=[Credits], postgres=sys.argv[1]) as cluster:
        print(await cluster.grain(Credits, "ada", timeout=60).add(500))

asyncio.run(main())
"""

ENV_PY = """
from sqlalchemy import Column, Integer, MetaData, Table

orders = Table("orders", MetaData(), Column("id", Integer, primary_key=True))
with context.config.attributes["engine"].connect() as connection:
    run_migrations(connection, orders.metadata)
"""


class Credits(Grain, transactional=False):
    balance = State(int, default=0)

    @transaction
    async def add(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value


def quick_member(url, name="shop"):
    """A member without a membership list, which therefore activates grains immediately."""
    return Cluster(name, kinds=[Credits], postgres=url, lookup=SingleNodeIdentityLookup())


def member(url):
    return Cluster("shop", kinds=[Credits], postgres=url)


async def add(cluster, amount):
    async with cluster:
        return await cluster.grain(Credits, "ada", timeout=60).add(amount)


def sql(url, statement):
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return [value for (value,) in cursor] if cursor.description else None


def engine_of(url):
    return create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=NullPool)


def as_members(url):
    return url.replace("postgres@", "members@")


def snippet(word):
    return next(block.text for block in blocks(GUIDE) if word in block.text)


def postgres_tool(name, *arguments):
    subprocess.run([binaries() / name, *arguments], check=True)


def assert_guarded(url):
    names = sql(url, "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r' AND relname ^@ 'dbgrains_'")
    assert names
    for name in names:
        with pytest.raises(psycopg.errors.DependentObjectsStillExist, match=GUARD):
            sql(url, f"DROP TABLE {name}")


async def doctor(*arguments, **variables):
    findings = json.loads(await run_well("doctor", *arguments, "--json", "--timeout", "30", **variables))
    return [one["found"] for one in findings if one["check"] in ("PostgreSQL guard", "PostgreSQL grants")]


@pytest.fixture(scope="module")
def server():
    with PostgresServer() as server:
        sql(server.dsn, "CREATE ROLE anon; CREATE ROLE authenticated; CREATE ROLE members LOGIN")
        yield server


@pytest.fixture
def url(server):
    name = f"d{uuid.uuid4().hex}"
    sql(server.dsn, f"CREATE DATABASE {name}")
    return server.dsn.replace("/postgres?", f"/{name}?")


@pytest.fixture(scope="module")
def add_500_in_old_release(tmp_path_factory):
    env = os.environ | environment_of(unpack("0.4.0", tmp_path_factory.mktemp("released")))
    return lambda url: int(subprocess.check_output([sys.executable, "-c", OLD_PROGRAM, url], env=env))


@pytest.mark.parametrize("installation", ["new", "0.4.0"])
async def test_alembic_fails_until_it_has_filter(url, tmp_path, installation, add_500_in_old_release):
    if installation == "0.4.0":
        add_500_in_old_release(url)
    balance = await add(member(url), 7)
    config = Config(tmp_path / "alembic.ini", attributes={"engine": engine_of(url)})
    command.init(config, str(tmp_path / "migrations"))
    config.set_main_option("script_location", str(tmp_path / "migrations"))
    env_py, filtered = tmp_path / "migrations/env.py", snippet("include_name=") + ENV_PY

    env_py.write_text(filtered.replace("include_name=", "# "))
    revision = command.revision(config, autogenerate=True)
    with pytest.raises(DBAPIError, match=GUARD):
        command.upgrade(config, "head")
    Path(revision.path).unlink()
    env_py.write_text(filtered)
    command.revision(config, autogenerate=True)
    command.upgrade(config, "head")

    assert balance == (7 if installation == "new" else 507)
    assert sql(url, "SELECT count(*) FROM orders") == [0]
    assert add_500_in_old_release(url) == balance + 500
    assert_guarded(url)


@pytest.mark.parametrize("selection", [[], ["--table=dbgrains_*"], ["--schema=public"]])
async def test_dump_restores_over_tables(url, tmp_path, selection):
    await add(quick_member(url), 500)
    postgres_tool("pg_dump", "-Fc", "-f", tmp_path / "dump", *selection, url)
    await add(quick_member(url), 1)

    postgres_tool("pg_restore", "--clean", "-d", url, tmp_path / "dump")

    assert_guarded(url)
    assert await add(quick_member(url), 0) == 500


async def test_old_dump_restores_after_dropping_guard(url, tmp_path, add_500_in_old_release):
    add_500_in_old_release(url)
    postgres_tool("pg_dump", "-Fc", "-f", tmp_path / "dump", url)
    await add(member(url), 1)

    sql(url, f"DROP VIEW {GUARD}")
    postgres_tool("pg_restore", "--clean", "--single-transaction", "-d", url, tmp_path / "dump")

    assert await add(member(url), 0) == 500
    assert_guarded(url)


async def test_member_explains_restore_that_lost_keys(url, tmp_path, add_500_in_old_release):
    add_500_in_old_release(url)
    postgres_tool("pg_dump", "-Fc", "-f", tmp_path / "dump", url)
    await add(member(url), 1)
    with pytest.raises(subprocess.CalledProcessError):
        postgres_tool("pg_restore", "--clean", "-d", url, tmp_path / "dump")

    with pytest.raises(StorageConfigError, match=r"no primary key: .*dbgrains_grains.*pg_restore --clean") as raised:
        await add(member(url), 0)
    assert "no primary key" in str(await examine_postgres(url, 30))

    drop_guard, restore = re.findall(r"`(.*?)`", str(raised.value).partition("To repair")[2])
    sql(url, drop_guard)
    postgres_tool(*restore.split(), "-d", url, tmp_path / "dump")

    assert await add(member(url), 0) == 500
    assert_guarded(url)


async def test_fixtures_truncate_and_drop_every_table(url):
    await add(quick_member(url), 1)
    tables_only = "table_schema = 'public' AND table_type = 'BASE TABLE'"

    sql(url, f"TRUNCATE {', '.join(sql(url, f'SELECT table_name FROM information_schema.tables WHERE {tables_only}'))}")
    assert await add(quick_member(url), 2) == 2

    sql(url, f"DROP VIEW IF EXISTS {GUARD}")
    metadata = MetaData()
    metadata.reflect(engine_of(url))
    metadata.drop_all(engine_of(url))
    assert await add(quick_member(url), 3) == 3


async def test_concurrent_starts_guard_every_table(url):
    assert await asyncio.gather(*(add(quick_member(url, f"shop{n}"), 1) for n in range(4))) == [1] * 4

    assert_guarded(url)


@pytest.mark.parametrize("privilege", ["USAGE", "CREATE"])
async def test_role_that_cannot_guard_starts(url, privilege):
    sql(url, f"{migration_sql()} DROP VIEW {GUARD}")
    sql(url, f"GRANT {privilege} ON SCHEMA public TO members; GRANT ALL ON ALL TABLES IN SCHEMA public TO members")

    with capture_logs() as logs:
        assert await add(quick_member(as_members(url)), 1) == 1

    assert any("cannot guard" in line["event"] for line in logs)


async def test_guard_does_not_wait_for_locked_tables(url):
    sql(url, f"{migration_sql()} DROP VIEW {GUARD}")

    with psycopg.connect(url) as other:
        other.execute("LOCK dbgrains_grains IN SHARE UPDATE EXCLUSIVE MODE; DELETE FROM dbgrains_reminders")
        await add(quick_member(url), 1)

    assert_guarded(url)


@pytest.mark.parametrize("grantee", ["anon, authenticated", "PUBLIC"])
async def test_nothing_new_is_open_to_anon(url, grantee):
    sql(url, f"ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {grantee}; CREATE TABLE orders ()")

    await add(quick_member(url), 1)

    for role in ("anon", "authenticated"):
        is_open = f"has_table_privilege('{role}', oid, 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE')"
        query = f"SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND {is_open}"
        assert sql(url, query) == ["orders"]


async def test_ddl_fixes_what_doctor_reports(url, tmp_path):
    sql(url, f"{migration_sql()} DROP VIEW {GUARD}; GRANT SELECT ON dbgrains_values TO anon")
    (tmp_path / "shop.py").write_text(f"from dbgrains import Cluster\ncluster = Cluster('shop', postgres={url!r})")

    unguarded, exposed = await doctor("--postgres", url)
    of_program = await doctor("--program", "shop:cluster", PYTHONPATH=str(tmp_path))
    sql(url, await run_well("schema"))

    assert "dbgrains_grains" in unguarded
    assert exposed.endswith("anon has privileges on dbgrains_values")
    assert of_program == [unguarded, exposed]
    assert await doctor("--postgres", url) == []


async def test_migration_role_creates_everything(url):
    with engine_of(url).begin() as connection:
        op = Operations(MigrationContext.configure(connection))
        op.execute("CREATE SCHEMA dbgrains; SET LOCAL search_path = dbgrains, public")
        op.execute(migration_sql())
        op.execute(snippet("GRANT USAGE"))

    assert await add(member(f"{as_members(url)}&search_path=dbgrains,public"), 1) == 1
    assert_guarded(url)


def test_ddl_has_every_table():
    source = "".join(path.read_text() for path in Path(tables.__file__).parent.glob("*.py"))

    for statement in ("CREATE TABLE IF NOT EXISTS", "CREATE INDEX IF NOT EXISTS"):
        assert migration_sql().count(statement) == source.count(statement)


async def test_tables_later_on_path_stay_in_use(url):
    await add(quick_member(url), 500)

    sql(url, f"CREATE SCHEMA dbgrains; SET search_path = dbgrains, public; {migration_sql()}")

    assert await add(quick_member(f"{url}&search_path=dbgrains,public"), 0) == 500
    assert_guarded(url)


async def test_member_without_the_schema_of_its_cluster_does_not_start(url):
    sql(url, 'CREATE SCHEMA "Our grains"')
    await add(quick_member(f"{url}&search_path=%22Our%20grains%22"), 500)

    for _ in range(2):  # the first attempt has left no tables that would satisfy the second
        with pytest.raises(StorageConfigError, match=r'cluster .shop. is in the schema "Our grains"'):
            await add(quick_member(url), 0)

    sql(url, migration_sql())
    assert await add(quick_member(url), 0) == 0


@pytest.mark.parametrize(("name", "role", "warns"), [("other", "postgres", False), ("shop", "members", True)])
async def test_second_set_of_tables_warns_if_the_first_is_unreadable(url, name, role, warns):
    sql(url, 'CREATE SCHEMA "Our grains"; GRANT CREATE ON SCHEMA public TO members')
    await add(quick_member(f"{url}&search_path=%22Our%20grains%22"), 500)

    with capture_logs() as logs:
        await add(quick_member(url.replace("postgres@", f"{role}@"), name), 0)

    assert [line["other_schemas"] for line in logs if "other_schemas" in line] == ['"Our grains"'] * warns
    assert_guarded(url)


async def test_missing_schema_is_explained(url):
    with pytest.raises(StorageConfigError, match="run CREATE SCHEMA"):
        await add(quick_member(f"{url}&search_path=dbgrains"), 0)


@pytest.mark.parametrize(
    ("parameter", "name"),
    [("", "dbgrains"), ("&application_name=shop", "shop"), ("&options=-c%20application_name%3Dshop", "shop")],
)
async def test_connections_are_named(url, parameter, name):
    others = "datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"

    async with quick_member(url + parameter):
        assert sql(url, f"SELECT DISTINCT application_name FROM pg_stat_activity WHERE {others}") == [name]
