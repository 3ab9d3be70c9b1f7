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
from importlib import import_module
from operator import methodcaller
from traceback import walk_stack
from typing import Any, Final, TypeVar
from weakref import WeakSet

from dbgrains.logger import get_logger

SQLITE_WAIT_S: Final = 1.0
"""The longest wait for `_SQLITE_LOCK`. Its holder may be waiting for this very call, as in a `post_save` receiver."""

_SQLITE_LOCK: Final = threading.Lock()
"""Makes calls take turns on SQLite, where concurrent writers fail with "database is locked"."""

_DJANGOS_OWN_SQL: Final = frozenset(
    {
        "execute_sql",  # the ORM
        "connect",  # includes the receivers of `connection_created`, which run for every connection
        "savepoint",
        "savepoint_commit",
        "savepoint_rollback",
        "_start_transaction_under_autocommit",
    }
)
"""The functions in `django.db` whose statements leave nothing behind that a new connection would lack."""

_CHANGES_SETTING: Final = re.compile(
    r"set_config|(^|[;'\"]|\*/)\s*(SET|USE)\s+(?!LOCAL\b)", re.IGNORECASE | re.MULTILINE
)
"""Finds a statement such as `SET search_path`. A false match only costs a reconnect."""

T = TypeVar("T")

log = get_logger(__name__)


def run_and_close(step: Callable[[], T]) -> T:
    """Run a synchronous step. Ignores `CONN_MAX_AGE`, or each of the many step threads would keep a connection."""
    try:
        return step()
    finally:
        _clean_up(methodcaller("close"))


class TurnConnections:
    """Django's connections in the current thread, which one turn after another uses."""

    def __init__(self) -> None:
        self._is_in_turn = False
        self._has_run_raw_sql = False
        """If so, a connection may have a lock, a temporary table or other state that the turn relies on."""
        self._has_changed_setting = False
        self._cursors = WeakSet[Any]()
        """The cursors that are still referenced, as by `aiterator()`."""
        self._uses_sqlite = False
        self._connections: list[Any] = []
        handler = import_module("django.db").connections
        with suppress(Exception):  # a query reports invalid settings
            for alias in handler:
                with suppress(Exception):  # an unused database may lack its driver
                    self._adopt(handler[alias])

    def _adopt(self, connection: Any) -> None:
        self._connections.append(connection)
        connection.execute_wrappers.append(self._observe)
        self._uses_sqlite |= connection.alias == "default" and connection.vendor == "sqlite"
        settings = connection.settings_dict
        if connection.vendor == "postgresql" and settings["OPTIONS"].get("pool"):
            # Steps and requests can empty Django's pool, and a turn that holds its last connection would deadlock with
            # its own nested call. The threads are a pool already, so they keep connections of their own.
            options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
            connection.settings_dict = settings | {"OPTIONS": options, "CONN_MAX_AGE": None}

    def _observe(self, execute: Callable[..., T], sql: object, values: object, many: bool, context: Any) -> T:
        self._cursors.add(context["cursor"])
        if not _is_called_by_django():
            self._has_run_raw_sql = True
            self._has_changed_setting |= _CHANGES_SETTING.search(str(sql)) is not None
        return execute(sql, values, many, context)

    def run(self, function: Callable[[], T]) -> T:
        _clean_up(_close_if_broken if self._is_in_turn else methodcaller("close_if_unusable_or_obsolete"))
        self._is_in_turn = True
        is_locked = self._uses_sqlite and _SQLITE_LOCK.acquire(timeout=SQLITE_WAIT_S)
        try:
            return function()
        finally:
            if is_locked:
                _SQLITE_LOCK.release()

    def can_reconnect(self) -> bool:
        opened = [connection for connection in self._connections if connection.connection is not None]
        is_in_transaction = any(connection.in_atomic_block or not connection.autocommit for connection in opened)
        return not opened or not (self._has_run_raw_sql or self._cursors or is_in_transaction)

    def close(self) -> None:
        _clean_up(methodcaller("close"))
        self._has_run_raw_sql = self._has_changed_setting = False

    def end_session(self) -> None:
        """Apply Django's rules for the end of a request, but never pass a changed setting on to the next turn."""
        _clean_up(methodcaller("close" if self._has_changed_setting else "close_if_unusable_or_obsolete"))
        self._is_in_turn = self._has_run_raw_sql = self._has_changed_setting = False
        self._cursors.clear()
        for connection in self._connections:
            connection.queries_log.clear()  # filled if `DEBUG` is set


def _is_called_by_django() -> bool:
    return any(
        frame.f_code.co_name in _DJANGOS_OWN_SQL and frame.f_globals.get("__name__", "").startswith("django.db.")
        for frame, _ in walk_stack(sys._getframe())
    )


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
