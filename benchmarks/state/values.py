"""Large values: each kind of call on a `State` that holds a pydantic order.

One caller calls a local grain whose state is in Redis. The baseline encodes the same order with `model_dump_json`, and
stores it with one `SET` of plain redis-py.
"""

from typing import Final

from pydantic import BaseModel
from redis.asyncio import Redis

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import interleave, one_by_one
from dbgrains import Cluster, Grain, State, readonly, reentrant
from dbgrains.testing.redis_server import EmbeddedRedis

SIZES: Final = {"3 KB": 30, "300 KB": 3_000}
"""The number of lines, by the size of the order."""


class Line(BaseModel):
    """About 100 bytes."""

    sku: str
    title: str
    quantity: int
    tags: list[str]


class Order(BaseModel):
    """The stored value."""

    edits: int = 0
    lines: list[Line] = []


def order_of(lines: int) -> Order:
    """An order with this many different lines."""
    title = "Notebook with squared paper, size"
    return Order(
        lines=[Line(sku=f"SKU-{n:06}", title=f"{title} {n}", quantity=n, tags=["paper"]) for n in range(lines)]
    )


class Desk(Grain, transactional=True):
    """Has one order."""

    order = State(Order, default_factory=Order)

    async def place(self, lines: int) -> None:
        """Replace the order."""
        self.order.value = order_of(lines)

    async def edit(self) -> None:
        """Change one field in a transaction."""
        self.order.value.edits += 1

    @reentrant
    async def edit_and_save(self) -> None:
        """Change one field outside a transaction."""
        self.order.value.edits += 1
        await self.order.save()

    @reentrant
    async def peek(self) -> int:
        """Read one field in a method that could write, and so is checked."""
        return self.order.value.edits

    @readonly
    async def edits(self) -> int:
        """Read one field."""
        return self.order.value.edits


async def rows(effort: Effort) -> list[Row]:
    """Calls per second, one after the other."""
    found: list[Row] = []
    async with (
        EmbeddedRedis(skip_quarantine=True) as server,
        Cluster("values", kinds=[Desk], redis=server.url) as cluster,
    ):
        bare = Redis.from_url(server.url)
        try:
            for size in SIZES:
                found += await _rows_of(size, cluster, bare, effort)
        finally:
            await bare.aclose()
    return found


async def _rows_of(size: str, cluster: Cluster, bare: Redis, effort: Effort) -> list[Row]:
    lines = SIZES[size]
    desk, order, count = cluster.grain(Desk, size, timeout=60), order_of(lines), effort.operations(15_000 // lines + 10)
    await desk.place(lines)
    calls = {
        "transaction": desk.edit,
        "plain save": desk.edit_and_save,
        "read in a `@reentrant` method": desk.peek,
        "read in a `@readonly` method": desk.edits,
    }
    scenarios = [one_by_one(name, count, lambda _, call=call: call()) for name, call in calls.items()]  # type: ignore[misc]
    scenarios.append(one_by_one("floor", count, lambda _: bare.set("bare", order.model_dump_json())))
    results = await interleave(scenarios, rounds=effort.rounds)
    floor = results["floor"]
    return [
        Row.of(f"{name}, {size}", one.rate, "/s", Target(), floor=floor.rate, ratio=one.ratio_to(floor))
        for name, one in results.items()
        if one is not floor
    ]
