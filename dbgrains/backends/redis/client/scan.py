"""Lists the keys on all servers of a deployment, and fails if the listing may be incomplete.

A SCAN cursor is valid only on the server that issued it, and keys can migrate to a node that was already scanned. Redis
reports neither, so the servers and their slots are compared before and after the scan.
"""

from collections.abc import AsyncIterator, Sequence
from typing import Final

from dbgrains.backends.redis.client.client import RedisClient, ScriptClient, as_text
from dbgrains.backends.redis.client.cluster import SLOTS, primaries_of
from dbgrains.backends.redis.client.info import server_info
from dbgrains.errors import StorageUnavailableError

KEYS_PER_SCAN: Final = 1000
"""Keys that one SCAN examines, in about a millisecond. On a shared server, most belong to other applications."""


async def scan(client: ScriptClient, match: str) -> AsyncIterator[Sequence[str]]:
    """List the keys that match a pattern. A key that exists throughout the scan is returned at least once.

    Raises StorageUnavailableError, possibly after the last page, if a server was replaced or slots have moved.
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
        raise _incomplete("a server was replaced during the scan, or slots have moved")


async def _layout(servers: Sequence[RedisClient]) -> list[object]:
    """Return a fingerprint that changes when keys move to another server. Without INFO it covers only slots."""
    layout: list[object] = []
    slots = 0
    for server in servers:
        info = await server_info(server) or {}
        # A restart changes `run_id`, and a failover changes `role` or `master_replid2`.
        layout.append([info.get(name) for name in ("run_id", "role", "master_replid2")])
        if server.in_cluster:
            nodes = as_text(await server.command("CLUSTER", "NODES")).splitlines()
            # Each line describes a node: id, address, flags and, at the end, its slots. "[42->-ID]" means that slot 42
            # is migrating to another node.
            own_line = next(line for line in nodes if "myself" in line.split()[2])
            if "->-" in own_line:
                raise _incomplete("slots are moving")
            for primary in primaries_of(own_line, (server.target.host, server.target.port)):  # at most one
                layout.append(primary)
                slots += sum(last - first + 1 for first, last in primary.ranges)
    if servers[0].in_cluster and slots != SLOTS:
        raise _incomplete(f"the known nodes serve {slots} of {SLOTS} slots")
    return layout


def _incomplete(reason: str) -> StorageUnavailableError:
    return StorageUnavailableError(f"redis: keys could not be listed completely: {reason}. Retry later")
