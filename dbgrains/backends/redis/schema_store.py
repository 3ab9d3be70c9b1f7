"""A cluster's recorded schemas, as the fields of one hash."""

from collections.abc import AsyncIterator, Mapping, Sequence

from dbgrains.backends.redis.client.client import ScriptClient, as_text, hash_fields
from dbgrains.backends.redis.reminders import scan_keys
from dbgrains.interfaces.schema_store import SCHEMA_KIND
from dbgrains.model.identity import encoded


class RedisSchemaStore:
    def __init__(self, client: ScriptClient, cluster: str) -> None:
        self._client, self._cluster = client, cluster
        self._key = f"{{dg:{cluster}:{SCHEMA_KIND}}}"

    async def read(self) -> Mapping[str, bytes]:
        reply = await self._client.command("HGETALL", self._key)
        return {as_text(name): value for name, value in hash_fields(reply).items()}

    async def write(self, changes: Mapping[str, bytes | None]) -> None:
        if kept := [word for name, value in changes.items() if value is not None for word in (name.encode(), value)]:
            await self._client.command("HSET", self._key, *kept)
        if removed := [name for name, value in changes.items() if value is None]:
            await self._client.command("HDEL", self._key, *removed)

    async def has_grains(self, kind: str) -> bool:
        async for grains in self.grains(kind):
            if grains:
                return True
        return False

    def grains(self, kind: str) -> AsyncIterator[Sequence[str]]:
        return scan_keys(self._client, self._cluster, "S", f"{encoded(kind)}/*")
