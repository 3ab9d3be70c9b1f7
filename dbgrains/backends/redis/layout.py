"""The layout of a new cluster. Whichever store starts first records it, so all stores must propose the same."""

from typing import Final

from dbgrains.backends.redis.client.url import ClusterNodes, Deployment

LAYOUT_VERSION: Final = "1"

CLUSTER_SHARDS: Final = 64
"""Default number of shards on a Redis Cluster: they spread well over up to a dozen primaries."""


def default_shards(deployment: Deployment) -> int:
    return CLUSTER_SHARDS if isinstance(deployment, ClusterNodes) else 1
