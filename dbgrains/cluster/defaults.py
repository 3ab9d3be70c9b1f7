"""The components that a cluster gets without asking for them.

    Cluster("shop", kinds=[Counter])                                     one process, everything in memory
    Cluster("shop", kinds=[Counter], redis="redis://localhost:6379")     members that find each other in Redis
    Cluster("shop", kinds=[Counter], postgres="postgresql:///shop")      members that find each other in PostgreSQL

`complete` adds the lookup, provider and extensions that the application did not pass. `install_builtins` adds the
capabilities that every cluster has. Backends are imported on demand, because most processes use only one. The
stores that `redis=` creates share one Redis client.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Protocol

from dbgrains.cluster.preload import preload
from dbgrains.config import check_text
from dbgrains.config.durability import Durability, check_durability
from dbgrains.core.cluster.cluster import CoreCluster
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import ConfigError
from dbgrains.extensions.eviction.evictor import Evictor
from dbgrains.extensions.rebalancing.always_running import AlwaysRunning
from dbgrains.extensions.rebalancing.balancer import Balancer
from dbgrains.extensions.versioning.field_check import code_labels
from dbgrains.extensions.versioning.plugin import Versioning
from dbgrains.interfaces.capabilities import capability, durability_of, has_member, storage_of
from dbgrains.interfaces.plugins import ClusterProvider, ExtensionOf, IdentityLookup, OrderedProvider
from dbgrains.jobs.queue.store import CreatesReminderStore
from dbgrains.json_api.calls import install_json_calls
from dbgrains.json_api.host_service import HostService
from dbgrains.logs.logger import get_logger
from dbgrains.management.member.databases import install_database_health
from dbgrains.management.member.operator import install_operator_service
from dbgrains.migration.service import install_migration
from dbgrains.state.across.requirements import StoreCheck
from dbgrains.state.loss_check import LossCheck
from dbgrains.state.search.find import install_search
lazy from dbgrains.backends.postgres.membership import PostgresProvider
lazy from dbgrains.backends.postgres.stores import PostgresStores
lazy from dbgrains.backends.redis.client.opening import RedisAccess, SharedClient
lazy from dbgrains.backends.redis.identity import RedisIdentityStorage
lazy from dbgrains.backends.redis.membership import RedisProvider
lazy from dbgrains.backends.redis.reminders import RedisReminderStore
lazy from dbgrains.backends.redis.subscribers import RedisSubscriberStore
lazy from dbgrains.cluster.database_guard import install_database_guard
lazy from dbgrains.cluster.declared_data import check_declared_data
lazy from dbgrains.lookups.db.lookup import DbIdentityLookup
lazy from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
lazy from dbgrains.lookups.single_node import SingleNodeIdentityLookup
lazy from dbgrains.outbox.extension import Reminders
lazy from dbgrains.pubsub.topics import Topics
lazy from dbgrains.state.across.wire import register_messages


class _UsesRedis(Protocol):
    _redis: "RedisAccess"  # a protocol evaluates it, which would import redis


log = get_logger(__name__)


def install_builtins(cluster: CoreCluster) -> None:
    """Plug in the capabilities that need no configuration. Call it after the extensions have added their kinds."""
    internals(cluster).hooks.node_plugins += [Versioning, AlwaysRunning, Balancer, Evictor, LossCheck, StoreCheck]
    internals(cluster).hooks.labels.append(lambda: code_labels(cluster.kinds.values()))
    internals(cluster).hooks.on_open.append(partial(preload, cluster))
    install_database_health(cluster)
    install_operator_service(cluster)
    host_service = HostService(cluster)
    install_json_calls(cluster, host_service)
    install_search(cluster, host_service)
    install_migration(cluster)
    if cluster.remote is not None and cluster.kinds:  # only grains send these messages
        register_messages(cluster.remote.serializers)


def install_checks(cluster: CoreCluster, postgres: PostgresStores | None) -> None:
    """Check that the cluster's databases fit its settings, and those of the other members."""
    has_storage = storage_of(cluster.lookup) is not None
    uses_locks = has_storage or has_member(cluster.provider, "registry")
    if cluster.config.process_lock_folder and cluster.provider is not None and not uses_locks:
        log.warning("process_lock_folder has no effect with this lookup and provider", cluster=cluster.name)
    if postgres is not None or has_storage:
        install_database_guard(cluster, postgres.states.pool if postgres else None)
    if has_storage or any(
        isinstance(extension, Topics) and extension._retention.own for extension in cluster.extensions
    ):
        internals(cluster).hooks.on_open.append(partial(check_declared_data, cluster))


def postgres_stores(url: str, connections: int, options: Mapping[str, object] | None) -> PostgresStores:
    return PostgresStores(url, connections, options)


def store_in_postgres[C: CoreCluster](
    postgres: PostgresStores, extensions: Sequence[ExtensionOf[C]]
) -> Sequence[ExtensionOf[C]]:
    """Return the extensions that keep all data in PostgreSQL. Call it before `complete`."""
    added = [part() for part in (Topics, Reminders) if not any(isinstance(extension, part) for extension in extensions)]
    for extension in (*extensions, *added):
        postgres.supply(extension)
    return [postgres.states, *extensions, *added]


def coordinate_in_postgres(
    postgres: PostgresStores, lookup: IdentityLookup | None, provider: ClusterProvider | None, *, is_client: bool
) -> tuple[IdentityLookup, ClusterProvider | None]:
    """Return the lookup and the provider of a cluster without Redis."""
    if lookup is None:
        if not (provider is None or is_client or isinstance(provider, OrderedProvider)):
            raise ConfigError(
                f"{type(provider).__name__} does not order its member lists, and postgres= alone gives no leases, so "
                "a network partition could run one grain twice. Omit provider=, or add redis=. To accept that, pass "
                "lookup=PartitionIdentityLookup()"
            )
        lookup = partition = PartitionIdentityLookup()
        partition._allows_rebalancing = True
    if provider is None and not isinstance(lookup, SingleNodeIdentityLookup):
        provider = PostgresProvider(postgres.url, **postgres.options)
    return lookup, provider


def complete[C: CoreCluster](
    name: str,
    redis: str | None,
    lookup: IdentityLookup | None,
    provider: ClusterProvider | None,
    extensions: Sequence[ExtensionOf[C]],
    durability: Durability,
    storage_timeout_s: float,
) -> tuple[IdentityLookup, ClusterProvider | None, Sequence[ExtensionOf[C]]]:
    """Return the lookup, the provider and the extensions, with defaults for the missing ones."""
    if redis is not None:
        check_text("redis", redis)
    if check_durability(durability) == "replicated":
        _check_replicated(name, redis, lookup, extensions)
    elif durability_of(storage_of(lookup)) == "replicated":
        durability = "replicated"
    added: list[ExtensionOf[C]] = []
    has_topics = any(isinstance(extension, Topics) for extension in extensions)
    has_reminders = any(isinstance(extension, Reminders) for extension in extensions)
    if redis is not None:
        client = SharedClient(timeout_s=storage_timeout_s)

        def shared[S: _UsesRedis](store: S, *, background: bool) -> S:
            store._redis.share(client, background=background)
            return store

        if not has_topics:
            added.append(Topics(shared(RedisSubscriberStore(redis, durability=durability), background=True)))
        for extension in extensions:
            if isinstance(extension, Topics) and extension._store is None:
                extension._store = shared(RedisSubscriberStore(redis, durability=durability), background=True)
        if not has_reminders:
            added.append(Reminders(shared(RedisReminderStore(redis, durability=durability), background=True)))
        if lookup is None:
            lookup = DbIdentityLookup(shared(RedisIdentityStorage(redis, durability=durability), background=False))
        if provider is None:
            provider = shared(RedisProvider(redis), background=False)
        return (lookup, provider, [*extensions, *added])
    if lookup is not None:
        if not has_reminders and capability(storage_of(lookup), CreatesReminderStore) is not None:
            added.append(Reminders())
        return (lookup, provider, [*extensions, *added])
    if provider is not None:
        raise ConfigError(
            f"cluster {name!r}: got a provider and no lookup, which decides where a grain runs; add "
            "redis='redis://localhost:6379', or lookup=PartitionIdentityLookup(), which needs no database"
        )
    if not has_topics:
        added.append(Topics())
    if not has_reminders:
        added.append(Reminders())
    return (SingleNodeIdentityLookup(), None, [*extensions, *added])


def _check_replicated(
    name: str, redis: str | None, lookup: IdentityLookup | None, extensions: Sequence[object]
) -> None:
    """Reject a cluster in which some Redis writes would be acknowledged without a replica."""
    if redis is None:
        raise ConfigError(
            f"cluster {name!r}: durability='replicated' applies to the stores that redis= creates, and there is no "
            "redis=. Add it, or pass durability='replicated' to RedisIdentityStorage"
        )
    stores = [storage_of(lookup)]
    stores += [extension._store for extension in extensions if isinstance(extension, Topics | Reminders)]
    for store in stores:
        if durability_of(store) == "primary":
            raise ConfigError(
                f"cluster {name!r}: got durability='replicated' and a {type(store).__name__} that waits for no "
                "replica; pass durability='replicated' to that store too"
            )
