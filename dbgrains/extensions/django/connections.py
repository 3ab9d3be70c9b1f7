"""Connects Django's `DatabaseWrapper` objects to the pool. Each turn has its own, where libraries store the tenant."""

import math
import os
import re
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any, Final

from dbgrains.extensions.django.pool import Pool, Pooled
from dbgrains.logs.logger import get_logger

RETRY_S: Final = 0.1
WARN_EVERY_S: Final = 10.0
SQLITE_WAIT_S: Final = 1.0
"""The longest wait for `_SQLITE_LOCK`. Its holder may be waiting for this very call, as in a `post_save` receiver."""

_RESET: Final = (
    "CLOSE ALL; RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL; SET client_encoding = UTF8;"
    "DISCARD TEMP; DISCARD SEQUENCES; SELECT pg_advisory_unlock_all()"
)
"""`DISCARD ALL` would drop the driver's prepared statements. Behind PgBouncer, `RESET ALL` loses Django's encoding."""

_LEFTOVERS: Final = "SELECT FROM pg_prepared_statements WHERE from_sql UNION ALL SELECT FROM pg_listening_channels()"
"""State for which a connection is closed. The driver may have buffered the notifications of a channel."""

_PING: Final = "SELECT WHERE false"

_AT_LIMIT: Final = re.compile(
    "too many (clients|connections)|slots are reserved|max[_ ](client|user)[_ ]conn|max clients reached", re.IGNORECASE
)
_SQLITE_LOCK: Final = threading.Lock()  # concurrent writers would fail with "database is locked"
_IN_MEMORY: Final[dict[tuple[str, str], object]] = {}
_HANDLER: Final = import_module("django.db").connections


log = get_logger(__name__)


class TurnConnections:
    """Django's connections in the thread of one turn."""

    def __init__(self, pool: Pool) -> None:
        self._uses_sqlite = False
        self._borrowers: list[_Borrower] = []
        with suppress(Exception):  # a query reports invalid settings
            for alias in _HANDLER:
                with suppress(Exception):  # an unused database may lack its driver
                    wrapper = _HANDLER[alias]
                    self._uses_sqlite |= alias == "default" and wrapper.vendor == "sqlite"
                    if shared := share_if_in_memory(wrapper):
                        _HANDLER[alias] = shared
                    else:
                        self._borrowers.append(_Borrower(wrapper, pool))

    def run[T](self, function: Callable[[], T], deadline: float) -> T:
        is_locked = self._uses_sqlite and _SQLITE_LOCK.acquire(timeout=SQLITE_WAIT_S)
        try:
            for borrower in self._borrowers:
                borrower.resume(deadline)
            return function()
        finally:
            if is_locked:
                _SQLITE_LOCK.release()

    @property
    def has_connection(self) -> bool:
        return any(borrower.held is not None for borrower in self._borrowers)


class _Borrower:
    """Supplies one wrapper. Django's own `connect` still runs, and sets up a reused connection like a new one."""

    def __init__(self, wrapper: Any, pool: Pool) -> None:
        self._wrapper, self._pool = wrapper, pool
        self.held: Pooled | None = None
        self._own_references = 0
        """The reference count of the driver's connection before the turn could store it."""
        self._deadline = 0.0
        self._is_postgres = wrapper.vendor == "postgresql"
        settings = wrapper.settings_dict
        if self._is_postgres and settings["OPTIONS"].get("pool"):  # steps and web requests can empty Django's pool
            options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
            wrapper.settings_dict = settings | {"OPTIONS": options, "CONN_MAX_AGE": None}
        wrapper.connect = partial(self._connect, wrapper.connect)
        wrapper._close = partial(self._close, wrapper._close)

    def resume(self, deadline: float) -> None:
        self._deadline = deadline
        if self.held is not None and self._wrapper.errors_occurred:
            self.held.expires_at = 0.0  # after a failover, its server may be read-only
        close_if_broken(self._wrapper)

    def _connect(self, connect: Callable[[], None]) -> None:
        """Only `connect` borrows. An application calls `get_new_connection` to get a second connection."""
        self.held, open_new = None, self._wrapper.get_new_connection
        if os.getpid() == self._pool.pid:  # a forked process must not use its parent's sockets
            self._wrapper.get_new_connection = partial(self._borrow, open_new)
        try:
            connect()
        finally:
            self._wrapper.get_new_connection = open_new
        self._own_references = sys.getrefcount(self._wrapper.connection)

    def _borrow(self, open_new: Callable[[object], object], parameters: object) -> object:
        while True:
            self.held = found = self._pool.take(self._wrapper.alias)
            if found is None:
                self.held = self._try_connect(open_new, parameters)
                if self.held is not None:
                    return self.held.driver
            elif found.parameters == parameters and not found.is_expired and _has_no_rows(found.driver, _PING):
                self._wrapper.isolation_level = found.isolation_level
                return found.driver
            else:
                found.close()

    def _try_connect(self, open_new: Callable[[object], Any], parameters: object) -> Pooled | None:
        wrapper = self._wrapper
        try:
            driver = open_new(parameters)
        except wrapper.Database.OperationalError as error:
            if not _AT_LIMIT.search(str(error)) or time.monotonic() >= self._deadline:
                raise
            self._warn_of_limit()
            time.sleep(RETRY_S)
            return None
        max_age = wrapper.settings_dict["CONN_MAX_AGE"]  # by default 0, so the connection is closed after its turn
        expires_at = math.inf if max_age is None else time.monotonic() + max_age
        level = getattr(wrapper, "isolation_level", None)
        return Pooled(driver, wrapper.alias, parameters, level, _modes_of(driver), expires_at)

    def _warn_of_limit(self) -> None:
        """A caller sees only its timeout, and the turns that hold the connections may be waiting for this one."""
        if time.monotonic() - self._pool.warned_at >= WARN_EVERY_S:
            self._pool.warned_at = time.monotonic()
            log.warning(
                "Django queries are waiting at the database's connection limit",
                database=self._wrapper.alias,
                help="a turn keeps its connection until it ends. Before a long wait, release it with "
                "`await sync_to_async(connections.close_all)()`",
            )

    def _close(self, disconnect: Callable[[], None]) -> None:
        """Return the connection to the pool if possible. Channels closes it after each function."""
        held = self.held
        try:
            if held is not None and self._is_postgres and self._is_reusable(held) and self._reset(held):
                self._pool.put(held)
            else:
                disconnect()
        finally:
            self.held = None

    def _is_reusable(self, held: Pooled) -> bool:
        """False during a transaction, or if the turn has kept the driver or a cursor, or has changed the driver."""
        wrapper = self._wrapper
        if held.is_expired or wrapper.errors_occurred or wrapper.in_atomic_block or not wrapper.autocommit:
            return False
        # Django reads `connection.connection` as an application does, so only the count shows who has kept it.
        if sys.getrefcount(held.driver) > self._own_references:
            return False
        return (
            not held.driver.closed and not held.driver.info.transaction_status and _modes_of(held.driver) == held.modes
        )

    def _reset(self, held: Pooled) -> bool:
        """False if the connection is broken, or has state that outlasts a reset."""
        zone = (self._wrapper.timezone_name or "").replace("'", "''")  # saves Django a round trip
        set_zone = f"SET TIME ZONE '{zone}';" if zone else ""
        return _has_no_rows(held.driver, f"{_RESET}; {set_zone} {_LEFTOVERS}")


def _has_no_rows(driver: Any, sql: str) -> bool:
    """True if `sql` succeeds, and its last statement returns no row."""
    with suppress(Exception):
        if hasattr(driver, "pgconn"):  # a cursor of psycopg 3 might prepare the statements, and fail
            result = driver.pgconn.exec_(sql.encode())
            return bool(result.command_status == b"SELECT 0")
        with driver.cursor() as cursor:
            cursor.execute(sql)
            return bool(cursor.rowcount == 0)
    return False


def _modes_of(driver: object) -> list[object]:
    return [getattr(driver, name, None) for name in ("isolation_level", "read_only", "readonly", "row_factory")]


def share_if_in_memory(wrapper: Any) -> object:
    """A SQLite database in memory lives in its connection, so all turns share the first wrapper."""
    if wrapper.vendor != "sqlite" or not wrapper.is_in_memory_db():
        return None
    wrapper.inc_thread_sharing()
    return _IN_MEMORY.setdefault((wrapper.alias, str(wrapper.settings_dict["NAME"])), wrapper)


def close_if_broken(wrapper: Any, *, is_suspect: bool = False) -> None:
    if (is_suspect or wrapper.errors_occurred) and wrapper.connection is not None and not wrapper.in_atomic_block:
        wrapper.errors_occurred = False
        if not wrapper.is_usable():
            wrapper.close()
