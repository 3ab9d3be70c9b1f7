"""Rejects a member whose databases differ from its cluster's, before it can activate a grain.

Members that use different databases may never meet, so a handshake cannot detect them. Instead, PostgreSQL has a
*record* of how the members coordinate, and Redis has a *mark* that says where their data is.

    mistake                        what it would cause               detected by
    `redis=` added or removed      a second cluster, fenced grains   the record's coordinator
    `postgres=` added              grains start empty                data or running members that use only Redis
    `postgres=` removed, changed   grains start empty                the mark
    `redis=` changed               a second cluster                  a record that is renewed while the mark is missing

A Redis without the mark may also be a replacement, or have lost its data. Running members therefore renew the record
and restore the mark. A new member waits until the mark appears, or the renewals have stopped.

Members that pass their own state store are rejected only for `unmoved_values`.
"""

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from dbgrains.backends.postgres.cluster_record import ClusterRecord, ClusterRecords
from dbgrains.backends.redis.data_mark import DataMark
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.cluster.unmoved_values import check_values_are_moved
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import DbgrainsError, StorageConfigError
from dbgrains.interfaces.capabilities import storage_of
from dbgrains.logs.logger import get_logger
lazy from dbgrains.backends.postgres.pool import PostgresPool
lazy from dbgrains.core.cluster.cluster import CoreCluster

RENEW_S: Final = 2.0

ABANDONED_S: Final = 3 * RENEW_S
"""A record of this age has no running members."""

POLL_S: Final = 0.25

REDIS: Final = "Redis"
"""The coordinator of members with leases in Redis."""

DATA_IN_REDIS: Final = "Redis"
"""The mark of a cluster without `postgres=`."""

NO_MARK: Final = ""

REDIS_TOKEN_MAX: Final = 2**53
"""Tokens from member lists are larger, and would fence every activation that Redis grants."""

_MOVE: Final = (
    "stop all members, run `dbgrains export --program` on the previous configuration, and `dbgrains import` into an "
    "empty database"
)
"""The data may be in both databases, and an import skips the jobs of grains that already have state."""

log = get_logger(__name__)


class _Data(NamedTuple):
    name: str
    table: str
    key_pattern: str
    field_prefix: bytes | None = None


_DATA: Final = (
    _Data("state", "dbgrains_grains", "*}:S:*"),
    _Data("reminders or jobs", "dbgrains_reminders", "*}:R:*"),
    _Data("subscriptions", "dbgrains_topics", "T:*}", field_prefix=b"grain:"),
    _Data("retained messages", "dbgrains_topics", "T:*}:M"),
)


def install_database_guard(cluster: CoreCluster, postgres: PostgresPool | None) -> None:
    """Check a member at its first join. `postgres` is the database of `postgres=`."""
    storage = storage_of(cluster.lookup)
    mark = DataMark(storage, cluster.name) if isinstance(storage, RedisIdentityStorage) else None
    is_checked = False

    async def check() -> None:
        nonlocal is_checked
        if is_checked or cluster.is_client:
            return
        if postgres is not None:
            await _PostgresGuard(cluster, postgres).check(mark)
        elif mark is not None:
            await _check_without_postgres(cluster, mark)
        if isinstance(storage, RedisIdentityStorage):
            await check_values_are_moved(cluster, storage)
        is_checked = True

    internals(cluster).hooks.on_open.insert(0, check)


async def _check_without_postgres(cluster: CoreCluster, mark: DataMark) -> None:
    if cluster.states is not None:
        await mark.swap(DATA_IN_REDIS, NO_MARK)  # so that members with `postgres=` can replace this one gradually
    elif await mark.swap(NO_MARK, DATA_IN_REDIS) not in (NO_MARK, DATA_IN_REDIS):
        raise StorageConfigError(
            f"cluster {cluster.name!r} keeps its data in PostgreSQL; add postgres= to this member. To return to Redis, "
            f"{_MOVE}. Then run in Redis: {mark.reset_command}"
        )


class _PostgresGuard:
    """Checks that a member with `postgres=` uses the same databases as its cluster. PostgreSQL has a *record* that
    names the cluster's *coordinator*, which decides where grains run. If that is Redis, Redis has a *mark* that refers
    back to the record. The checks precede the member's writes, so a rejected member locks out no other.
    """

    def __init__(self, cluster: CoreCluster, pool: PostgresPool) -> None:
        self._cluster = cluster
        self._location = pool.location
        self._records = ClusterRecords(pool, cluster.name)

    async def check(self, mark: DataMark | None) -> None:
        """Raise `StorageConfigError` if the databases do not match. `mark` is None for a member without Redis."""
        cluster = self._cluster
        await self._records.open()
        if mark is None:
            # There is only one database. Check that all members coordinate through the same class, such as
            # "PostgresProvider".
            coordinator = type(storage_of(cluster.lookup) or cluster.provider or cluster.lookup).__name__
            await self._records.claim(coordinator, previous=None)  # only the first member creates the record
            await self._read_record(coordinator)  # raises if it names another coordinator
            return
        record = await self._match_record_and_mark(mark)
        # Keep renewing the record. A member that starts with the wrong Redis then sees that this cluster is running.
        tasks = TaskSet(log, "failed to renew the cluster record")
        tasks.spawn(self._renew_forever(mark, record), "dbgrains cluster record")
        internals(cluster).hooks.on_close.append(tasks.close)

    async def _read_record(self, coordinator: str) -> ClusterRecord | None:
        record = await self._records.read()
        if record is not None and record.coordinator != coordinator:
            raise self._other_coordinator(own=coordinator, found=record.coordinator)
        return record

    async def _match_record_and_mark(self, mark: DataMark) -> ClusterRecord:
        """Return the record once the mark refers to it, which proves that these two databases belong together.

        The first member writes both. If the record exists but the mark does not match, this Redis is either the wrong
        one or has lost its data. So poll: running members restore the mark in their own Redis, and if none is running,
        the record ages and this member claims it.
        """
        for _ in range(round((ABANDONED_S + RENEW_S) / POLL_S)):
            # A member writes the record, then the mark, and then registers. Reading in reverse order ensures that one
            # that starts concurrently is not mistaken for a conflict.
            has_members = await mark.has_members()
            found = await mark.read()
            record = await self._read_record(REDIS)
            if record is not None and found == record.mark:
                return record
            self._reject_permanent_mismatch(mark, found, record, has_members=has_members)
            may_be_adding_postgres = record is None or found == DATA_IN_REDIS
            if may_be_adding_postgres:
                await self._check_existing_data(mark)
            # Create the record, or claim one that no member renews. Both writes are compare-and-set: if a member that
            # starts concurrently wins either, read again.
            if record is None or record.age_s > ABANDONED_S:
                claimed = await self._records.claim(REDIS, previous=record)
                if claimed is not None and await mark.swap(found, claimed.mark) == claimed.mark:
                    return claimed
            await asyncio.sleep(POLL_S)
        # An abandoned record would have aged by now. So its members are alive, but restore their mark elsewhere.
        raise self._error("its running members use another Redis. Correct redis=, or stop them first")

    def _reject_permanent_mismatch(
        self, mark: DataMark, found: str, record: ClusterRecord | None, *, has_members: bool
    ) -> None:
        """Raise if the mark `found` in Redis shows a mistake that waiting cannot resolve.

        A mark is empty, DATA_IN_REDIS for a cluster that has run without PostgreSQL, or "<record id>/<epoch>".
        """
        if found == DATA_IN_REDIS and has_members:
            raise self._error(f"its running members keep their data in Redis. Remove postgres=, or {_MOVE}")
        refers_to_postgres = found not in (NO_MARK, DATA_IN_REDIS)
        if refers_to_postgres and (record is None or not found.startswith(record.id)):
            raise self._error(
                "its data is in another PostgreSQL database. Correct postgres=. If you have moved or deleted the "
                f"data, stop all members, and run in Redis: {mark.reset_command}"
            )

    async def _check_existing_data(self, mark: DataMark) -> None:
        """Raise if adding `postgres=` would make existing data unwritable or hide it.

        Data that is in both databases is assumed to have been imported.
        """
        # A write is rejected if its fencing token is below the stored one. Clusters without Redis use tokens above
        # `REDIS_TOKEN_MAX`, so a member with Redis could never write the grains that they have saved.
        if await self._records.sample_token() > REDIS_TOKEN_MAX:
            raise self._other_coordinator(own=REDIS, found="a member list")
        # With `postgres=`, data is read only from PostgreSQL. So each type of data in Redis must be there too.
        for data in _DATA:
            if await self._records.has_rows(data.table):
                continue
            if key := await mark.find_key(data.key_pattern, data.field_prefix):
                raise self._error(
                    f"only Redis has its {data.name}, which postgres= would hide. Remove postgres=, or {_MOVE}. If "
                    f"that data is obsolete, delete its keys, such as {key}"
                )

    async def _renew_forever(self, mark: DataMark, record: ClusterRecord) -> None:
        while True:
            with suppress(DbgrainsError):  # the stores report outages
                if await self._records.renew(record):
                    await mark.swap(NO_MARK, record.mark)
            await asyncio.sleep(RENEW_S)

    def _other_coordinator(self, *, own: str, found: str) -> StorageConfigError:
        where = f"WHERE cluster = '{self._cluster.name}'"
        return self._error(
            f"this member coordinates through {own}, but the data belongs to members that use {found}. Give all "
            "members the same redis=, lookup= and provider=. To switch, stop all members, and run: "
            f"UPDATE dbgrains_grains SET token = 0 {where}; DELETE FROM dbgrains_clusters {where}"
        )

    def _error(self, reason: str) -> StorageConfigError:
        return StorageConfigError(
            f"cannot join cluster {self._cluster.name!r} with PostgreSQL {self._location}: {reason}"
        )
