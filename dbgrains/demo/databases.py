"""The databases of `dbgrains demo` and `dbgrains bench`: an embedded server, or the user's, which are cleaned up."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Final

from dbgrains.backends.postgres.pool import PostgresPool
from dbgrains.backends.postgres.url import parse_url
from dbgrains.backends.redis.client.client import RedisClient
from dbgrains.backends.redis.client.url import RedisTarget
from dbgrains.config.checks import check_installed
from dbgrains.errors import ConfigError, StateError, StorageError
from dbgrains.logs.logger import get_logger
from dbgrains.testing.redis_server import EmbeddedRedis

FORGET_TIMEOUT_S: Final = 5.0

_TABLES: Final = """
SELECT attrelid::regclass::text FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid
WHERE starts_with(relname, 'dbgrains_') AND relkind = 'r' AND attname = 'cluster' AND pg_table_is_visible(attrelid)
"""
"""The quoted names of the tables that the stores have created."""

log = get_logger(__name__)


@dataclass(frozen=True, repr=False)
class Databases:
    redis_url: str | None = None
    postgres_url: str | None = None

    @property
    def arguments(self) -> list[str]:
        """The options of `dbgrains.demo.member`. libpq's format becomes a URL, whose password errors redact."""
        urls = {"--redis": self.redis_url, "--postgres": self.postgres_url and parse_url(self.postgres_url).dsn}
        return [word for option, url in urls.items() if url is not None for word in (option, url)]


@asynccontextmanager
async def borrowed(given: Databases, cluster: str) -> AsyncIterator[Databases]:
    """Yield the given databases, or an embedded Redis if there are none. Deletes the cluster's data on exit."""
    async with AsyncExitStack() as stack:
        if given.postgres_url is not None:
            pool = postgres_pool(given.postgres_url)
            stack.push_async_callback(pool.close)
            await pool.open()
            stack.push_async_callback(_delete_rows, pool, cluster)
        if given.redis_url is not None:
            stack.push_async_callback(_delete_keys, given.redis_url, cluster)
        if given == Databases():
            server = await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))
            given = Databases(server.url)
        yield given


def postgres_pool(url: str) -> PostgresPool:
    """Create a pool of one connection, which creates no tables."""
    check_installed("--postgres", "asyncpg", extra="postgres")
    if not url.strip():  # libpq's format would take it for the local server
        raise ConfigError("--postgres: got an empty string; expected a URL")
    parsed = parse_url(url, "--postgres")
    return PostgresPool(parsed, {}, timeout_s=FORGET_TIMEOUT_S, connections=1, options={}, name="database")


async def _delete_rows(pool: PostgresPool, name: str) -> None:
    """Delete all rows of the cluster `name`. The tables stay, because other clusters may use them."""
    try:
        async with pool.connection() as connection:
            for (table,) in await connection.fetch(_TABLES):
                await connection.execute(f"DELETE FROM {table} WHERE cluster = $1", name)
    except (StorageError, StateError) as error:
        log.error("the demo's rows stay in the database", cluster=name, error=str(error))


async def _delete_keys(redis_url: str, name: str) -> None:
    """Delete all keys of the cluster `name` from a user's Redis. Its members must have stopped."""
    client = RedisClient(RedisTarget.parse(redis_url), timeout_s=FORGET_TIMEOUT_S, needed="+scan +unlink")
    client.start()
    try:
        cursor = b"0"
        while True:
            cursor, keys = await client.command("SCAN", cursor, "MATCH", f"*dg:{name}:*", "COUNT", 1000)
            if keys:
                await client.command("UNLINK", *keys)
            if int(cursor) == 0:
                return
    except StorageError as error:
        log.error("the demo's keys stay on the server", cluster=name, error=str(error))
    finally:
        await client.stop()
