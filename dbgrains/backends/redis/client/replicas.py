"""Compares the replicas of a primary with the number that must confirm a write.

With too few, every write fails. With too many, a replica that lacks an acknowledged write can be promoted. That takes
no crash: after `SENTINEL FAILOVER` has promoted one replica, another still confirms the writes of the old primary.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from dbgrains.backends.redis.client.client import RedisClient
from dbgrains.config.durability import Durability
from dbgrains.errors import StorageUnavailableError

LAG_MAX_S: Final = 5
"""Replicas report every second. Redis lists a frozen one as online for a minute, but it confirms nothing."""


def check_replicas(info: Mapping[str, Any], server: RedisClient, durability: Durability) -> str | None:
    """Raise StorageUnavailableError if writes would fail, and return a warning if they are less safe than requested.

    `info` is the server's reply to INFO.
    """
    target, required = server.target, server.target.confirming_replicas
    if info.get("role", "master") != "master":
        raise StorageUnavailableError(f"redis: {target} is a replica, so writes fail. Connect to the primary")
    if str(info.get("min_slaves_good_slaves")) == "0":  # only reported if min-replicas-to-write is set
        raise StorageUnavailableError(
            f"redis: {target} has fewer replicas than min-replicas-to-write, so writes fail. Restore a replica"
        )
    if durability == "primary":
        return f"confirming_replicas={required} has no effect without durability='replicated'" if required > 1 else None
    if "connected_slaves" not in info:  # hidden by a proxy
        return None
    connected = int(info["connected_slaves"])
    not_confirming = sum(
        replica.get("state") != "online" or int(replica.get("lag", 0)) > LAG_MAX_S
        for name, replica in info.items()
        if re.fullmatch(r"slave\d+", name) and isinstance(replica, Mapping)
    )
    online = connected - not_confirming
    if online < required:
        raise StorageUnavailableError(
            f"redis: {target} has {online} {'replica' if online == 1 else 'replicas'} online, and {required} must "
            "confirm, so writes fail. Restore a replica"
        )
    total = max(connected, server.known_replicas)  # a disconnected replica can be promoted too
    if total > required:
        removed = ". If you have removed a replica, run SENTINEL RESET" if server.known_replicas > online else ""
        return (
            f"redis: {target} has {total} replicas, and only {required} must confirm, so a failover can lose "
            f"acknowledged writes. To prevent that, set ?confirming_replicas={total} in the URL; writes then fail "
            f"while any replica is down{removed}"
        )
    return None
