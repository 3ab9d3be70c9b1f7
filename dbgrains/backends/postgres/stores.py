"""The stores that `Cluster(postgres=...)` creates, and their shares of `postgres_connections`.

The member list, topics and state have separate pools. A transaction holds its connection until it ends, and must block
neither a lease renewal nor a message that it waits for.
"""

from collections.abc import Mapping
from typing import Any

from dbgrains.backends.postgres.reminders import PostgresReminderStore
from dbgrains.backends.postgres.state import PostgresStateStore, check_options
from dbgrains.backends.postgres.topics import PostgresSubscriberStore
from dbgrains.backends.postgres.url import parse_url
from dbgrains.config import check_count, check_positive, check_text
from dbgrains.config.checks import check_installed
from dbgrains.errors import ConfigError
from dbgrains.outbox.extension import Reminders
from dbgrains.pubsub.topics import Topics
lazy from dbgrains.core.cluster.cluster import CoreCluster


class PostgresStores:
    """The stores of one member. One of its `connections` is left for the member list."""

    def __init__(self, url: str, connections: int, options: Mapping[str, object] | None) -> None:
        if not check_text("postgres", url).strip():  # libpq's format would take it for the local server
            raise ConfigError("postgres: got an empty string; expected postgresql://user:password@host/database")
        check_installed("Cluster(postgres=...)", "asyncpg", extra="postgres")
        parse_url(url, "postgres")
        for_topics = max(1, check_count("postgres_connections", connections, minimum=3) // 5)
        self.url = url
        self.options = {} if options is None else _checked_options(options)
        self.states: PostgresStateStore = _MemberStateStore(
            url, connections=connections - for_topics - 1, **self.options
        )
        self._subscribers = PostgresSubscriberStore(url, connections=for_topics, **self.options)

    def supply(self, extension: object) -> None:
        """Give a store to `extension` if it needs one."""
        if isinstance(extension, PostgresStateStore):
            raise ConfigError("got postgres= and a PostgresStateStore, which postgres= creates; remove one of them")
        if isinstance(extension, Topics) and extension._store is None:
            extension._store = self._subscribers
        if isinstance(extension, Reminders) and _needs_store(extension):
            extension._store = self.states.reminder_store()


class _MemberStateStore(PostgresStateStore):
    """Does not connect when a client starts, so clients need no access to the grains' tables."""

    async def start(self, cluster: CoreCluster) -> None:
        if not cluster.is_client:
            await super().start(cluster)


def _checked_options(options: object) -> dict[str, Any]:
    if not isinstance(options, Mapping):  # the value is not shown, because it may contain a password
        raise ConfigError(f"postgres_options: got a value of type {type(options).__name__}; expected a dict")
    check_options("postgres_options", options)
    if taken := sorted(options.keys() & {"dsn", "min_size", "max_size"}):
        raise ConfigError(f"postgres_options: got {', '.join(taken)}; use postgres= and postgres_connections= instead")
    if "command_timeout" in options:
        check_positive("postgres_options: command_timeout", options["command_timeout"])
    return dict(options)


def _needs_store(reminders: Reminders) -> bool:
    """True also if the store has closed with an earlier cluster, as when a `SyncCluster` restarts."""
    store, earlier = reminders._store, reminders._runtime
    if isinstance(store, PostgresReminderStore) and isinstance(store.states, _MemberStateStore):
        return earlier is None or earlier.cluster.stopped.is_reached
    return store is None
