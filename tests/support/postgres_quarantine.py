"""What `EmbeddedRedis(skip_quarantine=True)` does for Redis, for one cluster in PostgreSQL."""

import msgspec

from dbgrains.backends.discovery.kv_rules import LIST, SharedList
from dbgrains.backends.postgres.membership import PostgresRegistry


async def skip_quarantine(dsn: str, cluster: str) -> None:
    """Create a settled member list. A new one delays all activations for a lease's TTL, in case of earlier members."""
    registry = PostgresRegistry(dsn)
    await registry.open(cluster, timeout_s=30)
    try:
        await registry.write(LIST, msgspec.json.encode(SharedList("first", 1, settled=True, members={})), "")
    finally:
        await registry.close()
