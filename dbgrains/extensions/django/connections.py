"""Connects Django's `DatabaseWrapper` objects to the pool. Each turn has its own, where libraries store the tenant."""

from __future__ import annotations

import math
import os
import re
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from typing import Any, Final, TypeVar
from weakref import WeakSet

from dbgrains.extensions.django.drivers import count_references, modes_of, read_builtins, text_of
from dbgrains.extensions.django.hooks import close_connections
from dbgrains.extensions.django.pool import Pool, Pooled
from dbgrains.extensions.django.sql import Builtins, effects_of
from dbgrains.logger import get_logger

RETRY_S: Final = 0.1
SQLITE_WAIT_S: Final = 1.0
"""The longest wait for `_SQLITE_LOCK`. Its holder may be waiting for this very call, as in a `post_save` receiver."""

_RESET: Final = (
    "CLOSE ALL; RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL; SET client_encoding = UTF8; UNLISTEN *;"
    "DISCARD TEMP; DISCARD SEQUENCES; SELECT pg_advisory_unlock_all()"
)
"""`DISCARD ALL` would drop the driver's prepared statements. Behind PgBouncer, `RESET ALL` loses Django's encoding."""

_AT_LIMIT: Final = re.compile(
    "too many (clients|connections)|slots are reserved|max[_ ](client|user)[_ ]conn|max clients reached", re.IGNORECASE
)
_SQLITE_LOCK: Final = threading.Lock()  # concurrent writers would fail with "database is locked"
_IN_MEMORY: Final[dict[tuple[str, str], object]] = {}
_BORROWERS: Final = threading.local()
_HANDLER: Final = import_module("django.db").connections

T = TypeVar("T")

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

    def run(self, function: Callable[[], T], deadline: float) -> T:
        is_locked = self._uses_sqlite and _SQLITE_LOCK.acquire(timeout=SQLITE_WAIT_S)
        try:
            for borrower in self._borrowers:
                borrower.resume(deadline)
            return function()
        finally:
            if is_locked:
                _SQLITE_LOCK.release()

    @property
    def has_inserted(self) -> bool:
        """True if a row was inserted since the last `release`."""
        return any(borrower.has_inserted for borrower in self._borrowers)

    def release(self) -> bool:
        """Offer the connections to other turns. False if this turn keeps any."""
        with suppress(Exception):  # a connection is broken, which its next query reports
            released = [borrower.release() for borrower in self._borrowers]
            return all(released)
        return False

    def end(self) -> None:
        for borrower in self._borrowers:
            with suppress(Exception):  # the connection is broken
                borrower.end()
        close_connections()


class _Borrower:
    """Supplies one wrapper. Django's own `connect` still runs, and sets up a reused connection like a new one."""

    def __init__(self, wrapper: Any, pool: Pool) -> None:
        self._wrapper, self._pool = wrapper, pool
        self._held: Pooled | None = None
        self._released: Pooled | None = None
        self._has_state = self.has_inserted = False
        self._cursors = WeakSet[object]()
        self._own_references = 0
        """The reference count of the driver's connection before the turn could store it."""
        self._deadline = 0.0
        self._is_postgres = wrapper.vendor == "postgresql"
        settings = wrapper.settings_dict
        if self._is_postgres and settings["OPTIONS"].get("pool"):  # steps and web requests can empty Django's pool
            options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
            wrapper.settings_dict = settings | {"OPTIONS": options, "CONN_MAX_AGE": None}
        wrapper.connect = partial(self._run_setup, self._connect, wrapper.connect)
        wrapper._cursor = partial(self._open_cursor, wrapper._cursor)
        wrapper._close = partial(self._close, wrapper._close)
        wrapper._commit = partial(_commit, wrapper._commit)
        wrapper.execute_wrappers.append(self._execute)
        setattr(_BORROWERS, wrapper.alias, self)

    def resume(self, deadline: float) -> None:
        self._deadline, released, self._released = deadline, self._released, None
        if released is not None and self._pool.take_back(released, self):
            self._held, self._wrapper.connection = released, released.driver
        elif released is not None:
            self._wrapper.close()  # a tenant library then repeats its `SET`
        close_if_broken(self._wrapper)

    def release(self) -> bool:
        """Offer the connection to other turns, unless this turn would miss it."""
        self.has_inserted = False
        if self._held is not None and self._wrapper.errors_occurred:
            self._held.expires_at = 0.0  # after a failover, its server may be read-only
        if self._held is not None and not self._has_state and not self._is_in_use(self._held):
            self._held.has_old_cursors = self._new_references(self._held) > 0
            self._released, self._held, self._wrapper.connection = self._held, None, None
            self._pool.put(self._released, self)
        return self._held is None

    def end(self) -> None:
        self.resume(0.0)
        if self._held is not None and self._has_state and self._is_postgres:
            with self._held.driver.cursor() as cursor:
                cursor.execute("SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
                if cursor.fetchone():
                    hint = "unlock it in the turn that locks it, or pass django_single_thread=True"
                    log.warning("advisory lock released at the end of its turn", database=self._held.alias, help=hint)

    def adopt(self, cursor: object, driver: object) -> None:
        """Track a new cursor of the driver. A connection that was released may have another tenant by now."""
        if self._held is None or driver is not self._held.driver:
            raise self._wrapper.Database.InterfaceError(
                "this connection has returned to the pool. Get it from django.db.connection again after each await"
            )
        self._cursors.add(cursor)

    def observe(self, statement: object) -> None:
        builtins = self._pool.builtins.get(self._wrapper.alias) or Builtins()
        effects = effects_of(text_of(statement, self._wrapper.connection), builtins)
        self.has_inserted |= effects.inserts
        self._has_state |= effects.leaves_state
        # After a reset, a custom setting is '' instead of NULL. Only users of persistent connections expect that.
        needs_new_session = effects.may_define_setting and self._wrapper.settings_dict["CONN_MAX_AGE"] == 0
        if self._held is not None and (effects.outlasts_reset or needs_new_session):
            self._held.expires_at = 0.0

    def _new_references(self, held: Pooled) -> int:
        """Django reads `connection.connection` as an application does, so only the count shows who has kept it."""
        return sys.getrefcount(held.driver) - self._own_references

    def _is_in_use(self, held: Pooled) -> bool:
        """True during a transaction, with an open cursor, or if the turn has stored the driver or changed its modes."""
        if self._is_postgres and (held.driver.info.transaction_status or modes_of(held.driver) != held.modes):
            return True
        cursors = list(self._cursors)
        has_cursor = any(not getattr(cursor, "closed", False) for cursor in cursors)
        if has_cursor or self._wrapper.in_atomic_block or not self._wrapper.autocommit:
            return True
        # The traceback of a failed query keeps its closed cursor alive.
        return self._new_references(held) > count_references(cursors, held.driver)

    def _connect(self, connect: Callable[[], None]) -> None:
        """Only `connect` borrows. An application calls `get_new_connection` to get a second connection."""
        self._held, open_new = None, self._wrapper.get_new_connection
        if os.getpid() == self._pool.pid:  # a forked process must not use its parent's sockets
            self._wrapper.get_new_connection = partial(self._borrow, open_new)
        try:
            connect()
        finally:
            self._wrapper.get_new_connection = open_new
        self._own_references = sys.getrefcount(self._wrapper.connection)

    def _borrow(self, open_new: Callable[[object], object], parameters: object) -> object:
        can_connect = True
        while True:
            self._held = found = self._pool.take(self._wrapper.alias, can_connect=can_connect)
            if found is None:
                self._held, can_connect = self._try_connect(open_new, parameters), False
                if self._held is not None:
                    return self._held.driver
            elif found.parameters == parameters and found.is_reusable and self._reset(found):
                self._wrapper.isolation_level = found.isolation_level
                return found.driver
            else:
                self._pool.close(found)

    def _try_connect(self, open_new: Callable[[object], Any], parameters: object) -> Pooled | None:
        wrapper = self._wrapper
        try:
            driver = open_new(parameters)
            if self._is_postgres and wrapper.alias not in self._pool.builtins:
                self._pool.builtins[wrapper.alias] = read_builtins(driver)
        except wrapper.Database.OperationalError as error:
            if not _AT_LIMIT.search(str(error)) or time.monotonic() >= self._deadline:
                raise
            time.sleep(RETRY_S)
            return None
        if self._is_postgres and isinstance(driver.cursor_factory, type):
            driver.cursor_factory = _observed(driver.cursor_factory, wrapper.alias)
        # Other databases have no reset, and a custom backend may connect differently for each tenant.
        can_reset = self._is_postgres and open_new.__module__.startswith("django.")
        max_age = wrapper.settings_dict["CONN_MAX_AGE"]
        expires_at = math.inf if max_age is None or (can_reset and not max_age) else time.monotonic() + max_age
        level = getattr(wrapper, "isolation_level", None)
        self._pool.add(opened := Pooled(driver, wrapper.alias, parameters, level, modes_of(driver), expires_at))
        return opened

    def _reset(self, connection: Pooled) -> bool:
        """False if the connection is broken. Runs for each new user, because a trigger can leave state unobserved."""
        with suppress(Exception):
            if hasattr(connection.driver, "pgconn"):  # a cursor of psycopg 3 might prepare the statements, and fail
                zone = (self._wrapper.timezone_name or "").replace("'", "''")  # saves Django a round trip
                sql = f"{_RESET}; SET TIME ZONE '{zone}'" if zone else _RESET
                return not connection.driver.pgconn.exec_(sql.encode()).error_message
            cursor = connection.driver.cursor()
            cursor.execute(_RESET if self._is_postgres else "SELECT 1" + self._wrapper.features.bare_select_suffix)
            cursor.close()
            return True
        return False

    def _close(self, disconnect: Callable[[], None]) -> None:
        """Return the connection to the pool if possible. Channels closes it after each function."""
        held = self._held
        try:
            if held is not None and self._try_clean(held):
                held.has_old_cursors = False
                self._pool.put(held, None)
            else:
                disconnect()
        finally:
            self._held, self._has_state = None, False

    def _try_clean(self, held: Pooled) -> bool:
        """True if another turn can have the connection. Resets any state now, because others may wait for a lock."""
        if held.is_expired or self._wrapper.errors_occurred or self._new_references(held) > 0 or self._is_in_use(held):
            return False
        return not self._has_state or (self._is_postgres and self._reset(held))

    def _run_setup(self, set_up: Callable[..., T], *args: object) -> T:
        """Ignore SQL that would be repeated on another connection, such as django-tenants' `SET` for each cursor."""
        had_state = self._has_state
        try:
            return set_up(*args)
        finally:
            self._has_state = had_state

    def _open_cursor(self, open_cursor: Callable[..., T], *args: object, **kwargs: object) -> T:
        self._cursors.add(cursor := self._run_setup(partial(open_cursor, *args, **kwargs)))
        return cursor

    def _execute(self, execute: Callable[..., T], sql: object, params: object, many: bool, context: object) -> T:
        self.observe(sql)
        return execute(sql, params, many, context)


@cache
def _observed(cursor_class: Any, alias: str) -> type:
    """Subclass psycopg's cursor, to see the cursors and SQL that bypass Django."""

    def initialize(cursor: object, driver: object, *args: object, **kwargs: object) -> None:
        cursor_class.__init__(cursor, driver, *args, **kwargs)
        if borrower := getattr(_BORROWERS, alias, None):
            borrower.adopt(cursor, driver)

    def execute(cursor: object, query: object, *args: object, **kwargs: object) -> object:
        if borrower := getattr(_BORROWERS, alias, None):
            borrower.observe(query)
        return cursor_class.execute(cursor, query, *args, **kwargs)

    def callproc(cursor: object, *args: object, **kwargs: object) -> object:
        if borrower := getattr(_BORROWERS, alias, None):
            borrower.observe("CALL")  # psycopg2 does not use `execute` for this
        return cursor_class.callproc(cursor, *args, **kwargs)

    methods: dict[str, object] = {"__init__": initialize, "execute": execute, "callproc": callproc}
    return type(cursor_class.__name__, (cursor_class,), methods)


def _commit(commit: Callable[[], T]) -> T:
    try:
        return commit()
    except Exception as error:
        traceback.clear_frames(error.__traceback__)  # the driver's frames would count as references of the turn
        raise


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
