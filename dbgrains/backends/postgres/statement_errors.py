"""Decides whether an error that ends a `tx.connection()` transaction is an outage, or the method's result.

The class is not enough: asyncpg raises the same bare TimeoutError for the pool's limit and for a statement's own
`timeout=`, and so does any HTTP client. The traceback shows which connection raised the error, and with which timeout.
That also covers cursors and prepared statements, and the application keeps a real asyncpg connection.
"""

from __future__ import annotations

from collections.abc import Mapping
from traceback import walk_tb
from typing import Any, Final

from dbgrains.util.failure_text import summary_of

CONFLICT_STATES: Final = ("40001", "40P01")
"""A serialization failure and a deadlock. Callers recognize these outages by the names of asyncpg's classes."""

_OUTAGE_STATES: Final = ("08", "25P03", *CONFLICT_STATES, "53", "57P", "58")
"""SQLSTATE prefixes: lost connection, idle timeout, conflicts, resources, shutdown and I/O.

`statement_timeout`, `lock_timeout` and NOWAIT are absent, because the application chooses them.
"""


def outage_reason(error: BaseException, proxy: Any, transaction: Any) -> str | None:
    """Describe the outage behind `error`, if any. `proxy` is the pooled connection that `transaction` runs on."""
    if isinstance(error, BaseExceptionGroup):
        reasons = [outage_reason(inner, proxy, transaction) for inner in error.exceptions]
        return reasons[0] if all(reasons) else None
    connection, calls = _connection_of(transaction), _driver_calls(error)
    if not isinstance(error, Exception) or not any(
        call.get("self") is proxy or _connection_of(call.get("self")) is connection for call in calls
    ):
        return None
    if isinstance(error, TimeoutError):
        # Only the outermost `timeout` is the application's argument. Inner functions fill in the pool's limit.
        if next((call["timeout"] for call in calls if "timeout" in call), None) is not None:
            return None
        return "TimeoutError: no reply in time. If the statement is slow, raise command_timeout in postgres_options="
    state = getattr(error, "sqlstate", None)
    is_outage = connection.is_closed() if state is None else state.startswith(_OUTAGE_STATES)
    return summary_of(error) if is_outage else None


def _driver_calls(error: BaseException) -> list[Mapping[str, Any]]:
    """The local variables of each asyncpg function that `error` has passed through."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    return [frame.f_locals for frame in frames if frame.f_globals.get("__package__") == "asyncpg"]


def _connection_of(owner: object) -> Any:
    """The connection of an asyncpg transaction, cursor or prepared statement. Other objects are returned unchanged."""
    return getattr(owner, "_connection", owner)
