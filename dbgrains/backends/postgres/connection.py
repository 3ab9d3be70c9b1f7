"""The class of pooled connections, which never wait long for a server that has become silent.

When a statement times out, asyncpg sends a cancel request on a new connection, and waits for the old one to confirm it.
That tells a slow statement from a dead connection: a server confirms within milliseconds, whereas a connection that a
firewall has dropped never does.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final, cast

lazy from dbgrains.backends.postgres.driver import Connection

CONFIRM_S: Final = 0.5
"""Time for the server to confirm a cancellation or a close. If it is only slower, the pools needlessly reconnect."""

_STANDBY_WAIT: Final = "SyncRepWaitForLSN"
"""The source function of the warning that a commit may not be replicated. Its SQLSTATE is that of any warning."""


class Cancellation:
    """The cancellation of a statement that has timed out, or whose task was cancelled."""

    def __init__(self, sent: asyncio.Future[None], wait_for_confirmation: Callable[[], Awaitable[object]]) -> None:
        self.sent = sent
        """Done when the server has received the cancel request, or cannot be reached."""
        self.is_confirmed = False
        self._is_overdue = False
        self._wait_for_confirmation = wait_for_confirmation
        self._confirm_by = asyncio.get_running_loop().time() + CONFIRM_S

    async def is_overdue(self) -> bool:
        """Wait for the confirmation, and return True if it is late. One that arrives afterwards changes nothing."""
        if not self.is_confirmed and not self._is_overdue:
            try:
                async with asyncio.timeout_at(self._confirm_by):
                    await asyncio.shield(self.sent)
                    await self._wait_for_confirmation()
                self.is_confirmed = True
            except TimeoutError:
                self._is_overdue = True
        return self._is_overdue


def last_cancellation(connection: object) -> Cancellation | None:
    """None if there was none, if the connection has left its pool, or if the application has chosen its class."""
    return getattr(connection, "cancellation", None)


async def is_silent(connection: object) -> bool:
    """True if the server has not confirmed a cancellation in time. The connection must not be used again."""
    return (cancellation := last_cancellation(connection)) is not None and await cancellation.is_overdue()


def take_unreplicated_commit(connection: object) -> bool:
    """True if, since the last call, a commit has succeeded although its wait for a standby was cancelled."""
    return getattr(connection, "has_unreplicated_commit", False) and cast("Any", connection).take_unreplicated_commit()


def connection_class(timeout_s: float) -> type[Connection]:
    import asyncpg  # an optional dependency

    class PoolConnection(asyncpg.Connection):
        cancellation: Cancellation | None = None
        has_unreplicated_commit = False

        def take_unreplicated_commit(self) -> bool:
            """The pool's proxy forwards calls, but no assignment."""
            had_one, self.has_unreplicated_commit = self.has_unreplicated_commit, False
            return had_one

        def get_reset_query(self) -> str:
            """Skip asyncpg's reset after each use: our statements leave no session state."""
            return ""

        async def close(self, *, timeout: float | None = None) -> None:
            """Never fail or hang on a silent server: asyncpg closes expired connections in unobserved tasks."""
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout or CONFIRM_S):
                    await super().close()

        async def execute(self, query: str, *arguments: object, timeout: float | None = None) -> str:
            """Fail a rollback early on a silent server. One that times out terminates its connection."""
            if not query.startswith("ROLLBACK"):
                return await super().execute(query, *arguments, timeout=timeout)
            # After the rollback of a savepoint, the application may continue, so that one gets the whole timeout.
            if query in ("ROLLBACK;", "ROLLBACK AND CHAIN") and await is_silent(self):
                raise TimeoutError
            try:
                async with asyncio.timeout(timeout_s):
                    return await super().execute(query, *arguments, timeout=timeout)
            except TimeoutError:
                self.terminate()
                raise

        def _process_log_message(self, fields: Mapping[str, str], query: object) -> None:
            """asyncpg's pool removes a public log listener after each use."""
            if fields.get("R") == _STANDBY_WAIT and fields.get("V") == "WARNING":
                self.has_unreplicated_commit = True
            private: Any = super()
            private._process_log_message(fields, query)

        def _cancel_current_command(self, sent: asyncio.Future[None], *more: object) -> None:
            """asyncpg has no public way to see whether a cancel request was sent or confirmed."""
            private: Any = super()
            private._cancel_current_command(sent, *more)
            self.cancellation = Cancellation(sent, self._protocol._wait_for_cancellation)  # type: ignore[attr-defined]

    return PoolConnection
