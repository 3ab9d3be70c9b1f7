"""Features beside plain libraries: large values, streams, starts and commands.

Each row is the median time of one call, and its baseline does the same work without the feature. The member runs in
this process, and Redis does not fsync.

- *Results* and *states* are compared with the library that defines their classes, msgspec or pydantic. The baseline of
  a result encodes and decodes it. That of a state encodes it, and sends one `SET`.
- The *gateway* is compared with a FastAPI route that returns the same objects, and `SyncCluster` with `async for`.
- The last four baselines are kinds with a plain method, a topic in memory, an `asyncio.Semaphore`, and a script that
  reads one key with redis-py.
"""

from contextlib import aclosing

from benchmarks.calls.features import fixed_costs, large_values
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row
from dbgrains.testing.redis_server import EmbeddedRedis


async def rows(effort: Effort) -> list[Row]:
    """Milliseconds per call."""
    found = []
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        for group, calls in (
            (large_values.results(), 20),
            (large_values.streams(), 10),
            (large_values.states(redis.url), 20),
            (fixed_costs.pairs(redis.url), 2),
        ):
            async with aclosing(group) as pairs:
                found += [await pair.row(max(1, int(calls * effort.scale)), effort) async for pair in pairs]
    return found
