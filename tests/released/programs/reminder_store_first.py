"""On a Redis Cluster, a reminder store starts before any identity storage, as with the partition lookup."""

import asyncio
import sys

import structlog
from redis.crc import key_slot

from dbgrains import RedisReminderStore
from dbgrains.testing.redis_deployments import ClusterServers
from dbgrains.testing.redis_server import embedded_binary


async def main():
    for cluster, shards in (("new", None), ("existing", 1), ("existing", None)):
        store = RedisReminderStore(servers.url, shards=shards)
        await store.start(cluster)
        await store.stop()
        key = f"dg:{cluster}:cfg"
        print(cluster, int(servers.server_of(key_slot(key.encode())).reply_to("HGET", key, "shards")))


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with ClusterServers(binary=embedded_binary()) as servers:
    asyncio.run(main())
