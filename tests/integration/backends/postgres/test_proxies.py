"""Members and clients behind proxies that reject startup parameters, or drop them."""

import asyncio
import uuid
from contextlib import asynccontextmanager, closing, suppress

import asyncpg
import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, DbgrainsError, Grain, SingleNodeIdentityLookup, State, StorageConfigError, transaction
from dbgrains.testing.postgres_server import binaries
from tests.support.waiting import until

pytestmark = [pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"), pytest.mark.thorough]

CANCEL_REQUEST = (80877102).to_bytes(4)

BASIC = {"user", "database", "application_name", "client_encoding"}
RDS_PROXY = {"known": BASIC | {"DateStyle", "TimeZone", "extra_float_digits", "search_path"}, "rejects_others": True}
NEON = {"known": BASIC | {"options", "replication"}, "rejects_others": False}


class Credits(Grain, transactional=False):
    balance = State(int, default=0)

    @transaction
    async def add(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value


@pytest.fixture
async def database(server):
    """A connection to a new database, which has the schema `grains`."""
    name = f"d{uuid.uuid4().hex}"
    admin = await asyncpg.connect(server.dsn)
    await admin.execute(f"CREATE DATABASE {name}")
    await admin.close()
    connection = await asyncpg.connect(server.dsn, database=name)
    await connection.execute("CREATE SCHEMA grains")
    yield connection
    await connection.close()


def with_length(message):
    return (4 + len(message)).to_bytes(4) + message


async def copy(reader, writer):
    with suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
    writer.close()


@asynccontextmanager
async def proxy(server, database, *, known, rejects_others):
    """Yield the URL of a proxy that forwards only the `known` startup parameters."""

    async def serve(reader, writer):
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            message = await reader.readexactly(int.from_bytes(await reader.readexactly(4)) - 4)
            if not message.startswith(CANCEL_REQUEST):
                words = message[4:].decode().split("\0")[:-2]
                parameters = dict(zip(words[::2], words[1::2], strict=True))
                if rejects_others and (others := parameters.keys() - known):
                    writer.write(b"E" + with_length(f"SFATAL\0C0A000\0Munsupported option {min(others)}\0\0".encode()))
                    return
                kept = "".join(f"{name}\0{value}\0" for name, value in parameters.items() if name in known)
                message = message[:4] + kept.encode() + b"\0"
            replies, requests = await asyncio.open_unix_connection(f"{server.dsn.partition('host=')[2]}/.s.PGSQL.5432")
            requests.write(with_length(message))
            await asyncio.gather(copy(reader, requests), copy(replies, writer))

    name = await database.fetchval("SELECT current_database()")
    async with asyncio.TaskGroup() as links:
        listener = await asyncio.start_server(lambda *ends: links.create_task(serve(*ends)), "127.0.0.1", 0)
        async with listener:
            yield f"postgresql://postgres@127.0.0.1:{listener.sockets[0].getsockname()[1]}/{name}?sslmode=disable"


async def add(url, amount):
    async with Cluster("shop", kinds=[Credits], postgres=url, lookup=SingleNodeIdentityLookup()) as cluster:
        return await cluster.grain(Credits, "ada", timeout=60).add(amount)


async def schemas_with_tables(database):
    rows = await database.fetch("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename ^@ 'dbgrains_'")
    return [schema for (schema,) in rows]


@pytest.mark.parametrize(
    ("rules", "parameter", "schema"),
    [
        (RDS_PROXY, "search_path=grains,public", "grains"),
        (NEON, "options=-csearch_path%3Dgrains", "grains"),
        (NEON, "search_path=public", "public"),
    ],
)
async def test_tables_are_created_where_asked(server, database, rules, parameter, schema):
    async with proxy(server, database, **rules) as url:
        assert await add(f"{url}&{parameter}", 5) == 5

    assert await schemas_with_tables(database) == [schema]


@pytest.mark.parametrize("path", ["grains,public", "missing"])
async def test_dropped_path_creates_no_tables(server, database, path):
    async with proxy(server, database, **NEON) as url:
        with pytest.raises(StorageConfigError, match=r"did not reach the server.*ALTER ROLE"):
            async with Cluster("shop", kinds=[Credits], postgres=f"{url}&search_path={path}"):
                pass

    assert await schemas_with_tables(database) == []


async def test_rejected_path_is_explained(server, database):
    async with proxy(server, database, known=BASIC, rejects_others=True) as url:
        with pytest.raises(DbgrainsError, match=r"rejects search_path.*ALTER ROLE"):
            await add(f"{url}&search_path=grains", 5)


async def test_path_of_role_replaces_dropped_path(server, database):
    name = await database.fetchval("SELECT current_database()")
    await database.execute(f"ALTER ROLE postgres IN DATABASE {name} SET search_path = grains, public")

    async with proxy(server, database, **NEON) as url:
        assert await add(f"{url}&search_path=grains,public", 5) == 5

    assert await schemas_with_tables(database) == ["grains"]


async def test_installation_in_another_schema_keeps_running(server, database):
    async with proxy(server, database, **NEON) as plain:
        async with Cluster("shop", kinds=[Credits], postgres=plain) as member:
            await member.grain(Credits, "ada", timeout=60).add(500)
        url = f"{plain}&search_path=grains,public"

        with capture_logs() as logs:
            async with (
                Cluster("shop", kinds=[Credits], postgres=url) as member,
                Cluster("shop", postgres=url, client=True) as client,
            ):
                await database.execute(client.outbox.sql(client.grain(Credits, "ada").add, 7))

                async def has_job_run():
                    return await member.grain(Credits, "ada", timeout=60).add(0) == 507

                await until(has_job_run, 60)

    assert any("ALTER ROLE" in line.get("help", "") for line in logs)
    assert await schemas_with_tables(database) == ["public"]
