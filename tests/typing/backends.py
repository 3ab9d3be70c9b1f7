"""The built-in backends have the optional protocols that `capability` looks for. Checked, never run.

At run time, a renamed method would silently turn its feature off.
"""

from typing import assert_type

from dbgrains.backends.discovery.consul import ConsulRegistry
from dbgrains.backends.discovery.kubernetes import LeaseRegistry
from dbgrains.backends.discovery.kv_provider import ChecksPermissions, RegistryProvider
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.postgres.reminders import PostgresReminderStore
from dbgrains.backends.postgres.state import PostgresStateStore
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.interfaces.capabilities import ReleasesOnLeave, RenewsOnRequest, capability
from dbgrains.interfaces.state_index import IndexedStore, PagedIndexStore
from dbgrains.interfaces.state_store import (
    BatchReadableStore,
    KeepsReminders,
    ReadableStore,
    ReplicatedStore,
    StateStore,
    TransactionalStore,
)
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.store import (
    AddsEntries,
    CreatesReminderStore,
    ListedReminders,
    PassesTime,
    StagesJobs,
)
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.lookups.db.storage import IdentityStorage, PagedIndexStorage
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.state.database_store import (
    BatchingStorage,
    DatabaseStateStore,
    PagedDatabaseStore,
    ReplicatedStorage,
    VersionStorage,
)
from dbgrains.state.memory import MemoryStateStore


def capability_has_its_protocol(store: object) -> None:
    assert_type(capability(store, ReadableStore), ReadableStore | None)


def state_stores(store: MemoryStateStore | PostgresStateStore | PagedDatabaseStore) -> None:
    _store: StateStore = store
    _readable: ReadableStore = store
    _reminders: KeepsReminders = store
    _indexed: IndexedStore = store
    _paged: PagedIndexStore = store


def database_stores(postgres: PostgresStateStore, adapter: DatabaseStateStore, redis: RedisIdentityStorage) -> None:
    _transactional: TransactionalStore = postgres
    _batching: list[BatchReadableStore] = [postgres, adapter]
    _batching_storage: BatchingStorage = redis
    _version_storage: VersionStorage = redis
    _replicated_store: ReplicatedStore = adapter
    _replicated_storage: ReplicatedStorage = redis


def identity_storages(storage: MemoryIdentityStorage | RedisIdentityStorage) -> None:
    _storage: IdentityStorage = storage
    _paged: PagedIndexStorage = storage
    _reminders: KeepsReminders = storage
    _creates: CreatesReminderStore = storage


def reminder_stores(memory: MemoryReminderStore, postgres: PostgresReminderStore, redis: RedisReminderStore) -> None:
    _adding: list[AddsEntries] = [memory, postgres, redis]
    _listed: list[ListedReminders] = [postgres, redis]
    _clocks: list[PassesTime] = [memory, postgres]
    _staging: StagesJobs = postgres


def lookups(db: DbIdentityLookup, partition: PartitionIdentityLookup, single: SingleNodeIdentityLookup) -> None:
    _renewing: RenewsOnRequest = db
    _releasing: list[ReleasesOnLeave] = [db, partition, single]


def registries(registry: ConsulRegistry | LeaseRegistry) -> None:
    _checking: ChecksPermissions = registry


def gauges(lookup: DbIdentityLookup, provider: RegistryProvider) -> None:
    _seconds: list[float | None] = [lookup.latency_s, lookup.lease_left_s, provider._renewal_latency_s]
    assert_type(dict(lookup.shard_states), dict[str, int])
