"""scan: lists the keys of all servers of a deployment, or fails.

A cursor of SCAN means something only to the server that gave it, and keys may move to a node that was listed already.
Redis reports neither. So the servers and their slots are compared before and after.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final

from dbgrains.backends.redis.client.client import RedisClient, ScriptClient, as_text
from dbgrains.backends.redis.client.cluster import SLOTS, primaries_of
from dbgrains.backends.redis.client.opening import server_info
from dbgrains.errors import StorageUnavailableError

KEYS_PER_SCAN: Final = 1000
"""Keys that one SCAN examines, in about a millisecond. On a shared server, most belong to other applications."""


async def scan(client: ScriptClient, match: str) -> AsyncIterator[Sequence[str]]:
    """List the keys that match a pattern. Each key that is there all the time comes at least once.

    StorageUnavailableError, at the latest in place of the end, if a server was replaced or slots have moved.
    """
    servers = client.primaries()
    before = await _layout(servers)
    for server in servers:
        cursor = 0
        while True:
            cursor, listed = await server.command("SCAN", cursor, "MATCH", match, "COUNT", KEYS_PER_SCAN)
            if listed:
                yield [as_text(key) for key in listed]
            if not (cursor := int(cursor)):
                break
    if await _layout(servers) != before:
        raise _incomplete("a server was replaced meanwhile, or slots have moved")


async def _layout(servers: Sequence[RedisClient]) -> list[object]:
    """Data that change when keys go to another server. Without the right to call INFO, only slots are known."""
    layout: list[object] = []
    slots = 0
    for server in servers:
        info = await server_info(server) or {}
        layout.append([info.get(name) for name in ("run_id", "role", "master_replid2")])
        if server.in_cluster:
            nodes = as_text(await server.command("CLUSTER", "NODES")).splitlines()
            own = next(line for line in nodes if "myself" in line.split()[2])
            if "->-" in own:
                raise _incomplete("slots are moving")
            for primary in primaries_of(own, (server.target.host, server.target.port)):
                layout.append(primary)
                slots += sum(last - first + 1 for first, last in primary.ranges)
    if servers[0].in_cluster and slots != SLOTS:
        raise _incomplete(f"the known nodes serve {slots} of {SLOTS} slots")
    return layout


def _incomplete(reason: str) -> StorageUnavailableError:
    return StorageUnavailableError(f"redis: keys could not be listed completely: {reason}. Repeat it when that is over")
