"""Large state: operations on a `StateMap` with many entries.

One caller calls a local grain whose map is in Redis. The baseline is one `HSET` with plain redis-py.
"""

from typing import Final

from redis.asyncio import Redis

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Extra, Row, Target
from benchmarks.harness.runner import interleave, one_by_one
from dbgrains import (
    Cluster,
    ClusterConfig,
    DbIdentityLookup,
    Grain,
    RedisIdentityStorage,
    StateMap,
    readonly,
    reentrant,
)
from dbgrains.testing.redis_server import EmbeddedRedis

SEATS: Final = 50_000
ENTRIES: Final = 1_000_000
PAGE: Final = 200


class Hall(Grain, transactional=True):
    """Has its seats in a map."""

    seats = StateMap(int, str)

    @reentrant  # too many entries for one transaction
    async def fill(self, first: int, until: int) -> None:
        """Put entries into the map."""
        await self.seats.put_many({number: f"guest {number}" for number in range(first, until)})

    async def book(self, number: int, name: str) -> None:
        """Change one entry of the map."""
        await self.seats.put(number, name)

    @readonly
    async def page(self, first: int) -> int:
        """Read the entries from one on."""
        return len([name async for _, name in self.seats.items(first, until=first + PAGE)])

    @readonly
    async def size(self) -> int:
        """Count the entries."""
        return await self.seats.count()


async def rows(effort: Effort) -> list[Row]:
    """Changes and reads per second, one after the other."""
    async with (
        EmbeddedRedis(skip_quarantine=True) as server,
        Cluster(
            name="states",
            lookup=DbIdentityLookup(RedisIdentityStorage(server.url)),
            kinds=[Hall],
            config=ClusterConfig(request_timeout_s=60.0),
        ) as cluster,
    ):
        small, large = cluster.grain(Hall, "small"), cluster.grain(Hall, "large")
        await small.fill(0, SEATS)
        entries = effort.operations(ENTRIES)
        for first in range(0, entries, 10_000):
            await large.fill(first, min(first + 10_000, entries))
        bare = Redis.from_url(server.url)
        count = effort.operations(2_000)
        try:
            results = await interleave(
                [
                    one_by_one("floor", count, lambda number: bare.hset("bare", str(number), f"guest {number}")),
                    one_by_one("entry", count, lambda number: small.book(number, "Ada")),
                    one_by_one("page", count, lambda number: large.page(number * 97 % max(1, entries - PAGE))),
                    one_by_one("count", count, lambda _: large.size()),
                ],
                rounds=effort.rounds,
            )
        finally:
            await bare.aclose()
    floor = results["floor"]
    names = {
        "entry": f"update 1 of {SEATS:,} entries",
        "page": f"read {PAGE} of {entries:,} entries, in order",
        "count": f"count {entries:,} entries",
    }
    return [
        Row.of(
            text,
            results[name].rate,
            "/s",
            Target(),
            floor=floor.rate,
            ratio=results[name].ratio_to(floor),
            extras={f"p{rank}": Extra(results[name].latency_us(rank / 100), "µs") for rank in (50, 99)},
        )
        for name, text in names.items()
    ]
