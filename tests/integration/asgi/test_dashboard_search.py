"""The dashboard's search marks the grains that exist, on each store."""

import httpx
import pytest
import trustme

from dbgrains import AccessPolicy, Cluster, ClusterConfig, Grain, RemoteConfig, State, StateMap
from dbgrains.asgi import dashboard
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.certificates import tls, write
from tests.support.parameters import thorough_after_first
from tests.support.postgres_servers import new_postgres
from tests.support.waiting import until


class Cart(Grain, transactional=False):
    total = State(int, default=0)
    items = StateMap(str, int)

    async def use(self, how: str) -> None:
        if how in ("value", "forgotten"):
            await self.total.save(1)
        if how == "map":
            await self.items.put("tea", 1)
        if how == "forgotten":
            await self.forget()
        self.context.deactivate()


class Session(Grain):
    async def touch(self) -> None: ...


@pytest.fixture(params=thorough_after_first(["memory", "redis", "postgres"]))
def database(request):
    if request.param == "memory":
        yield {}
    elif request.param == "redis":
        with EmbeddedRedis(skip_quarantine=True) as redis:
            yield {"redis": redis.url}
    else:
        with new_postgres() as postgres:
            yield {"postgres": postgres.dsn}


async def test_search_tells_active_stored_and_absent_apart(database):
    cluster = Cluster("shop", kinds=[Cart, Session], **database)
    transport = httpx.ASGITransport(dashboard(cluster, login=lambda _: "ops", timeout_s=60))
    async with cluster, httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1/api/") as api:

        async def search(identity):
            response = await api.get("search", params={"name": identity})
            return [(match["kind"], match["presence"]) for match in response.json()["matches"]]

        async def after_use(how):
            async def is_inactive():
                return ("cart", "active") not in await search(how)

            await cluster.grain(Cart, how, timeout=60).use(how)
            await until(is_inactive, 60)
            return dict(await search(how))["cart"]

        found = [await after_use(how) for how in ("value", "map", "read", "forgotten")]
        await cluster.grain(Session, "value").touch()

        assert found == ["stored", "stored", "absent", "absent"]
        assert await search("value") == [("session", "active"), ("cart", "stored")]
        assert await search("nobody") == [("cart", "absent"), ("session", "absent")]
        assert (await api.get("search")).status_code == 400


@pytest.mark.gate
@pytest.mark.parametrize(("name", "status"), [("dev.shop", 200), ("web.shop", 403)])
async def test_search_needs_viewer_rights(name, status, tmp_path):
    authority = trustme.CA()
    config = ClusterConfig(
        access=AccessPolicy(members=["member.shop"], viewers=["dev.shop"], callers={"web.shop": ["cart"]})
    )

    def remote(name):
        files = tls(tmp_path, authority, name)
        write(files, authority, "127.0.0.1", name)
        return RemoteConfig(tls=files)

    with EmbeddedRedis(skip_quarantine=True) as redis:
        member = Cluster("shop", kinds=[Cart], redis=redis.url, remote=remote("member.shop"), config=config)
        client = Cluster("shop", client=True, redis=redis.url, remote=remote(name))
        transport = httpx.ASGITransport(dashboard(client, login=lambda _: "ops", timeout_s=60))
        async with member, client, httpx.AsyncClient(transport=transport) as api:
            response = await api.get("http://127.0.0.1/api/search?name=ada")

    assert response.status_code == status, response.text
