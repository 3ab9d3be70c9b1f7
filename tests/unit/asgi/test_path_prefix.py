"""The ASGI applications behind a proxy that serves them under /api and strips that prefix."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import httpx
import pytest
from fastapi import FastAPI

from dbgrains import Cluster, Grain, Topics
from dbgrains.asgi import dashboard, gateway, health_app
from tests.unit.asgi.server import a_server

pytestmark = pytest.mark.slow


class ApiKey(Grain, kind="apikey"):
    async def name(self) -> str:
        return self.context.identity


class StrippingProxy(httpx.AsyncHTTPTransport):
    async def handle_async_request(self, request):
        assert request.url.path.startswith("/api/"), f"{request.url} is outside the prefix"
        url = request.url.copy_with(raw_path=request.url.raw_path.removeprefix(b"/api"))
        forwarded = httpx.Request(request.method, url, headers=request.headers, stream=request.stream)
        return await super().handle_async_request(forwarded)


@asynccontextmanager
async def behind_proxy(declared_by):
    async with Cluster("shop", kinds=[ApiKey], extensions=[Topics(keep={"room/*": timedelta(hours=1)})]) as cluster:
        app = FastAPI(root_path="/api" if declared_by == "application" else "")
        app.mount("/grains", gateway(cluster, kinds=[ApiKey], topics=["room/*"]))
        app.mount("/dashboard", dashboard(cluster, login=lambda scope: "ada"))
        app.mount("/health", health_app(cluster))
        async with (
            a_server(app, root_path="/api" if declared_by == "server" else "") as url,
            httpx.AsyncClient(transport=StrippingProxy(), base_url=url, follow_redirects=True) as client,
        ):
            yield cluster, client


@pytest.mark.filterwarnings("ignore:The `root_path` parameter is deprecated")
@pytest.mark.parametrize("declared_by", ["server", "application"])
async def test_calls_pages_and_streams_work_under_prefix(declared_by):
    async with behind_proxy(declared_by) as (cluster, client), asyncio.timeout(20):
        (server,) = (await client.get("/api/grains/openapi.json")).json()["servers"]
        assert server == {"url": "/api/grains"}
        assert (await client.post("/api/grains/apikey/a%2Fb/name")).json() == "a/b"

        for path in ("grains/", "grains/gateway.js", "dashboard/", "dashboard/dashboard.js", "health/", "health/livez"):
            assert (await client.get(f"/api/{path}")).status_code == 200, path
        assert (await client.get("/api/dashboard/api/cluster")).status_code == 200

        async with client.stream("GET", "/api/grains/topics/room/1") as events:
            await cluster.publisher().publish("room/1", "hello")
            assert await anext(line async for line in events.aiter_lines() if "hello" in line) == 'data: "hello"'


async def test_redirects_keep_prefix():
    async with behind_proxy("server") as (_, client):
        for path in ("/api/grains", "/api/dashboard"):
            assert (await client.get(path)).url.path == f"{path}/"


async def test_prefix_is_not_confused_with_similar_kind():
    async with Cluster("shop", kinds=[ApiKey]) as cluster:
        transport = httpx.ASGITransport(gateway(cluster, kinds=[ApiKey]), root_path="/api")
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
            assert (await client.post("/apikey/a/name")).json() == "a"
            assert (await client.post("/api/apikey/a/name")).json() == "a"
            assert (await client.get("/api")).headers["location"] == "/api/"
