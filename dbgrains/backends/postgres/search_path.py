"""The `search_path` that a connection asks for, and whether it has reached the server.

It is sent as a startup parameter, which some proxies drop without an error: Neon's does, and so does PgBouncer with
`ignore_startup_parameters`.
"""

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl

from dbgrains.backends.postgres.driver import Connection, fetch_one

PATH_ADVICE: Final = (
    "set the path on the server with `ALTER ROLE ... SET search_path = ...`, and remove it from the connection's "
    "parameters; see docs/guides/sqlalchemy.md"
)


def configured_path(dsn: str, server_settings: Mapping[str, str]) -> str:
    """The `search_path` that these connection parameters set. Empty if only the server knows it."""
    settings = {**dict(parse_qsl(dsn.partition("?")[2])), **server_settings}
    in_options = re.findall(r"search[_-]path=((?:\\.|\S)+)", settings.get("options", "")) or [""]
    return settings.get("search_path") or re.sub(r"\\(.)", r"\1", in_options[-1])


def first_schema(path: str) -> str | None:
    """None if the path is empty, or starts with the role's name."""
    if (first := re.match(r'\s*(?:"(?P<quoted>(?:[^"]|"")+)"|(?P<plain>[^\s,"]+))', path)) is None:
        return None
    schema = first["plain"].lower() if first["plain"] else first["quoted"].replace('""', '"')
    return None if schema == "$user" else schema


async def unintended_schema(connection: Connection, path: str) -> str | None:
    """The schema in which this connection creates tables, if `path` would choose another one.

    The server resolves both paths, because different strings can lead to the same schema.
    """
    if not path:
        return None
    actual_path, actual = await fetch_one(connection, "SELECT current_setting('search_path'), current_schema()")
    if actual_path == path:
        return None
    async with connection.transaction():
        await connection.execute("SELECT set_config('search_path', $1, true)", path)
        intended = await connection.fetchval("SELECT current_schema()")
    return None if actual == intended else actual
