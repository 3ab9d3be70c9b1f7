"""PostgresPool: the connections of one member to PostgreSQL, as it is run in production.

behind PgBouncer               noticed when it connects: then no statement is prepared, and no setting of a session
after a fail-over              only a server that takes writes is used; a connection to a former primary ends
a member that stands still     the server ends its transaction after `IDLE_S`, so that its grains start elsewhere
a role that owns nothing       tables that are there are used; what the role lacks is named when the member starts
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from socket import gaierror
from ssl import CERT_NONE, SSLCertVerificationError, SSLContext
from types import MappingProxyType
from typing import Any, Final

from dbgrains.backends.postgres.url import SSL_MODES, PostgresUrl
from dbgrains.errors import (
    ClusterNotRunningError,
    DbgrainsError,
    StateError,
    StorageAuthError,
    StorageConfigError,
    StorageUnavailableError,
)
from dbgrains.logger import get_logger
from dbgrains.util.own_loop import check_own_loop
from dbgrains.util.reading_timeout import ReadingTimeout

IDLE_S: Final = 20
"""Time for which a transaction may wait for its member. The grains that it has locked start nowhere else meanwhile."""

SNAPSHOT_IDLE_S: Final = 600
"""Idle timeout of a snapshot. It locks no rows, but delays VACUUM."""

QUEUE_S: Final = 30.0
"""Time after which a grain waits for a connection no longer, if none became free. Otherwise it waits on: thousands may
want one at the same moment."""

_IDLE: Final = "idle_in_transaction_session_timeout"

_LOCK: Final = 0x6462677261696E73
"""Number of the lock under which members create the tables, one after the other."""

_MISSING: Final = "SELECT name FROM unnest($1::text[]) AS name WHERE to_regclass(name) IS NULL"

_RESET: Final = "SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL"

_LACKING: Final = """
SELECT DISTINCT needed FROM unnest($1::text[]) AS name, unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) AS needed
WHERE NOT has_table_privilege(name, needed)
"""

_PASSING: Final = ("08", "25", "40", "53", "55", "57", "58", "XX")
"""Classes of errors that may pass by themselves (PostgreSQL, Appendix A): of connections, resources and restarts."""

log = get_logger(__name__)


class PostgresPool:
    """Connects when a connection is first needed. `tables` has the statement that creates each table and index."""

    def __init__(
        self,
        url: PostgresUrl,
        tables: Mapping[str, str],
        *,
        timeout_s: float,
        connections: int,
        options: Mapping[str, Any],
        name: str,
        optional: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        """`optional` are tables without which everything else works."""
        self._url = url
        self._tables = tables
        self._optional = optional
        self._timeout_s = timeout_s
        self._connections = connections
        self._options = {**url.options, **options}
        self.place = url.place
        """The server and the database, without credentials."""
        self._name = f"{name} ({self.place})"
        self._pool: Any = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._opening = asyncio.Lock()
        self._snapshot: tuple[Any, asyncio.Lock] | None = None
        """The connection of `snapshot`, and the lock that serializes its users."""
        self._given_at = 0.0
        """Time at which a connection was last given out."""
        self._is_closed = False
        self._is_shared = False
        """True if a pooler gives each transaction any connection to the server."""
        self.lacks = ""
        """The reason why the optional tables can't be used; empty if they can."""
        self.reads_committed = False
        """True if a statement outside of a transaction sees what others have written before it got its locks."""

    async def open(self) -> None:
        """Connect, and create the tables that are missing."""
        await self._opened()

    async def close(self) -> None:
        self._is_closed = True
        if self._pool is not None:
            await self._pool.close()

    @asynccontextmanager
    async def connection(self) -> AsyncIterator[Any]:
        """A connection for the length of a block. Errors of the driver leave the block as ours."""
        if self._snapshot is not None:
            shared, lock = self._snapshot
            async with lock:
                with self.translated():
                    yield shared
            return
        connection = await self.take()
        try:
            with self.translated(connection):
                yield connection
        finally:
            await self.give_back(connection)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        """A connection in a transaction that the server ends if this member stands still in it.

        Whatever the database's default is, each statement reads what others have written before it got its locks.
        """
        is_committing = False
        try:
            async with self.connection() as connection, connection.transaction(isolation="read_committed"):
                await self.limit_idle_time(connection)
                yield connection
                is_committing = True
        except StorageUnavailableError as error:
            if is_committing:
                error.was_sent = may_be_committed(error)
            raise

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[None]:
        """Make every `connection` within the block read from one snapshot. For a pool that nothing else writes with."""
        async with self.connection() as connection, connection.transaction(isolation="repeatable_read", readonly=True):
            await connection.execute(f"SET LOCAL {_IDLE} = '{SNAPSHOT_IDLE_S}s'")
            lock = asyncio.Lock()
            self._snapshot = connection, lock
            try:
                yield
            finally:
                self._snapshot = None
                async with lock:  # after a failure, other readers may still be using the connection
                    pass

    async def take(self) -> Any:
        check_own_loop(self._loop, f"postgres: {self._name}")
        pool = await self._opened()
        loop = asyncio.get_running_loop()
        with self.translated():
            try:
                async with ReadingTimeout(loop.time() + QUEUE_S, lambda: self._given_at + QUEUE_S):
                    connection = await pool.acquire()
            except TimeoutError as error:
                raise TimeoutError(f"none of {self._connections} connections was free in time") from error
        self._given_at = loop.time()
        return connection

    async def give_back(self, connection: Any, *, resets: bool = False) -> None:
        """Let others have a connection. `resets`: the application may have changed its settings.

        This doesn't fail: what was written before has been written.
        """
        try:
            if resets and not self._is_shared:
                with suppress(DbgrainsError), self.translated():
                    await connection.execute(_RESET)
        finally:
            with suppress(DbgrainsError), self.translated():
                await self._pool.release(connection, timeout=self._timeout_s)

    async def limit_idle_time(self, connection: Any) -> None:
        """Have the server end the transaction that has just begun if this member stands still in it."""
        if self._is_shared:  # otherwise the whole connection has that limit
            await connection.execute(f"SET LOCAL {_IDLE} = '{IDLE_S}s'")

    @contextmanager
    def translated(self, connection: Any = None) -> Iterator[None]:
        """Raise errors of asyncpg as ours. A connection to a server that takes no writes any more is ended."""
        import asyncpg  # an optional dependency, which few programs need

        try:
            yield
        except (asyncpg.InvalidAuthorizationSpecificationError, asyncpg.InvalidPasswordError) as error:
            raise StorageAuthError(f"postgres: {self._name} was refused: {error}") from error
        except (asyncpg.InvalidSQLStatementNameError, asyncpg.DuplicatePreparedStatementError) as error:
            raise StorageConfigError(
                f"postgres: {self._name} reaches another server connection with each transaction, as behind PgBouncer: "
                f"pass statement_cache_size=0 to PostgresStateStore; {error}"
            ) from error
        except (
            asyncpg.InsufficientPrivilegeError,
            asyncpg.InvalidCatalogNameError,
            asyncpg.SyntaxOrAccessError,
            asyncpg.ClientConfigurationError,
        ) as error:
            raise StorageConfigError(f"postgres: {self._name} cannot be used as configured: {error}") from error
        except asyncpg.InFailedSQLTransactionError as error:
            raise StateError(
                f"postgres: {self._name}: an earlier statement of this step has failed, so nothing of it is written. "
                "Put a statement that may fail into a block of its own: async with connection.transaction()"
            ) from error
        except (
            asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError, TimeoutError,
        ) as error:  # fmt: skip
            text = (
                f"postgres: {self._name}: {_help_for(error)}{type(error).__name__}: {str(error) or 'no answer in time'}"
            )
            state = getattr(error, "sqlstate", None)
            if state is not None and not state.startswith(_PASSING):
                raise StateError(f"{text}; nothing written") from error
            if connection is not None and isinstance(error, asyncpg.ReadOnlySQLTransactionError):
                connection.terminate()
            away = StorageUnavailableError(text)
            away.was_sent = False  # nothing is written before a transaction commits
            raise away from error

    # --- connecting ---------------------------------------------------------------------------------------

    async def _opened(self) -> Any:
        """The pool of asyncpg. It is made by the first one who needs it."""
        if self._pool is not None and not self._is_closed:
            return self._pool
        async with self._opening:
            if self._is_closed:
                raise ClusterNotRunningError(f"{self._name} has stopped with its cluster")
            if self._pool is None:
                with self.translated():
                    pool = await self._connected()
                    try:
                        async with pool.acquire() as connection:
                            await self._prepare(connection, self._tables)
                            try:
                                await self._prepare(connection, self._optional)
                            except StorageConfigError as error:
                                self.lacks = str(error)
                            isolation = await connection.fetchval("SHOW default_transaction_isolation")
                            self.reads_committed = isolation == "read committed"
                    except BaseException:
                        await pool.close()
                        raise
                self._pool, self._loop = pool, asyncio.get_running_loop()
        return self._pool

    async def _connected(self) -> Any:
        """A pool whose first connection has been tried."""
        import asyncpg

        self._check_tls()
        given = self._options.get("server_settings") or {}
        pool = await self._new_pool(server_settings={_IDLE: f"{IDLE_S}s", **given})
        try:
            async with pool.acquire() as connection:
                source = await connection.fetchval(f"SELECT source FROM pg_settings WHERE name = '{_IDLE}'")
            if source == "client":
                return pool
        except asyncpg.ProtocolViolationError as error:
            if "startup parameter" not in str(error):
                await pool.close()
                raise
        except BaseException:
            await pool.close()
            raise
        # The setting has not reached the server: there is a pooler between.
        await pool.close()
        self._is_shared = True
        return await self._new_pool(**{"statement_cache_size": 0, **self._options})

    def _check_tls(self) -> None:
        """Reject missing certificate files, and warn if the option `ssl` weakens the URL's `sslmode`."""
        option, wanted = self._options.get("ssl"), self._url.sslmode
        if option is None:
            missing = [key for key, path in self._url.files.items() if not Path(path).exists()]
            if missing and wanted in ("require", "verify-ca", "verify-full"):
                raise StorageConfigError(f"postgres: {self._name}: the file in {missing[0]}= does not exist")
        elif wanted is not None and SSL_MODES.index(_mode_of(option)) < SSL_MODES.index(wanted):
            log.warning("postgres option ssl overrides a stricter sslmode in the URL", store=self._name, sslmode=wanted)

    async def _new_pool(self, **more: Any) -> Any:
        import asyncpg

        timeout_s = self._timeout_s

        class Connection(asyncpg.Connection):  # type: ignore[misc]
            """Is not reset after each use: our own statements leave nothing behind."""

            def get_reset_query(self) -> str:
                return ""

            async def execute(self, query: str, *arguments: Any, **options: Any) -> Any:
                """Give a rollback a time limit. Before 0.32 asyncpg first waits, without a limit, until the server has
                cancelled a statement whose time was over."""
                if not query.startswith("ROLLBACK"):
                    return await super().execute(query, *arguments, **options)
                try:
                    async with asyncio.timeout(timeout_s):
                        return await super().execute(query, *arguments, **options)
                except TimeoutError:
                    self.terminate()
                    raise

        options = {
            "connection_class": Connection,
            "target_session_attrs": "read-write",
            "min_size": 0,
            "max_size": self._connections,
            "timeout": self._timeout_s,
            "command_timeout": self._timeout_s,
        }
        return await asyncpg.create_pool(self._url.dsn, **{**options, **self._options, **more})

    async def _prepare(self, connection: Any, tables: Mapping[str, str]) -> None:
        """Create the tables that are missing, and check that this role may use them.

        Nothing else is done to tables that are there: that would need their owner, and wait for each VACUUM.
        """
        import asyncpg

        names = list(tables)
        if await connection.fetch(_MISSING, names):
            async with connection.transaction(isolation="read_committed"):
                await connection.execute(f"SELECT pg_advisory_xact_lock({_LOCK})")
                missing = [name for (name,) in await connection.fetch(_MISSING, names)]
                try:
                    for name in missing:
                        await connection.execute(tables[name])
                except asyncpg.InsufficientPrivilegeError as error:
                    raise StorageConfigError(
                        f"postgres: {self._name} needs {', '.join(missing)}, and this role may not create them "
                        f"({error}). Start one member with a role that may, or grant it CREATE on the schema"
                    ) from error
        names = [name for name, statement in tables.items() if "CREATE TABLE" in statement]
        if lacking := [right for (right,) in await connection.fetch(_LACKING, names)]:
            raise StorageConfigError(
                f"postgres: {self._name}: this role may not {', '.join(sorted(lacking))} in {', '.join(names)}; "
                "let their owner GRANT SELECT, INSERT, UPDATE, DELETE on them"
            )

    def __repr__(self) -> str:
        return f"PostgresPool({self._name})"


def _mode_of(option: object) -> str:
    """The `sslmode` that a value of asyncpg's option `ssl` amounts to."""
    if isinstance(option, SSLContext) and not option.check_hostname:
        return "require" if option.verify_mode == CERT_NONE else "verify-ca"
    if isinstance(option, str) and option in SSL_MODES:
        return option
    return "verify-full" if option else "disable"


def may_be_committed(error: StorageUnavailableError) -> bool:
    """True if a transaction may have taken effect although its COMMIT failed: the server hasn't said that it has rolled
    it back.
    """
    state = getattr(error.__cause__, "sqlstate", None) or ""
    return not state.startswith("40") or state == "40003"


def _help_for(error: BaseException) -> str:
    """The beginning of an error text, if the error alone doesn't say what helps."""
    from asyncpg.exceptions import TargetServerAttributeNotMatched

    if isinstance(error, TargetServerAttributeNotMatched):
        return "no server there takes writes, as during a fail-over: "
    if isinstance(error, SSLCertVerificationError):
        return "the server's certificate was not accepted; check the host name, or name its CA with sslrootcert=PATH: "
    if isinstance(error, ConnectionRefusedError | FileNotFoundError | gaierror):
        return "nothing answers there, start PostgreSQL or correct the address: "
    return ""
