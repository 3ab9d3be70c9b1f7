"""ConsulSite: a `Site` whose members find each other through Consul, with gRPC on loopback ports and no Redis."""

from collections.abc import Callable

import msgspec

from dbgrains.backends.discovery.consul import ConsulProvider, ConsulRegistry
from dbgrains.backends.discovery.kv_rules import LIST, SharedList
from dbgrains.config import RemoteConfig
from dbgrains.interfaces.plugins import IdentityLookup
from dbgrains.testing.cluster_fixture import Parts

OPENING_TIMEOUT_S = 5.0


class ConsulSite:
    def __init__(self, url: str, *, lookup: Callable[[], IdentityLookup]) -> None:
        self.url = url
        self._lookup = lookup

    def parts(self) -> Parts:
        return Parts(provider=ConsulProvider(self.url), lookup=self._lookup(), remote=RemoteConfig.bind_to_localhost())

    async def open(self, cluster: str) -> None:
        """Create the membership list as if it were old, so that the first view is numbered immediately."""
        registry = ConsulRegistry(self.url)
        await registry.open(cluster, OPENING_TIMEOUT_S)
        await registry.write(LIST, msgspec.json.encode(SharedList("old", 1, True, {})), "")
        await registry.close()

    async def close(self) -> None:
        """Do nothing: the server belongs to the caller."""
