"""Features on Redis: joins, job groups and types, each at a usual size and at ten times that.

Each row is the median time of one operation. The members run in this process, and Redis does not fsync.

- A *join* finds its participants in its state. The baseline writes as many keys in one `MULTI`, or reads them.
- *Jobs* are timed until the last has run. The baseline is the same jobs without the option.
- A *state* is changed in one item. The baseline encodes it with msgspec or pydantic, and sends one `SET`.
- The *gateway* is compared with a FastAPI route, and *results* with pydantic's encoding and decoding.
"""

from contextlib import aclosing

from benchmarks.calls.features_on_redis import job_groups, joins, value_types
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row
from dbgrains.testing.redis_server import EmbeddedRedis


async def rows(effort: Effort) -> list[Row]:
    """Milliseconds per operation."""
    found = []
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        for module, calls in ((joins, 30), (job_groups, 2), (value_types, 30)):
            async with aclosing(module.pairs(redis.url)) as pairs:
                found += [await pair.row(max(1, int(calls * effort.scale)), effort) async for pair in pairs]
    return found
