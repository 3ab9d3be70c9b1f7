"""Removes what the application's SQL has left in a session, before another transaction gets its connection."""

from typing import Final

lazy from dbgrains.backends.postgres.driver import Connection

_RESET: Final = """
RESET ALL; RESET SESSION AUTHORIZATION; RESET ROLE; CLOSE ALL; UNLISTEN *; DISCARD TEMP; DISCARD SEQUENCES;
SELECT pg_advisory_unlock_all();
"""
"""`RESET ALL` skips the role. `DISCARD ALL` would also drop the driver's prepared statements."""

_PREPARED: Final = "SELECT 'DEALLOCATE ' || quote_ident(name) FROM pg_prepared_statements WHERE from_sql"

_RESTORE: Final = """
SELECT string_agg(format('SELECT set_config(%L, %L, false);', name, setting), '' ORDER BY position) FROM (
    SELECT 1, name, setting FROM pg_settings WHERE source = 'session'
    UNION ALL SELECT 2, 'session_authorization', session_user FROM pg_stat_get_activity(pg_backend_pid())
    WHERE pg_get_userbyid(usesysid) <> session_user
    UNION ALL SELECT 3, 'role', current_setting('role') WHERE current_setting('role') <> 'none'
) AS found (position, name, setting)
"""
"""The role comes last, because it may lack the permission for the others."""


async def read_reset(connection: Connection) -> str:
    """Return the statements that make a session like that of this new connection.

    `RESET` returns to the URL's settings only on a direct connection. A pooler applies them with `SET`, and so it does
    with its own, such as PgBouncer's `connect_query`.
    """
    async with connection.transaction():  # behind a pooler, an unnamed statement lasts only this long
        restore = await (await connection.prepare(_RESTORE, name="")).fetchval()
    return f"{_RESET}{restore or ''}"


async def reset_session(connection: Connection, reset: str) -> None:
    """`reset` is the result of `read_reset`. It takes one round trip, unless the application has run `PREPARE`."""
    if await connection.execute(f"{reset}{_PREPARED}") != "SELECT 0":
        await connection.execute(";".join(row[0] for row in await connection.fetch(_PREPARED)))
