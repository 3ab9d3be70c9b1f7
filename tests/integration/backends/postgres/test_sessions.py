"""What one `tx.connection()` leaves in its session does not reach the next, and the pool's own setup does."""

import asyncio
from contextlib import asynccontextmanager, suppress

import asyncpg
import pytest

from dbgrains import Cluster, DbgrainsError, Grain, PostgresStateStore, transaction
from tests.conformance.backends.postgres.pgbouncer import running_pgbouncer
from tests.support.waiting import until

pytestmark = pytest.mark.gate

SESSION = """
SELECT concat_ws(' ', current_user, session_user, current_setting('TimeZone'), current_setting('work_mem'),
    current_setting('client_encoding'), nullif(current_setting('app.tenant', true), ''), to_regclass('note'),
    (SELECT string_agg(name, '') FROM pg_prepared_statements WHERE from_sql),
    (SELECT string_agg(name, '') FROM pg_cursors WHERE is_holdable), (SELECT pg_listening_channels()),
    (SELECT 'lock' FROM pg_locks WHERE locktype = 'advisory' AND objid = 7))
"""

LEAVE_STATE = """
SET TIME ZONE 'Asia/Tokyo'; SET work_mem = '7MB'; SET app.tenant = acme; CREATE TEMP TABLE IF NOT EXISTS note ();
PREPARE "Seven" AS SELECT 7; DECLARE kept CURSOR WITH HOLD FOR SELECT 1; LISTEN news; SELECT pg_advisory_lock(7);
RESET ROLE; SET SESSION AUTHORIZATION acme; SET ROLE acme
"""


class Notes(Grain, transactional=True):
    async def run(self, sql: str, ending: str = "commit") -> None:
        async with transaction(self) as tx:
            connection = await tx.connection()
            await connection.execute(sql)
            if ending == "rollback":
                raise ValueError("rejected")
            if ending == "cancel":
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.05):
                        await connection.execute("SELECT pg_sleep(60)")
                raise ValueError("too slow")

    async def read(self, sql: str) -> str:
        async with transaction(self) as tx:
            return str(await (await tx.connection()).fetchval(sql))


@pytest.fixture(scope="module", autouse=True)
def roles(server):
    async def create():
        connection = await asyncpg.connect(server.dsn)
        await connection.execute("CREATE ROLE acme SUPERUSER; CREATE ROLE app SUPERUSER")
        await connection.close()

    asyncio.run(create())


@asynccontextmanager
async def notes_on(dsn, **options):
    store = PostgresStateStore(dsn, connections=1, **options)
    async with Cluster("shop", kinds=[Notes], extensions=[store]) as cluster:
        yield cluster.grain(Notes, "one", timeout=30)


async def check_isolation(notes, ending="commit"):
    """Return the description of the session, which a transaction that leaves state must not change."""
    before = await notes.read(SESSION)
    if ending == "commit":
        await notes.run(LEAVE_STATE)
    else:
        with pytest.raises(DbgrainsError, match=r"rejected|too slow"):
            await notes.run(LEAVE_STATE, ending)
    assert await notes.read(SESSION) == before
    return before


@pytest.mark.parametrize("ending", ["commit", "rollback", "cancel"])
async def test_session_state_does_not_reach_the_next_transaction(server, ending):
    async with notes_on(server.dsn) as notes:
        assert (await check_isolation(notes, ending)).startswith("postgres postgres")


async def test_connection_is_reused_after_its_reset(server):
    async with notes_on(server.dsn) as notes:
        backend = await notes.read("SELECT pg_backend_pid()")

        await notes.run(LEAVE_STATE)

        assert await notes.read("SELECT pg_backend_pid()") == backend


async def choose_role(connection):
    await connection.execute("SET ROLE app; SET app.tenant = shared")


@pytest.mark.parametrize(
    ("query", "options"),
    [
        ("&options=-c%20role%3Dapp%20-c%20app.tenant%3Dshared", {}),
        ("", {"server_settings": {"role": "app", "app.tenant": "shared"}}),
        ("", {"init": choose_role}),
        ("", {"setup": choose_role}),
    ],
    ids=["url", "server_settings", "init", "setup"],
)
async def test_role_and_settings_of_the_pool_remain(server, query, options):
    async with notes_on(server.dsn + query, **options) as notes:
        session = (await check_isolation(notes)).split()

    assert (session[0], session[-1]) == ("app", "shared")


@pytest.mark.parametrize("error", [ValueError, asyncio.CancelledError])
async def test_connection_is_closed_if_its_reset_is_interrupted(server, error):
    async def init(connection):
        if failures:
            raise failures.pop()
        await choose_role(connection)

    failures = []
    async with notes_on(server.dsn, init=init) as notes:
        await notes.read("SELECT 1")
        failures.append(error)
        with suppress(DbgrainsError):
            await notes.run("SELECT 1")
        await until(lambda: not failures)

        assert await notes.read("SELECT current_user") == "app"


@pytest.mark.parametrize("ending", ["commit", "rollback", "cancel"])
async def test_state_does_not_reach_other_clients_of_a_pooler(server, ending):
    home = server.dsn.partition("host=")[2]
    options = f"default_pool_size = 1\n[databases]\nshop = host={home} dbname=postgres user=postgres "
    options += "connect_query='SET ROLE app'"
    async with (
        running_pgbouncer(server, 6433, options),
        notes_on(server.dsn, port=6433, database="shop", server_settings={"TimeZone": "Europe/Berlin"}) as notes,
    ):
        assert await check_isolation(notes, ending) == "app postgres Europe/Berlin 4MB UTF8"
