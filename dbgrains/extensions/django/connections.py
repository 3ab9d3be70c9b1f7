"""Closes Django's database connections after steps and turns. Does nothing in a process that has not configured Django.

Django has one connection per thread and database, and cleans it up only around a request. Grains query in two places:

* A synchronous step has a thread to itself, so `run_and_close` closes that thread's connections after it.
* Async queries and `sync_to_async` run in a thread that `django_turns` lends to their turn. `TurnConnections` treats
  each turn in that thread like a request.
"""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from operator import methodcaller
from typing import Any, Final, TypeVar
from weakref import WeakSet

from dbgrains.logger import get_logger

SQLITE_WAIT_S: Final = 1.0
"""The longest wait for `_SQLITE_LOCK`. Its holder may be waiting for this very call, as in a `post_save` receiver."""

_SQLITE_LOCK: Final = threading.Lock()
"""Makes calls take turns on SQLite, where concurrent writers fail with "database is locked"."""

_IN_MEMORY: Final[dict[tuple[str, str], Any]] = {}
"""By alias and name. A SQLite database in memory lives in its connection, so all turns share that."""

_LEAVES_STATE: Final = re.compile(
    r"""
    (\A|;) (?! [\s(]* (SELECT|INSERT|UPDATE|DELETE|WITH|SAVEPOINT|RELEASE|ROLLBACK|\Z) )  # such as SET or LISTEN
    | (\A|;) \s* SELECT \s+ (\*\s+FROM\s+)? [\w."]+ \( (?! .* \bFROM\b )  # a function that is called for its effect
    | \bset_\w+\( | advisory_lock | get_lock | \bINTO \s+ (TEMP|TEMPORARY)\b
    """,
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
"""Finds SQL after which a new connection would differ. After a false match, a turn only keeps its connection longer."""

T = TypeVar("T")

log = get_logger("dbgrains.cluster.django_connections")


def run_and_close(step: Callable[[], T]) -> T:
    """Run a synchronous step. Ignores `CONN_MAX_AGE`, or each of the many step threads would keep a connection."""
    try:
        return step()
    finally:
        _clean_up(methodcaller("close"))


class TurnConnections:
    """Django's connections in the current thread, which one turn after another uses.

    Each turn gets new `DatabaseWrapper` objects, because libraries store the tenant in them. If `CONN_MAX_AGE` allows
    it, a new wrapper takes over the driver's connection of an old one, as if it came from a pool.
    """

    def __init__(self) -> None:
        self._is_in_turn = False
        self._has_state = False
        """True if the turn may rely on a setting, a lock or a temporary table of its connections."""
        self._cursors = WeakSet[Any]()
        """The cursors that are still referenced, as by `aiterator()`."""
        self._uses_sqlite = False
        self._connections: list[Any] = []
        self._spares: dict[str, Any] = {}
        """The wrappers of earlier turns whose connections are open and reset, by alias."""

    def run(self, function: Callable[[], T]) -> T:
        """Run one query or `sync_to_async` function of the current turn."""
        if self._is_in_turn:
            _clean_up(_close_if_broken)
        else:
            self._begin_turn()
        # Concurrent writers fail on SQLite, so calls take turns. The lock's holder may be waiting for this very call,
        # as in a `post_save` receiver that calls a grain. So after a timeout, run without the lock.
        is_locked = self._uses_sqlite and _SQLITE_LOCK.acquire(timeout=SQLITE_WAIT_S)
        try:
            return function()
        finally:
            if is_locked:
                _SQLITE_LOCK.release()

    def can_reconnect(self) -> bool:
        opened = [connection for connection in self._connections if connection.connection is not None]
        is_in_transaction = any(connection.in_atomic_block or not connection.autocommit for connection in opened)
        return not opened or not (self._has_state or self._cursors or is_in_transaction)

    def close(self) -> None:
        for connection in (*self._connections, *self._spares.values()):
            _close(connection)
        self._spares.clear()
        self._has_state = False

    def end_session(self) -> None:
        """Apply Django's rules for the end of a request, but never pass a setting on to the next turn."""
        for connection in self._connections:
            if self._try_reset(connection):
                self._spares[connection.alias] = connection
            else:
                _close(connection)
        self._connections.clear()
        self._cursors.clear()
        self._is_in_turn = self._has_state = False

    def _begin_turn(self) -> None:
        self._is_in_turn = True
        handler = import_module("django.db").connections
        with suppress(Exception):  # a query reports invalid settings
            for old in handler.all(initialized_only=True):
                del handler[old.alias]
            for alias in handler:
                with suppress(Exception):  # an unused database may lack its driver
                    handler[alias] = self._adopt(handler[alias])

    def _adopt(self, connection: Any) -> Any:
        """Prepare a new `DatabaseWrapper`, Django's connection object, and return the one that the turn should use."""
        settings = connection.settings_dict
        if connection.vendor == "sqlite":
            self._uses_sqlite |= connection.alias == "default"
            if connection.is_in_memory_db():  # the data lives in the connection, so all turns share the first one
                connection.inc_thread_sharing()
                return _IN_MEMORY.setdefault((connection.alias, str(settings["NAME"])), connection)
        if connection.vendor == "postgresql" and settings["OPTIONS"].get("pool"):
            # Bypass Django's pool. Workflow steps and web requests can empty it, and a turn with its last connection
            # would deadlock with its own nested call. The query threads are a pool already.
            options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
            connection.settings_dict = settings | {"OPTIONS": options, "CONN_MAX_AGE": None}
        # `_observe` notices SQL whose effect a reconnect would lose, such as `SET`. `_run_setup` exempts the SQL that
        # runs while Django opens a connection or cursor, because that would run again.
        connection.execute_wrappers.append(self._observe)
        reuse_or_connect = partial(self._connect, connection, connection.connect)
        connection.connect = partial(self._run_setup, reuse_or_connect)
        connection.cursor = partial(self._run_setup, connection.cursor)
        self._connections.append(connection)
        return connection

    def _run_setup(self, set_up: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Ignore statements that would run again after a reconnect, such as django-tenants' `SET` for each cursor."""
        had_state = self._has_state
        try:
            return set_up(*args, **kwargs)
        finally:
            self._has_state = had_state

    def _connect(self, connection: Any, connect: Callable[[], None]) -> None:
        """Replace `connection.connect`, to reuse the open connection of an earlier turn if there is a healthy one.

        Django's own `connect` still runs, and gets the spare from `get_new_connection`. So it is set up like a new
        connection: its time zone, its role, and the `connection_created` signal.
        """
        spare = self._spares.pop(connection.alias, None)
        if spare is not None:
            spare.close_if_unusable_or_obsolete()
            spare.close_if_health_check_failed()
        if spare is None or spare.connection is None:
            connect()
        else:
            connection.get_new_connection = lambda _: spare.connection
            try:
                connect()
            finally:
                del connection.get_new_connection
            connection.close_at = spare.close_at
            connection.isolation_level = getattr(spare, "isolation_level", None)  # set by `get_new_connection`

    def _try_reset(self, connection: Any) -> bool:
        """True if another turn can use the connection. A library's `SET` may have bypassed `_observe`."""
        with suppress(Exception):  # the connection is broken, or in a transaction
            connection.close_if_unusable_or_obsolete()
            if connection.connection is None or connection.in_atomic_block:
                return False
            if connection.vendor != "postgresql":
                return not self._has_state
            with connection.connection.cursor() as cursor:
                cursor.execute("DISCARD ALL")
            return True
        return False

    def _observe(self, execute: Callable[..., T], sql: object, values: object, many: bool, context: Any) -> T:
        self._cursors.add(context["cursor"])
        self._has_state = self._has_state or _LEAVES_STATE.search(str(sql)) is not None
        return execute(sql, values, many, context)


def _close(connection: Any) -> None:
    try:
        connection.close()
    except Exception as error:  # noqa: BLE001  the thread must go on to its next turn
        log.warning("failed to close a Django connection", error=repr(error))


def _close_if_broken(connection: Any) -> None:
    if connection.errors_occurred and connection.connection is not None and not connection.in_atomic_block:
        if connection.is_usable():
            connection.errors_occurred = False
        else:
            connection.close()


def _clean_up(close: Callable[[Any], object]) -> None:
    """Apply `close` to each connection of this thread."""
    if not is_configured():
        return
    try:
        for connection in import_module("django.db").connections.all(initialized_only=True):
            close(connection)
    except Exception as error:  # noqa: BLE001  a step that has committed must not be retried for this
        log.warning("failed to close a Django connection", error=repr(error))


def is_configured() -> bool:
    return "django.conf" in sys.modules and bool(import_module("django.conf").settings.configured)
