"""PostgreSQL reads only the map entries that an operation needs, whatever its planner knows about the table."""

import uuid

import asyncpg
import pytest

from dbgrains import PostgresStateStore
from dbgrains.interfaces.state_store import SCAN_MAX, KeyRange, MapWrite, Write
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.conformance.support.activation import Activation
from tests.support.parameters import thorough_after_first

pytestmark = [pytest.mark.slow, pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")]

ENTRIES = 5_000
GRAIN = Activation(1)
SMALL_MAPS = """
INSERT INTO dbgrains_entries SELECT 'shop', 'other/' || n % 500, 'payments', int4send(n), ''
FROM generate_series(1, 5000) AS n
"""
STATISTICS = {
    "none": (None, None),
    "of small maps": (f"{SMALL_MAPS}; ANALYZE dbgrains_entries", None),
    "of one large map": (None, "ANALYZE dbgrains_entries"),
    "of small maps and a large one": (SMALL_MAPS, "ANALYZE dbgrains_entries"),
}
"""The SQL to run before and after the map grows."""


@pytest.fixture(scope="module")
def server():
    with PostgresServer(settings=["autovacuum=off"]) as server:
        yield server


@pytest.fixture(params=[100, 0], ids=["cached plans", "new plans"])
async def store(server, request):
    schema = f"s{uuid.uuid4().hex}"
    admin = await asyncpg.connect(server.dsn)
    await admin.execute(f"CREATE SCHEMA {schema}")
    version = admin.get_server_version()
    await admin.close()
    if version.major < 15:
        pytest.skip("flushing the statistics needs PostgreSQL 15")
    store = PostgresStateStore(f"{server.dsn}&search_path={schema}", connections=1, statement_cache_size=request.param)
    store.serve("shop")
    yield store
    await execute(store, f"DROP SCHEMA {schema} CASCADE")  # its rows would stop the next test's store
    await store.detach()


async def execute(store, statement):
    if statement is not None:
        async with store.pool.connection() as connection:
            await connection.execute(statement)


async def rows_read(store):
    await execute(store, "SELECT pg_stat_force_next_flush()")
    async with store.pool.connection() as connection:
        return await connection.fetchval(
            "SELECT pg_stat_get_tuples_returned('dbgrains_entries'::regclass)"
            " + pg_stat_get_tuples_returned('dbgrains_entries_pkey'::regclass)"
        )


async def change(store, **changes):
    async with store.pool.connection() as connection:
        version = await connection.fetchval("SELECT version FROM dbgrains_grains") or 0
    reply = await store.write(GRAIN, version, Write({}, maps={"payments": MapWrite(**changes)}))
    assert reply.version == version + 1


OPERATIONS = {
    "activate": lambda store: store.open(GRAIN),
    "get": lambda store: store.read(GRAIN, "payments", [b"missing"]),
    "get many": lambda store: store.read(GRAIN, "payments", [b"%05d" % number for number in range(20)]),
    "remove": lambda store: change(store, entries={b"00100": None, b"missing": None}),
    "drop oldest": lambda store: change(store, drops_before=b"00002"),
    "first page": lambda store: store.scan(GRAIN, "payments", KeyRange(), SCAN_MAX),
    "last entry": lambda store: store.scan(GRAIN, "payments", KeyRange(), 1, backwards=True),
}


async def rows_by_operation(store, before, after):
    await change(store, entries={b"first": b""})
    await execute(store, before)
    for operation in [*OPERATIONS.values()] * 7:  # PostgreSQL caches a plan after five runs
        await operation(store)
    await change(store, entries={b"%05d" % number: b"paid" for number in range(ENTRIES)})
    await execute(store, after)

    rows = {}
    for name, operation in OPERATIONS.items():
        start = await rows_read(store)
        await operation(store)
        rows[name] = await rows_read(store) - start
    return rows


@pytest.mark.parametrize("statistics", thorough_after_first(list(STATISTICS)))
async def test_no_operation_reads_whole_map(store, statistics):
    rows = await rows_by_operation(store, *STATISTICS[statistics])

    assert SCAN_MAX <= rows.pop("first page") < 2 * SCAN_MAX
    assert {name: count for name, count in rows.items() if count > 50} == {}


async def test_tiny_table_statistics_cause_no_scans(store):
    rows = await rows_by_operation(store, before="ANALYZE dbgrains_entries", after=None)

    assert max(rows["get many"], rows["remove"]) <= 50
