"""Local calls: throughput of calls to an active grain in the same process.

The grain increments a counter in memory. The baseline is a minimal asyncio worker pool without deadlines or
supervision. For one caller of a method without await, it is a plain `await`. Other libraries run on the same uvloop
with their default settings. They are called through method proxies, and dbgrains through `Cluster.request`;
`typed_calls` has the difference.
"""

from collections.abc import Iterator
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from benchmarks.calls import local_peers
from benchmarks.calls.local_baselines import BareActors, await_in_a_loop, nothing
from benchmarks.fixtures.counter import QUICK, SUSPENDING, WAITING, Increment, kinds
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Extra, Row, Target
from benchmarks.harness.runner import Case, Result, Sample, callers, interleave, measured
from dbgrains import Cluster
from dbgrains.config.cluster import ClusterConfig
from dbgrains.config.membership import FailureDetectionConfig
from dbgrains.lookups.single_node import SingleNodeIdentityLookup

CALLERS: Final = 256
GRAINS: Final = 1000
CONTENDERS: Final = 1000
TIMEOUT_S: Final = 30.0
"""Requests have a deadline, as in any application. This one is never reached."""


async def rows(effort: Effort) -> list[Row]:
    """Calls per second, by type of method and number of callers."""
    results = await measure(effort)
    quick, waiting, many, contended = (
        results[name] for name in ("one caller, quick", "one caller, waiting", "many callers", "one contended actor")
    )
    bare, pool, pool_many, pool_contended = (
        results[name] for name in ("floor: await", "floor: pool", "floor: pool, many", "floor: pool, contended")
    )
    others = {name: result for name, result in results.items() if name.startswith("peer: ")}
    fastest = max(others, key=lambda name: others[name].rate, default="")
    against_peer = quick.ratio_to(results[fastest]) if fastest else None
    return [
        Row.of(
            "1 caller, method without await",
            quick.rate,
            "/s",
            Target(also=() if against_peer is None else (("≥ 1.5 × the fastest peer", against_peer >= 1.5),)),
            floor=bare.rate,
            ratio=quick.ratio_to(bare),
        ),
        *(
            Row.of(f"1 caller, {name.removeprefix('peer: ')}", result.rate, "/s", Target(), floor=bare.rate)
            for name, result in others.items()
        ),
        Row.of(
            "1 caller, await that does not suspend",
            waiting.rate,
            "/s",
            Target(at_least=100_000),
            floor=pool.rate,
            ratio=waiting.ratio_to(pool),
        ),
        Row.of(
            "1 caller, await that suspends",
            results["one caller, suspending"].rate,
            "/s",
            Target(),
            floor=pool.rate,
            ratio=results["one caller, suspending"].ratio_to(pool),
        ),
        Row.of(
            f"{CALLERS} callers, {GRAINS:,} grains, no await",
            many.rate,
            "/s",
            Target(),
            floor=pool_many.rate,
            ratio=many.ratio_to(pool_many),
        ),
        Row.of(
            f"{CALLERS} callers, {GRAINS:,} grains, await that does not suspend",
            results["many callers, waiting"].rate,
            "/s",
            Target(),
            floor=pool_many.rate,
        ),
        Row.of(
            f"{CONTENDERS:,} callers, 1 grain, no await",
            contended.rate,
            "/s",
            Target(),
            floor=pool_contended.rate,
            ratio=contended.ratio_to(pool_contended),
            extras={"CPU per call": Extra(contended.cpu_us, "µs")},
        ),
    ]


async def measure(effort: Effort) -> dict[str, Result]:
    """Ours, the baselines and the peers, in alternating rounds."""
    others = local_peers.installed_peers() if effort.peers else []  # before the member starts: imports block the loop
    detection = FailureDetectionConfig(stalled_after_s=TIMEOUT_S)  # the callers saturate the loop
    config = ClusterConfig(failure_detection=detection)
    cluster = Cluster(name="bench", config=config, lookup=SingleNodeIdentityLookup(), kinds=kinds())
    actors = BareActors(nothing)
    message = Increment()
    identities = [f"counter-{number}" for number in range(GRAINS)]

    async def alone(kind: str, operations: int) -> Sample:
        async def call() -> None:
            for _ in range(operations):
                await cluster.request("one", kind, message, TIMEOUT_S)

        return await measured(call(), operations)

    async def together(kind: str, count: int, grains: int, operations: int) -> Sample:
        async def caller(numbers: Iterator[int]) -> None:
            for number in numbers:
                await cluster.request(identities[number % grains], kind, message, TIMEOUT_S)

        return await measured(callers(count, operations, caller), operations)

    async def pool(count: int, grains: int, operations: int) -> Sample:
        async def caller(numbers: Iterator[int]) -> None:
            for number in numbers:
                await actors.call(number % grains, message)

        return await measured(callers(count, operations, caller), operations)

    async def peer(increment: local_peers.Increment, operations: int) -> Sample:
        async def caller(numbers: Iterator[int]) -> None:
            for _ in numbers:
                await increment(0)

        return await measured(callers(1, operations, caller), operations)

    few, some, lots = effort.operations(20_000), effort.operations(60_000), effort.operations(400_000)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(cluster)
        stack.push_async_callback(actors.stop)
        cases = [
            Case("floor: await", lambda: measured(await_in_a_loop(lots), lots)),
            Case("floor: pool", lambda: pool(1, 1, some)),
            Case("floor: pool, many", lambda: pool(CALLERS, GRAINS, some)),
            Case("floor: pool, contended", lambda: pool(CONTENDERS, 1, some)),
            Case("one caller, quick", lambda: alone(QUICK, 2 * some)),
            Case("one caller, waiting", lambda: alone(WAITING, some)),
            Case("one caller, suspending", lambda: alone(SUSPENDING, few)),
            Case("many callers", lambda: together(QUICK, CALLERS, GRAINS, some)),
            Case("many callers, waiting", lambda: together(WAITING, CALLERS, GRAINS, some)),
            Case("one contended actor", lambda: together(QUICK, CONTENDERS, 1, some)),
        ]
        for other in others:
            increment = await stack.enter_async_context(other.counters(GRAINS))
            cases.append(Case(f"peer: {other.name}", partial(peer, increment, few)))
        return await interleave(cases, rounds=effort.rounds)
