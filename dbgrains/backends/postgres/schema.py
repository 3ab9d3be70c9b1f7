"""Creates the tables, and protects them in a database that the application shares. Start with `Schema.prepare`.

migration tools    drop the tables that they do not know; the *guard*, a view that depends on ours, makes that fail
Supabase           grants every new table to the roles of its public API; these grants are revoked
another path       a member with the wrong `search_path` starts with empty tables; it warns first
dropped path       a proxy may drop the `search_path`; no installation is then created in another schema
failed restore     `pg_restore --clean` drops the primary keys, but not the guarded tables; no member starts on them
restricted role    existing tables are used as they are; missing permissions are reported at startup

The changes are PL/pgSQL fragments, so that members and the script of `migration_sql` run the same code.
"""

from collections.abc import Iterable, Mapping
from textwrap import indent
from typing import Final

lazy import asyncpg

from dbgrains.backends.postgres.search_path import PATH_ADVICE, unintended_schema
from dbgrains.backends.postgres.tables import ALL_TABLES
from dbgrains.errors import StorageConfigError
from dbgrains.logs.logger import get_logger
lazy from dbgrains.backends.postgres.driver import Connection

GUARD: Final = "dbgrains_tables_need_alembic_include_name_filter"
"""The error of a refused DROP TABLE shows only this name, so it states the remedy. `pg_dump -t 'dbgrains_*'` must
match it, or `pg_restore --clean` could not drop the tables."""

GUARD_ADVICE: Final = "run the output of `dbgrains schema` as the tables' owner; see docs/guides/sqlalchemy.md"

RESTORE_ADVICE: Final = (
    f"stop all members, run `DROP VIEW IF EXISTS {GUARD}`, and restore the dump again with "
    "`pg_restore --clean --if-exists --single-transaction`; see docs/operations/backup.md"
)

_LOCK: Final = f"pg_advisory_xact_lock({0x6462677261696E73})"
"""Serializes schema changes, also with members of older versions."""

_MISSING: Final = "SELECT name FROM unnest($1::text[]) AS name WHERE to_regclass(name) IS NULL"

_LACKING: Final = """
SELECT DISTINCT needed FROM unnest($1::text[]) AS name, unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) AS needed
WHERE NOT has_table_privilege(name, needed)
"""

_UNGUARDED: Final = f"""
SELECT name FROM unnest($1::text[]) AS name JOIN pg_class AS ours ON ours.oid = to_regclass(name)
WHERE relkind = 'r' AND NOT EXISTS (
    SELECT FROM pg_depend JOIN pg_rewrite ON pg_rewrite.oid = objid JOIN pg_class AS guard ON guard.oid = ev_class
    WHERE classid = 'pg_rewrite'::regclass AND refclassid = 'pg_class'::regclass AND refobjid = ours.oid
        AND guard.relname = '{GUARD}'
) ORDER BY name
"""

_KEYLESS: Final = """
SELECT name FROM unnest($1::text[]) AS name JOIN pg_class ON pg_class.oid = to_regclass(name)
WHERE relkind = 'r' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = pg_class.oid AND indisunique) ORDER BY name
"""

_IS_API_ROLE: Final = "rolname IN ('anon', 'authenticated') AND pg_roles.oid <> relowner"
"""A client with a Supabase project's public key is `anon`, and becomes `authenticated` by signing up."""

_EXPOSED: Final = f"""
SELECT rolname, array_agg(name ORDER BY name)
FROM unnest($1::text[]) AS name JOIN pg_class ON pg_class.oid = to_regclass(name) JOIN pg_roles ON {_IS_API_ROLE}
WHERE relkind = 'r' AND has_table_privilege(rolname, pg_class.oid, 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE')
GROUP BY rolname ORDER BY rolname
"""

_OFF_PATH: Final = """
SELECT relnamespace::regnamespace::text, oid::regclass::text,
    has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(oid, 'SELECT')
FROM pg_class WHERE relname IN ('dbgrains_clusters', 'dbgrains_grains', 'dbgrains_reminders')
    AND relkind = 'r' AND NOT pg_table_is_visible(oid)
"""

log = get_logger(__name__)


class Schema:
    """The tables on the search path of one pool. `store` names the pool in messages."""

    def __init__(self, store: str, path: str) -> None:
        self._store = store
        self.path = path
        """The `search_path` that the pool asks for. Empty if it leaves that to the server."""
        self._is_path_checked = False
        self.cluster = ""
        """The cluster whose state the pool stores, if any."""
        self._has_guard_failed = False

    async def prepare(self, connection: Connection, tables: Mapping[str, str]) -> None:
        """Reject damaged tables, create missing ones, check this role's permissions, and add the guard.

        Existing tables get no DDL, which would require their owner's role and block behind VACUUM.
        """
        if not tables:
            return
        if not self._is_path_checked:
            await self._check_path(connection)
            self._is_path_checked = True
        if damage := await restore_damage(connection):
            raise StorageConfigError(f"postgres: {self._store}: {damage}. To repair them, {RESTORE_ADVICE}")
        if missing := {name: tables[name] for (name,) in await connection.fetch(_MISSING, list(tables))}:
            if "dbgrains_grains" in missing:
                await self._check_no_other_set(connection)
            await self._create(connection, missing)
        await self._check_permissions(connection, _table_names(tables))
        if not self._has_guard_failed and await unguarded_tables(connection, tables):
            await self._add_guard(connection)

    async def _check_path(self, connection: Connection) -> None:
        """Reject a path that did not arrive, unless the tables are already where the server's own path leads."""
        if (schema := await unintended_schema(connection, self.path)) is None:
            return
        names = _table_names(ALL_TABLES)
        if len(await connection.fetch(_MISSING, names)) == len(names):
            raise StorageConfigError(
                f"postgres: {self._store}: search_path={self.path} did not reach the server, so the tables would be "
                f"created in the schema {schema}. A proxy or pooler has probably dropped it: {PATH_ADVICE}"
            )
        log.warning(
            "search_path did not reach the server, so the existing tables on the server's path are used",
            store=self._store,
            search_path=self.path,
            server_path=await connection.fetchval("SHOW search_path"),
            help=f"to keep these tables, remove search_path from the URL; to use others, {PATH_ADVICE}",
        )

    async def _check_no_other_set(self, connection: Connection) -> None:
        """Reject new tables if others, outside the search path, have rows of this cluster. Warn if that is unknown."""
        unreadable = set()
        for schema, table, is_readable in await connection.fetch(_OFF_PATH):
            if not is_readable:
                unreadable.add(schema)
            elif await connection.fetch(f"SELECT FROM {table} WHERE cluster = $1 LIMIT 1", self.cluster):
                raise StorageConfigError(
                    f"postgres: {self._store}: the data of cluster {self.cluster!r} is in the schema {schema}, which "
                    "is not on this connection's search_path. Add it there, as in the other members' URL. For a new, "
                    "empty cluster, choose another name, or create its tables with `dbgrains schema`"
                )
        if unreadable:
            log.warning(
                "creating a second, empty set of tables, but this cluster's data may be in another schema",
                cluster=self.cluster,
                store=self._store,
                other_schemas=", ".join(sorted(unreadable)),
                help="this role may not read those. Give all members the same search_path: docs/guides/sqlalchemy.md",
            )

    async def _create(self, connection: Connection, tables: Mapping[str, str]) -> None:
        try:
            async with connection.transaction(isolation="read_committed"):
                await connection.execute(_script(_create_sql(tables), _revoke_sql(_table_names(tables))))
        except asyncpg.InsufficientPrivilegeError as error:
            raise StorageConfigError(
                f"postgres: {self._store} needs {', '.join(tables)}, and this role may not create them ({error}). "
                "Run the output of `dbgrains schema` with a role that may, or grant it CREATE on the schema"
            ) from error
        except asyncpg.InvalidSchemaNameError as error:
            raise StorageConfigError(
                f"postgres: {self._store}: search_path names no schema that this role can use; "
                "run CREATE SCHEMA, or grant it USAGE on the schema"
            ) from error

    async def _check_permissions(self, connection: Connection, names: list[str]) -> None:
        if lacking := [right for (right,) in await connection.fetch(_LACKING, names)]:
            raise StorageConfigError(
                f"postgres: {self._store}: this role may not {', '.join(sorted(lacking))} in {', '.join(names)}; "
                "let their owner GRANT SELECT, INSERT, UPDATE, DELETE on them"
            )

    async def _add_guard(self, connection: Connection) -> None:
        """Only warn if the server refuses, because the tables work without a guard."""
        try:
            async with connection.transaction(isolation="read_committed"):
                await connection.execute("SET LOCAL lock_timeout = '2s'")
                await connection.execute(_script(_guard_sql(), _revoke_sql([GUARD])))
        except asyncpg.PostgresError as error:
            self._has_guard_failed = True
            log.warning(
                "cannot guard the tables against DROP TABLE", store=self._store, error=str(error), help=GUARD_ADVICE
            )


async def has_tables(connection: Connection, tables: Mapping[str, str]) -> bool:
    """True if all tables exist, with or without their indexes."""
    return not await connection.fetch(_MISSING, _table_names(tables))


async def unguarded_tables(connection: Connection, names: Iterable[str] = ALL_TABLES) -> list[str]:
    """Return those of the tables that exist, and that the guard does not protect."""
    return [name for (name,) in await connection.fetch(_UNGUARDED, list(names))]


async def restore_damage(connection: Connection) -> str:
    """Describe the tables that have lost their primary key. Empty if there are none."""
    names = [name for (name,) in await connection.fetch(_KEYLESS, _table_names(ALL_TABLES))]
    if not names:
        return ""
    return (
        f"these tables have no primary key: {', '.join(names)}. Probably `pg_restore --clean` could not drop them, "
        f"because its dump lacks the view {GUARD}. It then added the dump's rows to the newer ones"
    )


async def exposed_tables(connection: Connection) -> dict[str, list[str]]:
    """Return the tables that are granted to a role of Supabase's API, by role."""
    return {row[0]: row[1] for row in await connection.fetch(_EXPOSED, list(ALL_TABLES))}


def migration_sql() -> str:
    """One idempotent statement that creates and protects all tables."""
    return _script(_create_sql(ALL_TABLES), _guard_sql(), _revoke_sql([*_table_names(ALL_TABLES), GUARD]))


def _script(*fragments: str) -> str:
    """Join PL/pgSQL fragments into one statement. They run under the lock, and may use the variable `item`."""
    body = "\n\n".join([f"PERFORM {_LOCK};", *fragments])
    return f"DO $$\nDECLARE item record;\nBEGIN\n\n{body}\n\nEND $$;"


def _create_sql(tables: Mapping[str, str]) -> str:
    """IF NOT EXISTS alone checks only the first schema of the path, and would hide a table in a later one."""
    return "\n\n".join(
        f"IF NOT EXISTS (SELECT FROM pg_class WHERE relname = '{name}' AND pg_table_is_visible(oid)) THEN\n"
        f"{indent(statement.strip(), '    ')};\nEND IF;"
        for name, statement in tables.items()
    )


def _guard_sql() -> str:
    """A `regclass` constant makes the view depend on a table without reading it, or preventing ALTER TABLE.

    The view gets the schema and the owner of the tables, so the same role can dump and restore both.
    """
    return f"""\
-- Make DROP TABLE fail.
FOR item IN
    SELECT relnamespace::regnamespace || '.{GUARD}' AS guard,
        min(relowner)::regrole AS owner,
        string_agg('(' || quote_literal(relname) || '::regclass)', ', ' ORDER BY relname) AS tables
    FROM pg_class
    WHERE pg_table_is_visible(oid) AND relname = ANY {_array(_table_names(ALL_TABLES))}
    GROUP BY relnamespace
LOOP
    EXECUTE 'CREATE OR REPLACE VIEW ' || item.guard || ' (guarded) AS VALUES ' || item.tables;
    EXECUTE 'ALTER VIEW ' || item.guard || ' OWNER TO ' || item.owner;
END LOOP;"""


def _revoke_sql(names: Iterable[str]) -> str:
    """Return SQL that hides these tables from Supabase's public API, whose roles get access to every new table.

    Every role also has the privileges of PUBLIC, so those are revoked too. On a server without Supabase's roles, the
    loop finds no rows and revokes nothing.
    """
    return f"""\
-- Deny access through Supabase's API.
FOR item IN
    SELECT pg_class.oid::regclass AS relation, rolname
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        JOIN pg_roles ON {_IS_API_ROLE}
    WHERE nspname = ANY (current_schemas(false)) AND relname = ANY {_array(names)}
LOOP
    EXECUTE 'REVOKE ALL ON ' || item.relation || ' FROM PUBLIC, ' || item.rolname;
END LOOP;"""


def _array(names: Iterable[str]) -> str:
    lines = ",".join(f"\n        '{name}'" for name in names)
    return f"(ARRAY[{lines}\n    ]::name[])"


def _table_names(tables: Mapping[str, str]) -> list[str]:
    """Leave out the indexes."""
    return [name for name, statement in tables.items() if "CREATE TABLE" in statement]
