"""Keeps a cluster's first data out of a *volatile* Redis: a primary with neither an append-only file nor a replica.

Such a server is fine for leases, activation records and the member list, so the check precedes only the writes of
state, reminders, jobs and the subscriptions of grains. A member whose code declares data runs it at startup. A Redis
that already has such data passes, because refusing it would stop a running service and save nothing.
"""

import asyncio
import re
from collections.abc import Mapping
from typing import Any, Final

from dbgrains.backends.redis.client.client import RedisClient, ScriptClient
from dbgrains.backends.redis.client.info import read_info
from dbgrains.backends.redis.client.scan import scan
from dbgrains.errors import StorageConfigError

_DISPOSABLE: Final = re.compile(r"/dbgrains-redis-[^/-]*/[^/]*\.conf$")
"""The configuration file of a `RedisServer`, unless its options set `appendonly`. Unlike a key, it survives a flush."""

_DATA_KEY: Final = re.compile(r"\d+}:[SR]:|T:(?!dead-letters})[^}]*}:M$")
"""After `{dg:<cluster>:`, the state or the reminders of a grain, or the messages of a topic.

Dead letters are stored without this check, so they do not show that the loss was accepted.
"""

_SUBSCRIBERS_KEY: Final = re.compile(r"T:[^}]*}$")


def is_volatile(server: RedisClient, info: Mapping[str, Any]) -> bool:
    """True if `info` shows that a crash would lose writes, and the URL does not accept that."""
    return (
        str(info.get("aof_enabled")) == "0"
        and str(info.get("connected_slaves")) == "0"
        and not server.known_replicas
        and not server.target.allows_data_loss
        and not _DISPOSABLE.search(str(info.get("config_file")))
    )


class PersistenceCheck:
    """Decides whether a process may store data. Once passed, it stays so: a failover or a crash must fail no write."""

    def __init__(self) -> None:
        self.is_passed = False
        self._lock = asyncio.Lock()

    async def require(self, client: ScriptClient, cluster: str, what: str) -> None:
        """Raise StorageConfigError if `what` would be the first data of `cluster` on a volatile server."""
        async with self._lock:
            if self.is_passed:
                return
            volatile = [primary for primary in client.primaries() if is_volatile(primary, await read_info(primary))]
            if volatile and not await _has_data(client, cluster):
                raise StorageConfigError(
                    f"redis: {volatile[0].target} has neither an append-only file nor a replica, so a crash would "
                    f"lose {what} of cluster {cluster!r}. Start it with `--appendonly yes`, or store the data with "
                    "postgres=. To accept the loss, add ?allow_data_loss=true to its URL"
                )
            self.is_passed = True


async def _has_data(client: ScriptClient, cluster: str) -> bool:
    prefix = f"{{dg:{cluster}:"
    async for keys in scan(client, f"{prefix}*"):
        if any(_DATA_KEY.match(key, len(prefix)) for key in keys):
            return True
        for key in keys:
            fields = await client.command("HKEYS", key) if _SUBSCRIBERS_KEY.match(key, len(prefix)) else ()
            if any(field.startswith(b"grain:") for field in fields):
                return True
    return False
