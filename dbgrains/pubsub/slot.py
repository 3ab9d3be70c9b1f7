"""The slot in which a cluster holds its topics."""

from typing import Final

from dbgrains.core.cluster.extensions import Slot
from dbgrains.core.cluster.internals import internals
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.interfaces.plugins import PubSub

PUBSUB: Final[Slot[PubSub]] = Slot(
    "topics",
    "add them: Cluster(extensions=[Topics(RedisSubscriberStore(url))]), and Topics() in a client. "
    "With `cluster_of`, pass topics=True",
)


def install_pubsub(cluster: CoreCluster, pubsub: PubSub) -> None:
    PUBSUB.fill(cluster, pubsub)
    internals(cluster).hooks.on_open.append(pubsub.open)
    internals(cluster).hooks.pinned.append(pubsub.is_subscribed)  # a subscription by PID would not follow the grain
