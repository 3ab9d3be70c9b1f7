"""Checks at startup that Redis would keep the data that a member's code declares. See `PersistenceCheck`.

Nothing declares reminders, jobs or subscriptions, so their stores run the same check at the first write.
"""

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.interfaces.capabilities import storage_of
from dbgrains.pubsub.topics import Topics
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.kind import ClusterKind


async def check_declared_data(cluster: CoreCluster) -> None:
    """Raise StorageConfigError for state, workflows or persistent topics that Redis would lose. Its stores are open."""
    if cluster.is_client:
        return
    storage = storage_of(cluster.lookup)
    has_state = any(map(_stores_state, cluster.kinds.values()))
    if has_state and cluster.states is None and isinstance(storage, RedisIdentityStorage):
        await storage._redis.check_may_store("the state")
    for topics in cluster.extensions:
        if isinstance(topics, Topics) and topics._retention.own and isinstance(topics._store, RedisSubscriberStore):
            await topics._store._redis.check_may_store("the persistent topics")


def _stores_state(kind: ClusterKind) -> bool:
    return kind.class_with_states is not None or bool(kind.contract is not None and kind.contract.workflows)
