"""Inspects the connections, cursors and statements of psycopg and psycopg2."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from dbgrains.extensions.django.sql import Builtins
from dbgrains.util.introspection import count_references_from

_BUILTINS: Final = """
    SELECT name, bool_or(provolatile = 'v')
    FROM pg_catalog.pg_proc p
    JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace
    LEFT JOIN pg_catalog.pg_depend ON classid = 'pg_catalog.pg_proc'::regclass AND objid = p.oid AND deptype = 'e'
    LEFT JOIN pg_catalog.pg_extension e ON e.oid = refobjid,
    unnest(ARRAY[lower(proname), lower(nullif(nspname, 'pg_catalog') || '.' || proname)]) AS name
    WHERE name IS NOT NULL
    GROUP BY name
    HAVING bool_and(
        nspname = 'pg_catalog' AND p.oid < 16384
        OR extname IS NOT NULL AND (
            proparallel = 's' OR provolatile = 'i' AND proparallel = 'u'
            OR extname IN ('pg_trgm', 'sslinfo', 'tablefunc', 'tsm_system_rows', 'tsm_system_time')
        )
    )
"""
"""The functions whose state a reset clears, without and with their schema. Omits a name that another function also has.

PostgreSQL numbers the objects of users from 16384. An extension's function must declare that it keeps no state in its
session: as PARALLEL SAFE, or as IMMUTABLE and not PARALLEL RESTRICTED. That excludes `dblink_connect` and `isn_weak`.
The listed extensions are known to keep none that outlasts a reset.
"""


def read_builtins(driver: Any) -> Builtins:
    """Query a new connection. Raises only if it is broken."""
    rows: list[tuple[str, bool]] = []
    with suppress(Exception), driver.cursor() as cursor:  # the role may not read the catalog
        cursor.execute(_BUILTINS)
        rows = cursor.fetchall()
    driver.rollback()
    return Builtins(
        volatile=frozenset(name for name, is_volatile in rows if is_volatile),
        non_volatile=frozenset(name for name, is_volatile in rows if not is_volatile),
    )


def text_of(statement: Any, driver: object) -> str:
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    if hasattr(statement, "as_string"):
        with suppress(Exception):  # executing it reports the error
            return str(statement.as_string(driver))
    return str(statement)


def modes_of(driver: object) -> list[object]:
    return [getattr(driver, name, None) for name in ("isolation_level", "read_only", "readonly", "row_factory")]


def count_references(cursors: Sequence[object], driver: object) -> int:
    """How often the cursors refer to `driver`, directly or through the adapters of their parameters and columns.

    Follows only psycopg's objects and their containers, so it counts no reference of the application.
    """
    return count_references_from(cursors, driver, _is_followed)


def _is_followed(cls: type) -> bool:
    if cls.__name__ == "AdaptersMap":  # large, and has only classes
        return False
    return any(base in (dict, list, tuple) or base.__module__.startswith("psycopg") for base in cls.__mro__)
