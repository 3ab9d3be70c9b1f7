"""HTTP gateway: the overhead of a gateway request.

The baseline is a hand-written FastAPI route that calls the same grain. The ASGI application is invoked directly,
without a server.
"""

import asyncio
import cProfile
from functools import partial
from typing import Annotated, Final

from fastapi import Body, FastAPI

from benchmarks.fixtures.asgi_client import post
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import Case, Sample, interleave, measured
from dbgrains import Cluster, Grain
from dbgrains.asgi import gateway

BODIES: Final = {"add": b'{"amount": 1}', "increment": b""}
"""The request body for each method."""

PROFILED_REQUESTS: Final = 200


class Counter(Grain):
    def __init__(self) -> None:
        self.value = 0

    async def add(self, amount: int) -> int:
        await asyncio.sleep(0)
        self.value += amount
        return self.value

    async def increment(self) -> int:
        return await self.add(1)


async def rows(effort: Effort) -> list[Row]:
    """CPU time and function calls per request."""
    async with Cluster("gateway", kinds=[Counter]) as cluster:
        app = FastAPI()

        @app.post("/counters/{identity}/add")
        async def add(identity: str, amount: Annotated[int, Body(embed=True)]) -> int:
            return await cluster.grain(Counter, identity).add(amount)

        @app.post("/counters/{identity}/increment")
        async def increment(identity: str) -> int:
            return await cluster.grain(Counter, identity).increment()

        app.mount("/grains", gateway(cluster, kinds=[Counter]))
        return [row for method in BODIES for row in await _compare(app, method, effort)]


async def _compare(app: FastAPI, method: str, effort: Effort) -> list[Row]:
    body = BODIES[method]
    paths = {"route": f"/counters/one/{method}", "gateway": f"/grains/counter/one/{method}"}
    cases = [Case(name, partial(_round, app, path, body, effort.operations(2_000))) for name, path in paths.items()]
    results = await interleave(cases, rounds=effort.rounds)
    calls = {name: await _function_calls(app, path, body) for name, path in paths.items()}
    title, no_more = "one JSON argument" if body else "no arguments", Target(ratio_at_most=1.0)
    return [
        Row.of(f"{title}: CPU per request", results["gateway"].cpu_us, "µs", no_more, floor=results["route"].cpu_us),
        Row.of(f"{title}: Python function calls", calls["gateway"], "calls", no_more, floor=calls["route"]),
    ]


async def _round(app: FastAPI, path: str, body: bytes, count: int) -> Sample:
    return await measured(post(app, path, body, count), count)


async def _function_calls(app: FastAPI, path: str, body: bytes) -> float:
    with cProfile.Profile() as profile:
        await post(app, path, body, PROFILED_REQUESTS)
    return sum(entry.callcount for entry in profile.getstats()) / PROFILED_REQUESTS
