"""What Redis knows about the location of a cluster's data. See `database_guard`."""

from dbgrains.backends.redis.client.client import as_text
from dbgrains.backends.redis.client.scan import scan
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.identity_keys import layout_key


class DataMark:
    """The field `data` of a cluster's layout, which is '' until a member sets it. `storage` must be running."""

    def __init__(self, storage: RedisIdentityStorage, cluster: str) -> None:
        self._storage = storage
        self._cluster = cluster
        self._key = layout_key(cluster)
        self.reset_command = f"HDEL {self._key} data"

    async def read(self) -> str:
        return as_text(await self._storage._command("HGET", self._key, "data") or b"")

    async def swap(self, expected: str, new: str) -> str:
        """Replace the mark if it is `expected`. Return the resulting mark."""
        return as_text(await self._storage._run("data_mark", [self._key], (expected, new), lease=True))

    async def has_members(self) -> bool:
        """True if a member's registration with `RedisProvider` has not expired."""
        command, key = self._storage._command, f"{{dg:{self._cluster}:members}}:R"
        now_s, _ = await self._storage._running().primaries()[0].command("TIME")
        rows = [await command("HGET", key, member) for member in await command("HKEYS", key)]
        return any(float(row.partition(b"|")[0]) > int(now_s) * 1_000_000 for row in rows if row)

    async def find_key(self, pattern: str, field_prefix: bytes | None) -> str | None:
        """Return a key that matches `{dg:<cluster>:<pattern>`, and has such a hash field if a prefix is given."""
        async for keys in scan(self._storage._running(), f"{{dg:{self._cluster}:{pattern}"):
            for key in keys:
                if field_prefix is None:
                    return key
                if any(field.startswith(field_prefix) for field in await self._storage._command("HKEYS", key)):
                    return key
        return None
