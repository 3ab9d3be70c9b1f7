"""Clients with different permissions fetch a gateway's OpenAPI document."""

import asyncio
import sys

import httpx
import structlog

from dbgrains import AccessPolicy, Cluster, ClusterConfig, Grain
from dbgrains.asgi import gateway


class Cart(Grain):
    async def clear(self) -> None: ...


class Payroll(Grain):
    async def pay(self) -> None: ...


async def main():
    policy = AccessPolicy(callers={"ada": ["cart", "payroll"], "bob": ["cart"]})
    async with Cluster("shop", kinds=[Cart, Payroll], config=ClusterConfig(access=policy)) as cluster:
        app = gateway(cluster, kinds=[Cart, Payroll], caller=lambda request: request.headers["x-user"])
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
            for user in ("ada", "bob", "eve", None):
                response = await client.get("/openapi.json", headers={"x-user": user} if user else {})
                print(user, response.status_code, list(response.json().get("paths", ())))


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
asyncio.run(main())
