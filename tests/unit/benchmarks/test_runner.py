"""The runner interleaves rounds and reports the median."""

import asyncio
from collections.abc import Iterator

from benchmarks.harness.runner import Case, Result, Sample, callers, interleave, measured


async def test_cases_run_once_per_round_after_warmup():
    order: list[str] = []

    async def run(name: str) -> Sample:
        order.append(name)
        return Sample(operations=len(order), seconds=1.0)

    results = await interleave([Case("a", lambda: run("a")), Case("b", lambda: run("b"))], rounds=3)

    assert order == ["a", "b", "b", "a", "a", "b", "b", "a"]
    assert [sample.operations for sample in results["a"].samples] == [4, 5, 8]


def test_ratio_is_median_of_round_ratios():
    slow_weather, fine_weather = 10.0, 1.0
    ours = Result("ours", [Sample(50, slow_weather), Sample(50, fine_weather), Sample(50, fine_weather)])
    floor = Result("floor", [Sample(100, slow_weather), Sample(100, fine_weather), Sample(100, slow_weather)])

    assert ours.ratio_to(floor) == 0.5


async def test_callers_split_operations_exactly():
    done: list[int] = []

    async def caller(numbers: Iterator[int]) -> None:
        for number in numbers:
            done.append(number)
            await asyncio.sleep(0)

    sample = await measured(callers(7, 100, caller), 100)

    assert sorted(done) == list(range(100))
    assert sample.rate > 0
