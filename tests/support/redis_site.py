"""RedisSite: a `Site` on a real server, with RedisProvider, records in Redis, and gRPC on loopback ports."""

from collections.abc import Callable
from typing import Final, cast

from dbgrains.backends.redis.client.opening import client_for
from dbgrains.backends.redis.client.url import parse_deployment
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.config import RemoteConfig
from dbgrains.interfaces.plugins import IdentityLookup
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.lookups.db.storage import IdentityStorage
from dbgrains.testing.cluster_fixture import Parts, UnpluggableStorage, open_storage

OPENING_TIMEOUT_S: Final = 5.0


class RedisSite:
    """Members on the server at `url`. Give each test its own cluster name, or its own server.

    `lookup` makes the lookup of each member; without it that is a DbIdentityLookup on the server.
    """

    def __init__(self, url: str, *, lookup: Callable[[], IdentityLookup] | None = None) -> None:
        self.url = url
        self._lookup = lookup

    def parts(self) -> Parts:
        provider, remote = RedisProvider(self.url), RemoteConfig.bind_to_localhost()
        if self._lookup is not None:
            return Parts(provider=provider, lookup=self._lookup(), remote=remote)
        storage = UnpluggableStorage(RedisIdentityStorage(self.url))

        def cut_off() -> None:
            storage.is_unplugged = True

        return Parts(
            provider=provider,
            lookup=DbIdentityLookup(cast(IdentityStorage, storage)),
            remote=remote,
            cut_off=cut_off,
        )

    async def open(self, cluster: str) -> None:
        if self._lookup is None:
            await open_storage(RedisIdentityStorage(self.url), cluster)
        else:
            await open_list(self.url, cluster)

    async def close(self) -> None:
        """Do nothing: the server belongs to the caller."""


async def open_list(url: str, cluster: str) -> None:
    """Create the membership list as if it were old, so that the first view is numbered immediately."""
    client = client_for(parse_deployment(url), timeout_s=OPENING_TIMEOUT_S, needed="", connections=1)
    client.start()
    try:
        await client.command("HSET", f"{{dg:{cluster}:members}}:M", "gen", "1")
    finally:
        await client.stop()
