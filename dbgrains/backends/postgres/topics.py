"""Topic subscriptions and retained messages in PostgreSQL.

    Topics(PostgresSubscriberStore("postgresql://localhost/shop"), keep={"orders": timedelta(days=7)})

Fencing: a topic's row in `dbgrains_topics` holds the epoch of its current activation. Each write checks it under a
shared lock, and `open` needs an exclusive lock to raise it. So no write commits under an outdated epoch. The
sweep deletes the row of an empty topic. Without a row, each write fails as `Changed.LOST`.
"""

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any, Final, NamedTuple

lazy from asyncpg import Record

from dbgrains.backends.postgres.driver import Connection, fetch_one
from dbgrains.backends.postgres.errors import may_be_committed
from dbgrains.backends.postgres.plans import PLAN_IS_CURRENT, PlanGuard
from dbgrains.backends.postgres.pool import PostgresPool
from dbgrains.backends.postgres.tables import TOPIC_TABLES
from dbgrains.backends.postgres.url import parse_url
from dbgrains.backends.topic_database import SubscriberList
from dbgrains.config import check_count
from dbgrains.config.checks import check_installed
from dbgrains.config.durations import check_seconds
from dbgrains.errors import ConfigError, StorageCorruptError, StorageUnavailableError
from dbgrains.interfaces.database_check import DatabaseCheck
from dbgrains.model.identity import check_cluster_name, check_topic
from dbgrains.pubsub.message_log import Changed, LogSummary, StoredBatch
from dbgrains.pubsub.persistence.expiry import UnusedLog
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscriber_store import OpenedTopic
from dbgrains.pubsub.subscription import TopicSubscription, subscription_of

TRIM_BATCH: Final = 1_000

READ_BATCH: Final = 1_000

MEASURE_BATCH: Final = 20_000
"""Rows whose sizes one statement sums. Summing a log with millions of rows would time out."""

MEASURED_LOGS_MAX: Final = 10_000
"""Capacity of the cache of log sizes."""

_HAS_TOPICS: Final = "SELECT to_regclass('dbgrains_topics') IS NOT NULL"

_OF_TOPIC: Final = "cluster = $1 AND topic = $2"

_LOCKED: Final = f"known AS (SELECT epoch FROM dbgrains_topics WHERE {_OF_TOPIC} FOR SHARE)"
"""Reads a topic's epoch and locks it until the transaction ends."""

_OPEN: Final = """
INSERT INTO dbgrains_topics AS known (cluster, topic, epoch)
VALUES ($1, $2, (extract(epoch FROM clock_timestamp()) * 1000)::bigint)
ON CONFLICT (cluster, topic) DO UPDATE SET epoch = greatest(known.epoch + 1, excluded.epoch)
RETURNING epoch, sequence
"""

_REMOVE: Final = f"DELETE FROM dbgrains_subscribers WHERE {_OF_TOPIC} AND subscriber = ANY($3::text[])"

_ADD: Final = """
INSERT INTO dbgrains_subscribers SELECT $1, $2, * FROM unnest($3::text[], $4::text[])
ON CONFLICT (cluster, topic, subscriber) DO UPDATE SET guarantee = excluded.guarantee
"""

_ADD_BATCH: Final = """
INSERT INTO dbgrains_messages
SELECT $1, $2, $4::bigint, $5::bigint, $6::int, $7::bigint, $8::bytea FROM known WHERE known.epoch = $3
ON CONFLICT DO NOTHING
"""

_APPEND: Final = f"WITH {_LOCKED}, added AS ({_ADD_BATCH}) SELECT epoch FROM known"

_APPEND_WITH_KEYS: Final = f"""
WITH {_LOCKED}, added AS ({_ADD_BATCH} RETURNING epoch, sequence, at_ms), indexed AS (
    INSERT INTO dbgrains_publish_keys SELECT $1, $2, key, added.* FROM added, unnest($9::bytea[]) AS key
    ON CONFLICT (cluster, topic, key)
    DO UPDATE SET epoch = excluded.epoch, sequence = excluded.sequence, at_ms = excluded.at_ms
)
SELECT epoch FROM known
"""

_FIND_KEYS: Final = f"""
SELECT key, epoch, sequence FROM unnest($3::bytea[]) AS wanted (key), LATERAL (
    SELECT epoch, sequence FROM dbgrains_publish_keys WHERE {_OF_TOPIC} AND key = wanted.key LIMIT 1
) AS found WHERE {PLAN_IS_CURRENT}
"""

_KEYS_BY_AGE: Final = f"dbgrains_publish_keys WHERE {_OF_TOPIC} AND sequence > 0"
"""The condition of the partial index `dbgrains_publish_keys_age`."""

_MOVE: Final = f"""
WITH {_LOCKED}, moved AS (
    INSERT INTO dbgrains_positions
    SELECT $1, $2, made.* FROM known, unnest($4::text[], $5::bigint[], $6::bigint[]) AS made WHERE known.epoch = $3
    ON CONFLICT (cluster, topic, subscriber) DO UPDATE SET epoch = excluded.epoch, sequence = excluded.sequence
), removed AS (
    DELETE FROM dbgrains_positions USING known
    WHERE {_OF_TOPIC} AND subscriber = ANY($7::text[]) AND known.epoch = $3
)
SELECT epoch FROM known
"""

_TRIM: Final = f"""
WITH {_LOCKED}, last AS (
    SELECT epoch, sequence FROM dbgrains_messages WHERE {_OF_TOPIC} ORDER BY epoch DESC, sequence DESC LIMIT 1
), oldest AS (
    SELECT epoch, sequence, at_ms, octet_length(data) AS size FROM dbgrains_messages WHERE {_OF_TOPIC}
    ORDER BY epoch, sequence LIMIT {TRIM_BATCH}
), sized AS (
    SELECT *, sum(size) OVER (ORDER BY epoch, sequence) - size AS size_before FROM oldest
), old AS (
    SELECT sized.epoch, sized.sequence FROM sized, last, known
    WHERE known.epoch = $3 AND (sized.epoch, sized.sequence) < (last.epoch, last.sequence)
        AND (at_ms < $4 OR size_before < $5::bigint)
), removed AS (
    DELETE FROM dbgrains_messages WHERE {_OF_TOPIC} AND epoch = ANY(ARRAY(SELECT DISTINCT epoch FROM old))
        AND sequence BETWEEN (SELECT min(sequence) FROM old) AND (SELECT max(sequence) FROM old)
    RETURNING octet_length(data) AS size
), removed_keys AS (
    DELETE FROM dbgrains_publish_keys WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM {_KEYS_BY_AGE} AND at_ms < greatest($6, (SELECT min(at_ms) FROM oldest))
            AND (SELECT epoch FROM known) = $3
        ORDER BY at_ms LIMIT {TRIM_BATCH} FOR UPDATE SKIP LOCKED
    )) RETURNING 1
)
SELECT count(*), sum(size), (SELECT count(*) FROM removed_keys) FROM removed
"""
"""Deletes the oldest rows: those from before the timestamp $4, and at least $5 bytes. It also deletes the oldest keys
from before the timestamp $6, or from before the first row.

It deletes a range of sequence numbers, which increase across epochs. A join can time out if the table's statistics are
missing or stale.
"""

_EXPIRE_OLDEST: Final = f"""
WITH {_LOCKED}, expired AS (
    SELECT oldest.epoch, sequence, EXISTS (SELECT FROM dbgrains_positions WHERE {_OF_TOPIC}) AS has_cursors
    FROM known, (SELECT * FROM dbgrains_messages WHERE {_OF_TOPIC} ORDER BY epoch, sequence LIMIT 1) AS oldest
    WHERE known.epoch = $3 AND at_ms < $4
), emptied AS (
    UPDATE dbgrains_messages SET count = 0, data = ''
    WHERE {_OF_TOPIC} AND (epoch, sequence) = (SELECT epoch, sequence FROM expired WHERE has_cursors)
)
DELETE FROM dbgrains_messages
WHERE {_OF_TOPIC} AND (epoch, sequence) = (SELECT epoch, sequence FROM expired WHERE NOT has_cursors)
"""
"""Deletes the row that `_TRIM` leaves, if it is from before the timestamp $4. While the log has cursors, an empty row
keeps its last position, so that each subscriber's loss can be reported."""

_UNUSED: Final = f"""
SELECT topic, epoch, least((
    SELECT at_ms FROM dbgrains_messages WHERE cluster = $1 AND topic = known.topic AND count > 0 AND NOT is_active
    ORDER BY epoch, sequence LIMIT 1
), (
    SELECT at_ms FROM dbgrains_publish_keys
    WHERE cluster = $1 AND topic = known.topic AND sequence > 0 AND NOT is_active ORDER BY at_ms LIMIT 1
)) FROM dbgrains_topics AS known WHERE cluster = $1 AND topic > $2 ORDER BY topic LIMIT {READ_BATCH}
"""
"""A page of topics. Those that are inactive and have messages or keys come with the time of the oldest."""

_IS_EMPTY: Final = """
cluster = $1 AND topic = ANY($2) AND NOT is_active AND epoch < (extract(epoch FROM now()) - 3600) * 1000
    AND NOT EXISTS (SELECT FROM dbgrains_subscribers WHERE cluster = $1 AND topic = known.topic OFFSET 0)
    AND NOT EXISTS (SELECT FROM dbgrains_messages WHERE cluster = $1 AND topic = known.topic AND count > 0 OFFSET 0)
    AND NOT EXISTS (SELECT FROM dbgrains_publish_keys WHERE cluster = $1 AND topic = known.topic OFFSET 0)
"""
"""The epoch must be an hour old, so that the next one is larger even if the clock steps back a little.

`OFFSET 0` keeps each subquery an index lookup. A join could scan its whole table for each page of topics.
"""

_LOCK_EMPTY: Final = f"SELECT topic FROM dbgrains_topics AS known WHERE {_IS_EMPTY} FOR UPDATE SKIP LOCKED"

_DELETE_EMPTY: Final = f"""
WITH empty AS (DELETE FROM dbgrains_topics AS known WHERE {_IS_EMPTY} RETURNING topic), positions AS (
    DELETE FROM dbgrains_positions WHERE cluster = $1 AND topic = ANY(ARRAY(SELECT topic FROM empty))
)
DELETE FROM dbgrains_messages WHERE cluster = $1 AND topic = ANY(ARRAY(SELECT topic FROM empty))
"""
"""Checks again, because a write may have committed between the snapshot of `_LOCK_EMPTY` and its locks."""

_READ: Final = f"""
SELECT epoch, sequence, count, at_ms, data FROM (
    SELECT *, sum(octet_length(data)) OVER (ORDER BY epoch, sequence) AS size,
        row_number() OVER (ORDER BY epoch, sequence) AS place
    FROM (
        SELECT * FROM dbgrains_messages WHERE {_OF_TOPIC} AND (epoch, sequence) > ($3, $4) AND count > 0
        ORDER BY epoch, sequence LIMIT {READ_BATCH}
    ) AS next
) AS page WHERE size <= $5 OR place = 1 ORDER BY epoch, sequence
"""

_FIND: Final = f"""
SELECT epoch, sequence FROM dbgrains_messages WHERE {_OF_TOPIC} AND at_ms < $3
ORDER BY epoch DESC, sequence DESC LIMIT 1
"""

_ENDS: Final = f"""
SELECT first.epoch, first.sequence, first.count, last.epoch, last.sequence, last.at_ms,
    EXISTS (SELECT FROM dbgrains_messages WHERE {_OF_TOPIC} AND epoch = $3 AND sequence = $4)
FROM (SELECT * FROM dbgrains_messages WHERE {_OF_TOPIC} ORDER BY epoch, sequence LIMIT 1) AS first,
    (SELECT * FROM dbgrains_messages WHERE {_OF_TOPIC} ORDER BY epoch DESC, sequence DESC LIMIT 1) AS last
"""
"""The position and message count of a log's first row, the position and time of its last row, and whether it has a row
at the position ($3, $4). An empty log gives no result."""

_MEASURE: Final = f"""
SELECT max(ARRAY[epoch, sequence]), sum(size) FROM (
    SELECT epoch, sequence, octet_length(data) AS size FROM dbgrains_messages
    WHERE {_OF_TOPIC} AND (epoch, sequence) > ($3, $4) ORDER BY epoch, sequence LIMIT {MEASURE_BATCH}
) AS next
"""


class _Measured(NamedTuple):
    """The size of a log's oldest rows. Valid while the log starts at `first` and contains `last`."""

    first: Position
    last: Position
    size_bytes: int


_NOTHING: Final = _Measured(Position(0, 0), Position(0, 0), 0)


class PostgresSubscriberStore:
    """The SubscriberStore of a cluster in PostgreSQL 12 or newer. Needs `dbgrains[postgres]`.

    `dsn` and `options` are as in `PostgresStateStore`. `timeout_s` limits each statement. `connections` is the largest
    number of connections of this member.
    """

    can_open_early: Final = True
    """True if `Topics.open` may start the store before the other extensions."""

    def __init__(self, dsn: str, *, timeout_s: float | timedelta = 5.0, connections: int = 4, **options: Any) -> None:
        check_installed("PostgresSubscriberStore", "asyncpg", extra="postgres")
        self._cluster = ""
        self._pool: PostgresPool | None = None
        self._url = parse_url(dsn, "PostgresSubscriberStore: dsn")
        self._timeout_s = check_seconds("timeout_s", timeout_s)
        self._connections = check_count("connections", connections)
        self._options = options
        self.log = PostgresMessageLog(self)
        """The retained messages of persistent topics."""

    async def start(self, cluster: str) -> None:
        if self._pool is not None:
            raise ConfigError("postgres: this subscriber store is started already; one store serves one cluster")
        self._cluster = check_cluster_name(cluster)
        self._pool = self._new_pool()
        try:
            await self._pool.open()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        pool, self._pool = self._pool, None
        if pool is not None:
            await pool.close()

    @property
    def pool(self) -> PostgresPool:
        if self._pool is None:
            raise ConfigError("postgres: the subscriber store is not running")
        return self._pool

    def row_key(self, topic: str) -> tuple[str, str]:
        """Return the key of a topic's rows: (cluster, topic)."""
        return self._cluster, check_topic(topic)

    async def open(self, topic: str) -> OpenedTopic:
        """Start a new epoch, which fences the topic's earlier activations, and read its subscribers."""
        row_key = self.row_key(topic)
        async with self.pool.transaction() as connection:
            epoch, sequence = await fetch_one(connection, _OPEN, *row_key)
            # `close` stores the last sequence number. Clear it, so that a crash does not leave an outdated one.
            await connection.execute(f"UPDATE dbgrains_topics SET sequence = 0 WHERE {_OF_TOPIC}", *row_key)
            rows = await connection.fetch(
                f"SELECT subscriber, guarantee FROM dbgrains_subscribers WHERE {_OF_TOPIC}", *row_key
            )
        try:
            return OpenedTopic(epoch, tuple(subscription_of(key, guarantee) for key, guarantee in rows), sequence)
        except ValueError as error:
            raise StorageCorruptError(f"postgres: dbgrains_subscribers of topic {topic!r}: {error}") from error

    async def change(
        self, topic: str, epoch: int, added: Sequence[TopicSubscription], removed: Sequence[TopicSubscription]
    ) -> Changed:
        row_key = self.row_key(topic)
        async with self.pool.transaction() as connection:
            found = await connection.fetchval(f"WITH {_LOCKED} SELECT epoch FROM known", *row_key)
            if found == epoch:
                if removed:
                    await connection.execute(_REMOVE, *row_key, [subscription.key for subscription in removed])
                await self._add(connection, row_key, added)
        return changed(found, epoch)

    @staticmethod
    async def _add(connection: Connection, row_key: tuple[str, str], added: Sequence[TopicSubscription]) -> None:
        last = {subscription.key: subscription.guarantee for subscription in added}
        if last:
            await connection.execute(_ADD, *row_key, list(last), list(last.values()))

    async def find_missing(self, topic: str, subscriptions: Sequence[TopicSubscription]) -> Sequence[int]:
        rows = await self.pool.fetch(
            f"SELECT subscriber, guarantee FROM dbgrains_subscribers WHERE {_OF_TOPIC} AND subscriber = ANY($3)",
            *self.row_key(topic),
            [subscription.key for subscription in subscriptions],
        )
        known = {row[0]: row[1] for row in rows}
        return [
            index
            for index, subscription in enumerate(subscriptions)
            if known.get(subscription.key) != subscription.guarantee
        ]

    async def restore(self, topic: str, epoch: int, subscriptions: Sequence[TopicSubscription]) -> Changed:
        row_key = self.row_key(topic)
        async with self.pool.transaction() as connection:
            await connection.execute(
                "INSERT INTO dbgrains_topics (cluster, topic, epoch) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING",
                *row_key,
                epoch,
            )
            found = await connection.fetchval(f"WITH {_LOCKED} SELECT epoch FROM known", *row_key)
            if found == epoch:
                await connection.execute(f"DELETE FROM dbgrains_subscribers WHERE {_OF_TOPIC}", *row_key)
                await self._add(connection, row_key, subscriptions)
        return changed(found, epoch)

    async def close(self, topic: str, epoch: int, sequence: int) -> None:
        async with self.pool.connection() as connection:
            await connection.execute(
                f"UPDATE dbgrains_topics SET sequence = $4 WHERE {_OF_TOPIC} AND epoch = $3",
                *self.row_key(topic),
                epoch,
                sequence,
            )

    def _new_pool(self) -> PostgresPool:
        return PostgresPool(
            self._url,
            TOPIC_TABLES,
            timeout_s=self._timeout_s,
            connections=self._connections,
            options=self._options,
            name="PostgresSubscriberStore",
        )

    def database_check(self) -> DatabaseCheck:
        return DatabaseCheck("postgres", (self._pool or self._new_pool()).check_writable)

    def __repr__(self) -> str:
        return f"PostgresSubscriberStore(cluster={self._cluster!r})"


class PostgresMessageLog:
    """The MessageLog of a PostgresSubscriberStore. A topic's *log* has one row for each batch of retained messages.
    Summing the sizes of all rows could time out, so a log is *measured* incrementally, oldest rows first, and the sum
    so far is cached.
    """

    def __init__(self, store: PostgresSubscriberStore) -> None:
        self._store = store
        self._measured: dict[str, _Measured] = {}
        """LRU cache of sizes by topic, so that only new rows need measuring."""
        self._plans = PlanGuard()

    async def append(self, topic: str, epoch: int, batch: StoredBatch, keep_s: float) -> Changed:
        row = topic, epoch, batch.last.epoch, batch.last.sequence, batch.count, batch.at_ms, batch.data
        keys = batch.indexed_keys
        try:
            found = await (self._value(_APPEND_WITH_KEYS, *row, keys) if keys else self._value(_APPEND, *row))
        except StorageUnavailableError as error:
            error.was_sent = may_be_committed(error)  # autocommit
            raise
        return changed(found, epoch)

    async def trim(self, topic: str, epoch: int, before_ms: int, bytes_max: int, keys_before_ms: int) -> bool:
        """Delete the oldest rows: those from before `before_ms`, and those that make the log exceed `bytes_max`.

        Returns True if another call may delete more: this one has reached `TRIM_BATCH`, or some rows are unmeasured.
        """
        summary, measured = await self._measure(topic)
        excess_bytes = measured.size_bytes - bytes_max  # a lower bound, so it never deletes too much
        [(deleted_rows, deleted_bytes, deleted_keys)] = await self._rows(
            _TRIM, topic, epoch, before_ms, excess_bytes, keys_before_ms
        )
        if deleted_rows:
            # The cached size is valid only while the log has the same first row. Update it, to avoid measuring again.
            ends = await self._rows(_ENDS, topic, 0, 0)  # starts with the epoch and sequence number of the first row
            if ends:
                first = Position(*ends[0][:2])
                self._remember(topic, _Measured(first, measured.last, measured.size_bytes - deleted_bytes))
        return TRIM_BATCH in (deleted_rows, deleted_keys) or (summary is not None and measured.last < summary.last)

    async def unused(self, among: Collection[str] | None) -> AsyncIterator[UnusedLog]:
        """This also deletes the rows of all topics that have no subscribers, messages or keys."""
        cluster = self._store._cluster
        after = ""
        while True:
            async with self._store.pool.transaction() as connection:
                rows = await connection.fetch(_UNUSED, cluster, after)
                if empty := await connection.fetch(_LOCK_EMPTY, cluster, [row["topic"] for row in rows]):
                    await connection.execute(_DELETE_EMPTY, cluster, [row["topic"] for row in empty])
            for topic, epoch, oldest_ms in rows:
                if oldest_ms is not None and (among is None or topic in among):
                    yield UnusedLog(topic, epoch, oldest_ms)
            if len(rows) < READ_BATCH:
                return
            after = rows[-1]["topic"]

    async def expire(self, topic: str, epoch: int, before_ms: int) -> None:
        deleted_rows = deleted_keys = TRIM_BATCH
        while TRIM_BATCH in (deleted_rows, deleted_keys):
            [(deleted_rows, _, deleted_keys)] = await self._rows(_TRIM, topic, epoch, before_ms, 0, before_ms)
        await self._rows(_EXPIRE_OLDEST, topic, epoch, before_ms)

    async def read(self, topic: str, after: Position, bytes_max: int) -> Sequence[StoredBatch]:
        rows = await self._rows(_READ, topic, after.epoch, after.sequence, bytes_max)
        return [
            StoredBatch(Position(epoch, sequence), count, at_ms, data) for epoch, sequence, count, at_ms, data in rows
        ]

    async def find(self, topic: str, at_ms: int) -> Position:
        rows = await self._rows(_FIND, topic, at_ms)
        return Position(*rows[0]) if rows else Position(0, 0)

    async def find_keys(self, topic: str, keys: Sequence[bytes]) -> Mapping[bytes, Position]:
        async with self._store.pool.connection() as connection:
            rows = await self._plans.fetch(connection, _FIND_KEYS, [*self._store.row_key(topic), keys])
        return {key: Position(epoch, sequence) for _, key, epoch, sequence in rows if key is not None}

    async def look(self, topic: str) -> LogSummary | None:
        summary, _ = await self._measure(topic)
        return summary

    async def _measure(self, topic: str) -> tuple[LogSummary | None, _Measured]:
        """Add up to `MEASURE_BATCH` more rows to a log's cached size. Returns the log's summary, and that cache entry.

        The summary is None for an empty log. Until all rows are measured, its size is extrapolated from the cached one.
        """
        measured = self._measured.get(topic, _NOTHING)
        # One query returns the log's first and last row, and whether the last measured row still exists.
        ends = await self._rows(_ENDS, topic, measured.last.epoch, measured.last.sequence)
        if not ends:
            return None, _NOTHING
        first_epoch, first_sequence, first_count, last_epoch, last_sequence, last_at_ms, last_measured_exists = ends[0]
        first, last = Position(first_epoch, first_sequence), Position(last_epoch, last_sequence)
        # The cached size covers the rows from `measured.first` to `measured.last`. It is wrong if either row is gone,
        # or if the first row has expired and remains only as an empty placeholder.
        is_cache_stale = measured.first != first or not last_measured_exists or first_count == 0
        if is_cache_stale:
            measured = _NOTHING
        if measured.last < last:
            [(newly_measured_last, size_bytes)] = await self._rows(
                _MEASURE, topic, measured.last.epoch, measured.last.sequence
            )
            if newly_measured_last is not None:
                measured = _Measured(first, Position(*newly_measured_last), measured.size_bytes + size_bytes)
        self._remember(topic, measured)

        # A row holds a batch of messages, and has the sequence number of the last one.
        oldest_sequence = first_sequence - first_count + 1
        total_messages = last_sequence - oldest_sequence + 1
        measured_messages = measured.last.sequence - oldest_sequence + 1
        total_bytes = measured.size_bytes
        if 0 < measured_messages < total_messages:
            total_bytes = measured.size_bytes * total_messages // measured_messages
        return LogSummary(oldest_sequence, last, last_at_ms, total_bytes), measured

    def _remember(self, topic: str, measured: _Measured) -> None:
        self._measured.pop(topic, None)
        self._measured[topic] = measured
        if len(self._measured) > MEASURED_LOGS_MAX:
            del self._measured[next(iter(self._measured))]

    async def note_active(self, topic: str, is_active: bool) -> None:
        await self._rows(f"UPDATE dbgrains_topics SET is_active = $3 WHERE {_OF_TOPIC}", topic, is_active)

    async def active(self) -> Sequence[str]:
        query = "SELECT topic FROM dbgrains_topics WHERE cluster = $1 AND is_active"
        return [topic for (topic,) in await self._store.pool.fetch(query, self._store._cluster)]

    async def positions(self, topic: str) -> Mapping[str, Position]:
        rows = await self._rows(f"SELECT subscriber, epoch, sequence FROM dbgrains_positions WHERE {_OF_TOPIC}", topic)
        return {key: Position(epoch, sequence) for key, epoch, sequence in rows}

    async def move(self, topic: str, epoch: int, positions: Mapping[str, Position | None], keep_s: float) -> Changed:
        """Store how far each subscriber has read, if `epoch` is the topic's current one. None deletes a position.

        `keep_s` is unused, because rows have no TTL that would need extending.
        """
        moved = {key: position for key, position in positions.items() if position is not None}
        found = await self._value(
            _MOVE,
            topic,
            epoch,
            list(moved),
            [position.epoch for position in moved.values()],
            [position.sequence for position in moved.values()],
            [key for key in positions if key not in moved],
        )
        return changed(found, epoch)

    async def _rows(self, query: str, topic: str, *arguments: object) -> Sequence[Record]:
        async with self._store.pool.connection() as connection:
            return await connection.fetch(query, *self._store.row_key(topic), *arguments)

    async def _value(self, query: str, topic: str, *arguments: object) -> Any:
        rows = await self._rows(query, topic, *arguments)
        return rows[0][0] if rows else None


class PostgresTopics:
    """The TopicDatabase of a PostgresSubscriberStore.

    If `state_pool` is for the same database, reads use it. They are then part of its snapshot.
    """

    def __init__(self, cluster: str, store: PostgresSubscriberStore, state_pool: PostgresPool | None) -> None:
        self.cluster = cluster
        self.store = store
        self._state_pool = state_pool

    @asynccontextmanager
    async def reading(self) -> AsyncIterator[None]:
        """Connect the store for the duration of the block, as for an export. Unlike `start`, this creates no tables.

        If the grains' state is in the same database, borrow its pool, so that state and topics are read from one
        snapshot. That pool stays open afterwards.
        """
        pool = own_pool = self.store._new_pool()  # not connected yet, so it is cheap to create only for comparison
        if self._state_pool is not None and self._state_pool.connects_like(own_pool):
            pool = self._state_pool
        await pool.open_for_reading()
        self.store._cluster, self.store._pool = self.cluster, pool
        try:
            yield
        finally:
            self.store._pool = None
            await own_pool.close()

    async def names(self) -> Sequence[str]:
        async with self.store.pool.connection() as connection:
            if not await connection.fetchval(_HAS_TOPICS):
                return []
            rows = await connection.fetch("SELECT topic FROM dbgrains_topics WHERE cluster = $1", self.cluster)
        return sorted(topic for (topic,) in rows)

    async def subscribers(self, topic: str) -> SubscriberList:
        where, key = f"WHERE {_OF_TOPIC}", self.store.row_key(topic)
        async with self.store.pool.connection() as connection:
            known = await connection.fetchrow(f"SELECT epoch, sequence FROM dbgrains_topics {where}", *key)
            rows = await connection.fetch(f"SELECT subscriber, guarantee FROM dbgrains_subscribers {where}", *key)
        epoch, sequence = known or (0, 0)  # a sweep may have deleted the row since `names`
        return SubscriberList(epoch, sequence, {row[0]: row[1] for row in rows})


def changed(found: int | None, epoch: int) -> Changed:
    """Return the outcome of a write under `epoch`, given the stored epoch `found`."""
    if found is None:
        return Changed.LOST
    return Changed.DONE if found == epoch else Changed.FENCED
