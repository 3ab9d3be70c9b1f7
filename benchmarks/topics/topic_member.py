"""A member process with topics and subscribers.

`python -m benchmarks.topics.topic_member --redis URL --cluster NAME --node NAME` runs until its parent exits.

For each number N of `--each`, N functions of the process are subscribed to the topic `each-N`.
"""

import argparse
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from dbgrains import Cluster, RedisIdentityStorage, RedisProvider, RedisSubscriberStore
from dbgrains.config import ClusterConfig, LeaseConfig, RemoteConfig, TopicsConfig
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.pubsub.topics import Topics
from dbgrains.run import run
from dbgrains.testing.member_process import announce, parent_gone

CONFIG = TopicsConfig(subscriber_timeout_s=60.0)
"""A busy machine is late, and that is not what is measured."""


def topic_cluster(redis_url: str, name: str, *, node: str | None = None, client: bool = False) -> Cluster:
    """How members and the client build their cluster object."""
    return Cluster(
        name=name,
        provider=RedisProvider(redis_url),
        lookup=DbIdentityLookup(RedisIdentityStorage(redis_url)),
        remote=RemoteConfig.bind_to_localhost(),
        config=ClusterConfig(node_name=node, lease=LeaseConfig(quarantine_s=5.0)),
        client=client,
        extensions=[Topics(None if client else RedisSubscriberStore(redis_url), CONFIG)],
    )


def ignoring() -> Callable[[Any], Awaitable[None]]:
    """One more subscriber whose deliveries are measured: the same function twice would be one."""

    async def ignore(context: Any) -> None:
        """To be called is enough."""

    return ignore


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--redis", required=True)
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--node", required=True)
    parser.add_argument("--each", type=int, nargs="*", default=[])
    options = parser.parse_args()

    async def until(cluster: Cluster) -> None:
        for count in options.each:
            for _ in range(count):
                await cluster.subscribe(f"each-{count}", ignoring(), timeout=60.0)
        announce(member_id=cluster.system.id)
        await parent_gone()

    return run(topic_cluster(options.redis, options.cluster, node=options.node), until=until)


if __name__ == "__main__":
    sys.exit(main())
