"""Tracing: the overhead of OpenTelemetry on remote calls at low sampling rates.

256 callers call one member, unless a row specifies one caller. The baseline has no tracing. CPU time is that of both
processes.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from functools import partial
from statistics import median
from typing import Final

from opentelemetry import context
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, set_span_in_context

from benchmarks.fixtures.counter import QUICK, ProcessorTime, TypedCounter
from benchmarks.fixtures.member import Site, a_site
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import Case, Result, Sample, callers, interleave, measured

CALLERS: Final = 256
GRAINS: Final = 1000
TIMEOUT_S: Final = 30.0
PLAIN: Final = "no tracing"
FREE: Final = "none sampled"
RECORDED: Final = {FREE: 0.0, "1% sampled": 0.01}
WEB: Final = "in an unsampled web request"
PLAIN_ALONE: Final = "no tracing, 1 caller"
WEB_ALONE: Final = "in an unsampled web request, 1 caller"
RATIO: Final = 0.95
"""Target throughput when no trace is sampled, as a fraction of the baseline."""

REQUEST: Final = NonRecordingSpan(SpanContext(1, 1, is_remote=False, trace_flags=TraceFlags(0)))


async def rows(effort: Effort) -> list[Row]:
    """The cost of tracing."""
    results = await measure(effort)
    floors = dict.fromkeys((*RECORDED, WEB), results[PLAIN]) | {WEB_ALONE: results[PLAIN_ALONE]}
    return [
        Row.of(
            f"remote calls with tracing, {name}",
            results[name].rate,
            "/s",
            Target(ratio_at_least=RATIO) if name == FREE else Target(),
            floor=floor.rate,
            ratio=results[name].ratio_to(floor),
            note=f"CPU {_cpu_us(results[name]):.1f} µs, {_more(results[name], floor):+.0%}",
        )
        for name, floor in floors.items()
    ]


def _cpu_us(result: Result) -> float:
    return result.cpu_us + result.peer_cpu_us


def _more(result: Result, floor: Result) -> float:
    """Part of CPU time that a call takes more than without tracing: median over the rounds."""
    pairs = zip(result.samples, floor.samples, strict=True)
    return median((one.cpu_s + one.peer_cpu_s) / (other.cpu_s + other.peer_cpu_s) for one, other in pairs) - 1.0


async def measure(effort: Effort) -> dict[str, Result]:
    """All cases in alternating rounds."""
    async with AsyncExitStack() as stack:
        sites = {PLAIN: await stack.enter_async_context(a_site(["a"]))}
        for name, recorded in RECORDED.items():
            sites[name] = await stack.enter_async_context(a_site(["a"], traces=recorded))
        for site in sites.values():
            await asyncio.gather(*(_add(site, number) for number in range(GRAINS)))
        many, few = effort.operations(60_000), effort.operations(8_000)
        cases = [Case(name, partial(_calls, site, many)) for name, site in sites.items()]
        sampled = sites["1% sampled"]
        cases += [
            Case(WEB, partial(_calls, sampled, many, in_request=True)),
            Case(PLAIN_ALONE, partial(_calls, sites[PLAIN], few, at_once=1)),
            Case(WEB_ALONE, partial(_calls, sampled, few, at_once=1, in_request=True)),
        ]
        return await interleave(cases, rounds=effort.rounds)


async def _calls(site: Site, operations: int, *, at_once: int = CALLERS, in_request: bool = False) -> Sample:
    grains = [site.client.grain(TypedCounter, f"counter-{number}") for number in range(GRAINS)]

    async def peer_cpu_s() -> float:
        return float(await site.client.request("clock", QUICK, ProcessorTime(), TIMEOUT_S))

    async def caller(numbers: Iterator[int]) -> None:
        if in_request:
            context.attach(set_span_in_context(REQUEST))
        for number in numbers:
            await grains[number % GRAINS].add(1)

    return await measured(callers(at_once, operations, caller), operations, peer_cpu_s=peer_cpu_s)


async def _add(site: Site, number: int) -> None:
    await site.client.grain(TypedCounter, f"counter-{number}").add(1)
