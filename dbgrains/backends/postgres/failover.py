"""Finds the primary among the hosts of a URL, and tells the pools when to leave it. Start with `primary_of`."""

from collections.abc import Sequence
from typing import Any, Final
from weakref import WeakValueDictionary

lazy import asyncpg
lazy from asyncpg import FeatureNotSupportedError, ObjectNotInPrerequisiteStateError, Record, SyntaxOrAccessError

from dbgrains.backends.postgres.url import PostgresUrl
from dbgrains.core.cluster.timeline import Timeline
lazy from dbgrains.backends.postgres.driver import Connection

_START_TIME: Final = "SELECT pg_postmaster_start_time()"

_TIMELINE: Final = """
SELECT concat_ws(' ', system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8),
    CASE current_setting('synchronous_commit') WHEN 'off' THEN extract(epoch FROM pg_postmaster_start_time()) END)
FROM pg_control_system()
"""
"""Changes with a promotion. A restart changes it only if commits are acknowledged before they are written."""


class Primary:
    """The host of a URL that last accepted writes.

    An old primary may still answer reads. If some connections stayed there, a transaction could read an outdated value
    and commit its result to the new primary. So each sign of a failover starts a new `generation`, and pools do not
    reuse the connections of an earlier one.
    """

    def __init__(self, host_dsns: Sequence[str]) -> None:
        self._host_dsns = host_dsns
        self._current = host_dsns[0]
        self.generation = 0
        self.timeline = Timeline()
        self._timeline_query = _TIMELINE

    async def read_timeline(self, connection: Connection) -> None:
        """If a managed server hides its WAL, every restart counts as a failover."""
        try:
            found = await connection.fetchval(self._timeline_query)
        except FeatureNotSupportedError, ObjectNotInPrerequisiteStateError, SyntaxOrAccessError:
            self._timeline_query = _START_TIME
            found = await connection.fetchval(_START_TIME)
        self.timeline.observe(found)

    def expire_connections(self) -> None:
        self.generation += 1

    async def connect(self, _dsn: str, **options: Any) -> "asyncpg.Connection[Record]":
        """Like `asyncpg.connect`, but `timeout` applies to each host, as in libpq. A refused login ends the search.

        The current host is tried first, so that a silent one does not delay every connection, and an old primary that
        comes back is not used again.
        """
        errors: list[Exception] = []
        for dsn in dict.fromkeys([self._current, *self._host_dsns]):
            try:
                connection: asyncpg.Connection[Record] = await asyncpg.connect(dsn, **options)
            except asyncpg.TargetServerAttributeNotMatched as error:
                errors.append(error)
            except (OSError, asyncpg.CannotConnectNowError, asyncpg.ConnectionDoesNotExistError) as error:
                errors.insert(0, error)  # this explains more than that another host is a standby
            else:
                if dsn != self._current:
                    self._current = dsn
                    self.expire_connections()
                return connection
        raise errors[0]


_PRIMARIES: Final[WeakValueDictionary[str, Primary]] = WeakValueDictionary()


def primary_of(url: PostgresUrl) -> Primary:
    """All pools of a process share one `Primary` for each URL, so an idle pool follows a failover that it missed."""
    return _PRIMARIES.setdefault(url.dsn, Primary(url.host_dsns))


def reports_read_only(connection: Connection) -> bool:
    """True if the server's last reply said that it has been made read-only. It does so since PostgreSQL 14."""
    return getattr(connection.get_settings(), "default_transaction_read_only", "off") == "on"
