"""State size and grain count: throughput of transactions.

64 callers share one member. Each transactional call changes one record in a list, which writes the whole list to
Redis, without fsync. The baseline is the first row; 25 records are about 1 KB.
"""

import itertools
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Extra, Row, Target
from benchmarks.harness.runner import Case, Sample, callers, interleave, measured
from dbgrains import Cluster, ClusterConfig, Grain, State
from dbgrains.testing.redis_server import EmbeddedRedis

CALLERS: Final = 64
GRAINS: Final = 1000

LINES: Final = 25
"""Records in the base case. Each is stored in about 40 bytes."""


@dataclass
class Line:
    sku: str
    count: int


class Basket(Grain, transactional=True):
    lines = State(list[Line], default=[])

    async def fill(self, count: int) -> None:
        self.lines.value = [Line(f"article-{number:012}", 0) for number in range(count)]

    async def add(self) -> None:
        self.lines.value[0].count += 1


async def rows(effort: Effort) -> list[Row]:
    """Transactions per second at each size, and the ratio to the base case."""
    grains, operations = effort.operations(GRAINS), effort.operations(3_000)
    sizes = [(grains, LINES), (10 * grains, LINES), (grains, 10 * LINES)]
    config = ClusterConfig(request_timeout_s=60.0)
    async with AsyncExitStack() as stack:
        cases = []
        for count, lines in sizes:  # a cluster and a server each, so that no case has the grains of another
            redis = await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))
            cluster = await stack.enter_async_context(
                Cluster("scaling", kinds=[Basket], redis=redis.url, config=config)
            )
            baskets = [cluster.grain(Basket, str(number)) for number in range(count)]
            await callers(CALLERS, count, partial(_fill, baskets, lines))
            name = f"{count:,} grains, {lines} records each"
            cases.append(Case(name, partial(_add, itertools.cycle(baskets), operations)))
        results = await interleave(cases, rounds=effort.rounds)
    base = results[cases[0].name]
    return [
        Row.of(
            name,
            result.rate,
            "/s",
            Target(),
            floor=None if result is base else base.rate,
            extras={"CPU per call": Extra(result.cpu_us, "µs")},
        )
        for name, result in results.items()
    ]


async def _fill(baskets: list[Basket], lines: int, numbers: Iterator[int]) -> None:
    for number in numbers:
        await baskets[number].fill(lines)


async def _add(baskets: Iterator[Basket], operations: int) -> Sample:
    async def caller(numbers: Iterator[int]) -> None:
        for _ in numbers:
            await next(baskets).add()

    return await measured(callers(CALLERS, operations, caller), operations)
