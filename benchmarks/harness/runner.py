"""Measures several cases in alternating rounds, so that changes in the machine's load affect all of them alike.

A case runs one round and returns a `Sample`. `interleave` rotates the order of the cases, because the first one after
an idle period is slower. Results are medians over the rounds.
"""

import asyncio
import gc
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import psutil

from benchmarks.harness.figure import Figure, Ratio


@dataclass(frozen=True)
class Sample:
    """What one round of a case measured."""

    operations: int
    seconds: float
    cpu_s: float = 0.0
    """CPU time of this process during the round."""

    peer_cpu_s: float = 0.0
    """CPU time of the process at the other end, where there is one."""

    latencies_s: Sequence[float] = ()

    machine_cpu_s: float = 0.0
    """CPU time of all processes, for a case that runs `with_machine_cpu`."""

    @property
    def rate(self) -> float:
        """Operations per second."""
        return self.operations / self.seconds


@dataclass(frozen=True)
class Case:
    """One way of doing the work."""

    name: str
    run: Callable[[], Awaitable[Sample]]


class Result:
    """All samples of a case; its figures are medians over the rounds."""

    def __init__(self, name: str, samples: list[Sample]) -> None:
        self.name = name
        self.samples = samples

    @property
    def rate(self) -> Figure:
        """Operations per second."""
        return Figure(sample.rate for sample in self.samples)

    @property
    def cpu_us(self) -> Figure:
        """Microseconds of CPU time per operation, this process."""
        return Figure(1e6 * sample.cpu_s / sample.operations for sample in self.samples)

    @property
    def peer_cpu_us(self) -> Figure:
        """Microseconds of CPU time per operation, the process at the other end."""
        return Figure(1e6 * sample.peer_cpu_s / sample.operations for sample in self.samples)

    @property
    def machine_cpu_us(self) -> Figure:
        """Microseconds of CPU time per operation, all processes."""
        return Figure(1e6 * sample.machine_cpu_s / sample.operations for sample in self.samples)

    def latency_s(self, fraction: float) -> Figure:
        """The latency that `fraction` of the operations stayed below."""
        rounds = [sorted(sample.latencies_s) for sample in self.samples if sample.latencies_s]
        return Figure(ordered[min(len(ordered) - 1, int(fraction * len(ordered)))] for ordered in rounds)

    def latency_ms(self, fraction: float) -> Figure:
        """`latency_s` in milliseconds."""
        return self.latency_s(fraction).map(lambda seconds: 1e3 * seconds)

    def latency_us(self, fraction: float) -> Figure:
        """`latency_s` in microseconds."""
        return self.latency_s(fraction).map(lambda seconds: 1e6 * seconds)

    def ratio_to(self, other: Result) -> Ratio:
        """Median over the rounds of this rate ÷ the other's in the same round."""
        return self.rate.ratio_to(other.rate)

    def __repr__(self) -> str:
        return f"Result({self.name!r}, {self.rate:,.0f}/s, {self.cpu_us:.1f} us CPU)"


async def measured(
    work: Awaitable[object], operations: int, *, peer_cpu_s: Callable[[], Awaitable[float]] | None = None
) -> Sample:
    """Run `work`, which does `operations` operations, as one sample."""
    await asyncio.sleep(0)  # rounds that never suspend would add up to a stall, which a member logs
    gc.collect()
    peer_before = await peer_cpu_s() if peer_cpu_s else 0.0
    cpu, start = time.process_time(), time.perf_counter()
    await work
    seconds, cpu_s = time.perf_counter() - start, time.process_time() - cpu
    peer_after = await peer_cpu_s() if peer_cpu_s else 0.0
    return Sample(operations, seconds, cpu_s, peer_after - peer_before)


async def with_machine_cpu(run: Callable[[], Awaitable[Sample]]) -> Sample:
    """Run one round, and add the CPU time of the whole machine. That needs a machine with no other work."""
    before = _busy_s()
    sample = await run()
    return replace(sample, machine_cpu_s=_busy_s() - before)


def _busy_s() -> float:
    times = psutil.cpu_times()
    return sum(float(getattr(times, part, 0.0)) for part in ("user", "nice", "system", "irq", "softirq"))


def one_by_one(name: str, operations: int, operation: Callable[[int], Awaitable[object]]) -> Case:
    """A case that awaits `operation` for each number from 0 on, and notes how long each took."""

    async def run() -> Sample:
        latencies: list[float] = []

        async def all_of_them() -> None:
            for number in range(operations):
                began = time.perf_counter()
                await operation(number)
                latencies.append(time.perf_counter() - began)

        return replace(await measured(all_of_them(), operations), latencies_s=latencies)

    return Case(name, run)


async def interleave(cases: Sequence[Case], *, rounds: int, warm_up: bool = True) -> dict[str, Result]:
    """Run all cases `rounds` times in alternating rounds, by default after one round that doesn't count."""
    samples: dict[str, list[Sample]] = {case.name: [] for case in cases}
    for number in range(0 if warm_up else 1, rounds + 1):
        shift = number % len(cases)
        for case in (*cases[shift:], *cases[:shift]):
            sample = await case.run()
            if number > 0:
                samples[case.name].append(sample)
            if sys.stderr.isatty():
                print(f"\r\033[K  round {number}/{rounds}: {case.name}", end="", file=sys.stderr, flush=True)
    if sys.stderr.isatty():
        print("\r\033[K", end="", file=sys.stderr, flush=True)
    return {name: Result(name, taken) for name, taken in samples.items()}


async def callers(count: int, operations: int, caller: Callable[[Iterator[int]], Coroutine[Any, Any, None]]) -> None:
    """`count` tasks that share the numbers 0 to `operations` - 1 among them.

    `caller` loops over its numbers itself: a coroutine around each call would be measured as well.
    """
    numbers = iter(range(operations))
    async with asyncio.TaskGroup() as group:
        for _ in range(count):
            group.create_task(caller(numbers))
