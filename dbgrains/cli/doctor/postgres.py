"""Check a PostgreSQL server: its version, latency, durability, disk, free connections and tables. Changes nothing."""

from typing import Any, Final

lazy from asyncpg import PostgresError

from dbgrains.backends.postgres.errors import is_disk_full
from dbgrains.backends.postgres.pool import PostgresPool
from dbgrains.backends.postgres.schema import (
    GUARD_ADVICE,
    RESTORE_ADVICE,
    exposed_tables,
    restore_damage,
    unguarded_tables,
)
from dbgrains.backends.postgres.state import PostgresStateStore
from dbgrains.backends.postgres.url import parse_url
from dbgrains.cli.doctor.finding import Finding
from dbgrains.cli.doctor.latency import examine_latency
from dbgrains.cluster.cluster import Cluster
from dbgrains.config.checks import check_installed
from dbgrains.errors import StateError, StorageError
from dbgrains.errors.full_database import KEYS_HINT

VERSION_MIN: Final = 12

MEMBER_CONNECTIONS: Final = 10
"""The default of `postgres_connections`. A rolling upgrade needs that many for its additional member."""

_VERSION: Final = "SELECT current_setting('server_version_num')::int / 10000"

_DISABLED: Final = """
SELECT name FROM pg_settings WHERE name IN ('fsync', 'synchronous_commit') AND setting = 'off' ORDER BY name
"""

_WRITE_TEMPORARY_FILE: Final = "SET LOCAL work_mem = '64kB'; SELECT count(*) FROM generate_series(1, 75000)"
"""The server does not report its free space. These rows spill into a file of 1 MB, which needs no permission."""

_TIGHTEST_LIMIT: Final = """
WITH others AS (SELECT * FROM pg_stat_activity WHERE datid IS NOT NULL AND pid <> pg_backend_pid())
SELECT * FROM (
    SELECT 'max_connections', (SELECT count(*) FROM others),
        current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
    UNION ALL
    SELECT 'the CONNECTION LIMIT of the role', (SELECT count(*) FROM others WHERE usename = rolname), rolconnlimit
    FROM pg_roles WHERE rolname = session_user
    {of_database}
) AS limits (setting, used, allowed) WHERE allowed >= 0 ORDER BY allowed - used LIMIT 1
"""

_DATABASE_LIMIT: Final = """
UNION ALL
SELECT 'the CONNECTION LIMIT of the database', (SELECT count(*) FROM others WHERE datid = oid), datconnlimit
FROM pg_database WHERE datname = current_database()
"""


async def examine_postgres(url: str, timeout_s: float) -> list[Finding]:
    check_installed("--postgres", "asyncpg", extra="postgres")
    parsed = parse_url(url, "--postgres")
    pool = PostgresPool(parsed, {}, timeout_s=timeout_s, connections=1, options={}, name="database")
    try:
        async with pool.connection() as connection:
            return await _examine_server(connection)
    except (StorageError, StateError) as error:
        return [Finding("PostgreSQL", "problem", str(error), "check the server, or correct --postgres")]
    finally:
        await pool.close()


async def examine_program_postgres(program: Cluster) -> list[Finding]:
    """Check the server that stores the state of an application that has not started."""
    if not isinstance(program.states, PostgresStateStore):
        return []
    try:
        async with program.states.pool.inspecting() as connection:
            return await _examine_server(connection)
    except StorageError, StateError:  # `examine_stores` reports an unavailable database
        return []


async def _examine_server(connection: Any) -> list[Finding]:
    sees_databases = await connection.fetchval("SELECT has_table_privilege('pg_database', 'SELECT')")
    tightest_limit = _TIGHTEST_LIMIT.format(of_database=_DATABASE_LIMIT if sees_databases else "")
    return [
        _version(await connection.fetchval(_VERSION)),
        await examine_latency("PostgreSQL latency", lambda: connection.execute("SELECT"), "PostgreSQL"),
        _persistence([name for (name,) in await connection.fetch(_DISABLED)]),
        await _examine_disk(connection),
        _connections(*await connection.fetchrow(tightest_limit)),
        *await _examine_tables(connection),
    ]


async def _examine_disk(connection: Any) -> Finding:
    check = "PostgreSQL disk"
    try:
        await connection.execute(_WRITE_TEMPORARY_FILE)
    except PostgresError as error:
        if is_disk_full(error):
            return Finding(check, "problem", f"full: {error}", f"writes are rejected: enlarge it; {KEYS_HINT}")
        return Finding(check, "warning", f"not checked: {error}", "check its free space on the server")
    return Finding(check, "ok", "accepts a temporary file")


async def _examine_tables(connection: Any) -> list[Finding]:
    findings = []
    if damage := await restore_damage(connection):
        findings.append(Finding("PostgreSQL tables", "problem", damage, RESTORE_ADVICE))
    if unguarded := await unguarded_tables(connection):
        found = f"a generated migration can drop {', '.join(unguarded)}"
        findings.append(Finding("PostgreSQL guard", "warning", found, GUARD_ADVICE))
    for role, tables in (await exposed_tables(connection)).items():
        found = f"Supabase's API role {role} has privileges on {', '.join(tables)}"
        findings.append(Finding("PostgreSQL grants", "warning", found, GUARD_ADVICE))
    return findings


def _version(major: int) -> Finding:
    if major < VERSION_MIN:
        return Finding("PostgreSQL version", "problem", str(major), f"upgrade to {VERSION_MIN} or newer")
    return Finding("PostgreSQL version", "ok", str(major))


def _persistence(disabled: list[str]) -> Finding:
    check = "PostgreSQL persistence"
    if disabled:
        advice = f"turn on {' and '.join(disabled)}"
        return Finding(check, "warning", "a crash can lose acknowledged writes", advice)
    return Finding(check, "ok", "commits wait for the disk")


def _connections(setting: str, used: int, allowed: int) -> Finding:
    check, found = "PostgreSQL connections", f"{used} used of {allowed}"
    if allowed - used < MEMBER_CONNECTIONS:
        advice = f"another member may not fit: raise {setting}, or lower postgres_connections"
        return Finding(check, "warning", found, advice)
    return Finding(check, "ok", found)
