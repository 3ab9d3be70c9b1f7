"""Typed access to asyncpg. It is an optional dependency, so only type checkers import it here."""

from typing import TYPE_CHECKING

lazy import asyncpg
lazy from asyncpg.pool import PoolConnectionProxy

if TYPE_CHECKING:
    type PooledConnection = PoolConnectionProxy[asyncpg.Record]
    type Connection = asyncpg.Connection[asyncpg.Record] | PooledConnection
else:
    PooledConnection = Connection = object  # for `typing.get_type_hints`


async def fetch_one(connection: Connection, query: str, *arguments: object) -> asyncpg.Record:
    """Run a query that always returns a row."""
    row = await connection.fetchrow(query, *arguments)
    assert row is not None, query
    return row
