"""Call bursts: how long 50,000 calls in one `asyncio.gather` block the event loop.

All calls start in one event-loop iteration. The baseline is the same number of tasks that only await a future.
"""

import asyncio
import gc
import statistics
import time
from collections.abc import Awaitable, Iterable
from typing import Any, Final

from benchmarks.fixtures.counter import SUSPENDING, Increment, kinds
from benchmarks.harness.catalog import Effort
from benchmarks.harness.loop_probe import LoopProbe
from benchmarks.harness.report import Row, Target
from dbgrains import Cluster
from dbgrains.lookups.single_node import SingleNodeIdentityLookup

CALLS: Final = 50_000

TIMEOUT_S: Final = 60.0


async def rows(effort: Effort) -> list[Row]:
    """The first step, and the longest of the later ones: of first calls, and of calls to active grains that wait."""
    count = effort.operations(CALLS)
    message, probe = Increment(), LoopProbe()
    bare, first, warm = list[float](), list[float](), list[float]()
    later = {"first calls": 0.0, "calls to active grains": 0.0}
    async with Cluster(name="bench", lookup=SingleNodeIdentityLookup(), kinds=kinds(), extensions=[probe]) as cluster:
        for number in range(effort.rounds):
            identities = [f"{number}-{each}" for each in range(count)]
            answers: list[asyncio.Future[None]] = []
            asyncio.get_running_loop().call_later(2.0, _answer_all, answers)
            bare.append((await _steps(probe, (_bare(answers) for _ in identities)))[0])
            for steps, name in zip((first, warm), later, strict=True):
                calls = (cluster.request(identity, SUSPENDING, message, TIMEOUT_S) for identity in identities)
                begin_s, longest_s = await _steps(probe, calls)
                steps.append(begin_s)
                later[name] = max(later[name], longest_s)
    floor = 1e3 * statistics.median(bare)
    found = []
    for steps, name in zip((first, warm), later, strict=True):
        begin = 1e3 * statistics.median(steps)
        found += [
            Row.of(
                f"{count:,} {name}, first loop iteration", begin, "ms",
                Target(also=((f"≤ 400 ms over baseline: {begin - floor:.0f}", begin - floor <= 400.0),)),
                floor=floor,
            ),
            Row.of(f"{count:,} {name}, longest later iteration", 1e3 * later[name], "ms", Target(at_most=50.0)),
        ]  # fmt: skip
    return found


async def _bare(answers: list[asyncio.Future[None]]) -> None:
    answer: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    answers.append(answer)
    await answer


def _answer_all(answers: Iterable[asyncio.Future[None]]) -> None:
    for answer in answers:
        answer.set_result(None)


async def _steps(probe: LoopProbe, calls: Iterable[Awaitable[Any]]) -> tuple[float, float]:
    """CPU time of the iteration that begins all calls, and of the longest later one."""
    loop = asyncio.get_running_loop()
    marks: list[float] = []

    def mark() -> None:
        marks.append(time.thread_time())

    gc.collect()
    waiting = list(calls)
    loop.call_soon(mark)
    together = asyncio.gather(*waiting)
    loop.call_soon(mark)
    for _ in range(2):  # the probe has seen that step then, even if it ticked right before
        await asyncio.sleep(0.01)
    probe.take()
    await together
    longest = probe.take()
    return marks[1] - marks[0], longest.processor_s - longest.collection_s
