"""Password functions on real servers: rotation, and outages of the password's source."""

import asyncio

import pytest

from dbgrains import RedisIdentityStorage, StorageAuthError, StorageUnavailableError
from dbgrains.cluster.dedicated_member import code_of_failed_start
from dbgrains.testing.redis_server import EmbeddedRedis, embedded_binary
from tests.integration.support.redis_storage import OPEN, storage_on
from tests.support.redis_deployments import ClusterServers, SentinelServers
from tests.support.waiting import until


class Vault:
    def __init__(self):
        self.password, self.error = "first-secret", None

    def __call__(self):
        if self.error:
            raise self.error
        return self.password


class Site:
    """Servers with the user `shop`."""

    def __init__(self, url, servers, sentinels=()):
        self.url, self.servers, self.sentinels = url, servers, sentinels

    def set_password(self, password):
        for server in (*self.servers, *self.sentinels):
            server.reply_to("ACL", "SETUSER", "shop", "on", "resetpass", f">{password}", "~*", "+@all")
            server.reply_to("ACL", "LOG", "RESET")

    async def disconnect(self):
        """Close the idle connections, and let the event loop notice."""
        for server in (*self.servers, *self.sentinels):
            server.reply_to("CLIENT", "KILL", "USER", "shop")
        await asyncio.to_thread(self.servers[0].reply_to, "PING")


@pytest.fixture(
    scope="module", params=["single", *(pytest.param(name, marks=pytest.mark.slow) for name in ("sentinel", "cluster"))]
)
def site(request):
    if request.param == "single":
        with EmbeddedRedis() as server:
            yield Site(server.url, [server])
    elif request.param == "sentinel":
        with SentinelServers(binary=embedded_binary(), down_after_s=30) as watched:
            yield Site(watched.url, watched.servers, watched.sentinels)
    else:
        with ClusterServers(binary=embedded_binary(), node_timeout_s=5) as nodes:
            yield Site(nodes.url, nodes.servers)


@pytest.fixture
def vault(site):
    vault = Vault()
    site.set_password(vault.password)
    return vault


async def read_all_shards(storage):
    return [await storage.lookup(number % storage.shards, ["k/a"]) for number in range(64)]


async def test_reconnect_uses_current_password(site, vault):
    sentinel_login = {"sentinel_username": "shop", "sentinel_password": vault} if site.sentinels else {}
    async with storage_on(site.url, joined=False, username="shop", password=vault, **sentinel_login) as storage:
        before = await read_all_shards(storage)

        vault.password = "second-secret"
        site.set_password(vault.password)
        await site.disconnect()

        assert await read_all_shards(storage) == before
        await until(lambda: all("user=shop" in one.reply_to("CLIENT", "LIST") for one in site.sentinels))
        assert not any(server.reply_to("ACL", "LOG") for server in (*site.servers, *site.sentinels))


async def test_failing_function_is_outage_after_startup(site, vault):
    async with storage_on(site.url, joined=False, username="shop", password=vault) as storage:
        before = await read_all_shards(storage)
        vault.error = RuntimeError("sealed")
        await site.disconnect()

        with pytest.raises(StorageUnavailableError, match="sealed") as raised:
            await read_all_shards(storage)
        vault.error = None

        assert isinstance(raised.value, StorageAuthError)
        assert await read_all_shards(storage) == before


@pytest.mark.parametrize(("error", "code"), [(RuntimeError("sealed"), 69), (KeyError("PASSWORD"), 78), (None, 78)])
async def test_exit_code_of_failed_login(site, vault, error, code):
    vault.password, vault.error = "wrong-secret", error
    storage = RedisIdentityStorage(site.url, username="shop", password=vault)

    with pytest.raises(StorageAuthError) as raised:
        await storage.start("shop", OPEN, operation_timeout_s=5)

    assert code_of_failed_start(raised.value) == code
