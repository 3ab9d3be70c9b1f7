"""Reads the reply to INFO, which a proxy or an ACL may hide."""

from collections.abc import Mapping
from typing import Any

from dbgrains.backends.redis.client.client import RedisClient
from dbgrains.errors import StorageConfigError, StorageUnavailableError


async def read_info(client: RedisClient, *sections: str, lease: bool = False) -> Mapping[str, Any]:
    """Empty if the server hides INFO."""
    try:
        info = await client.command("INFO", *sections, lease=lease)
    except StorageUnavailableError:  # a refused login is also a StorageConfigError
        raise
    except StorageConfigError:  # not permitted, or unknown
        return {}
    return info if isinstance(info, Mapping) else {}


async def server_info(client: RedisClient) -> Mapping[str, Any] | None:
    """The reply to INFO; None if the server rejects that command."""
    info = await read_info(client, lease=True)
    return info if "redis_version" in info else None
