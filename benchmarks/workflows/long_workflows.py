"""Long workflows: the time per step in runs of 100 and of 1,000 steps.

One run at a time executes its steps in sequence, on one member with Redis and without fsync. The baseline is the first
row, so a ratio of 1 means that the cost of a step does not grow with the journal.
"""

from functools import partial
from typing import Final

from benchmarks.fixtures.counter import Chain
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Extra, Row, Target
from benchmarks.harness.runner import Case, Sample, interleave, measured
from dbgrains import Cluster
from dbgrains.testing.redis_server import EmbeddedRedis

STEPS: Final = 1000
"""The steps of one round: one long run, or ten short ones."""


async def rows(effort: Effort) -> list[Row]:
    """Time per step at each length."""
    total = effort.operations(STEPS)
    async with EmbeddedRedis(skip_quarantine=True) as redis, Cluster("long", kinds=[Chain], redis=redis.url) as cluster:
        chain = cluster.grain(Chain, "one", timeout=60)
        cases = [Case(f"{total // runs:,} steps", partial(_round, chain, runs, total // runs)) for runs in (10, 1)]
        short, long = (await interleave(cases, rounds=effort.rounds)).values()
    return [
        Row.of(
            result.name,
            result.rate.map(lambda rate: 1e6 / rate),
            "µs",
            Target() if result is short else Target(ratio_at_most=1.1),
            floor=None if result is short else short.rate.map(lambda rate: 1e6 / rate),
            extras={"CPU per step": Extra(result.cpu_us, "µs")},
        )
        for result in (short, long)
    ]


async def _round(chain: Chain, runs: int, steps: int) -> Sample:
    async def run_all() -> None:
        for _ in range(runs):
            if (result := await chain.count_to(steps)) != steps:
                raise RuntimeError(f"a workflow of {steps} steps counted to {result}")

    return await measured(run_all(), runs * steps)
