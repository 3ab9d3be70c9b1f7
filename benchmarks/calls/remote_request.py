"""Remote calls: throughput and latency of calls to an active grain in another process.

One client calls one member over loopback, and the grain suspends once per call. The baseline is a batched gRPC echo
stream without any dispatch. With three members, it is the row above.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from time import perf_counter
from typing import Final

from benchmarks.calls.grpc_baseline import BareLink, start_server
from benchmarks.fixtures.counter import QUICK, SUSPENDING, Increment, ProcessorTime
from benchmarks.fixtures.member import a_site
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Extra, Row, Target
from benchmarks.harness.runner import Case, Result, Sample, callers, interleave, measured
from dbgrains import Cluster

CALLERS: Final = 256
GRAINS: Final = 1000
FEW_CALLERS: Final = 100
SMALL: Final = b"x" * 16
LARGE: Final = b"x" * 1024
TIMEOUT_S: Final = 30.0


async def rows(effort: Effort) -> list[Row]:
    """Calls per second, latency and CPU time."""
    results = await measure(effort)
    one, many, large, spread = results["one"], results["many"], results["large"], results["spread"]
    bare_one, bare_many, bare_large = results["floor: one"], results["floor: many"], results["floor: large"]
    p50, bare_p50 = one.latency_us(0.5), bare_one.latency_us(0.5)
    return [
        Row.of(
            "1 caller",
            one.rate,
            "/s",
            Target(ratio_at_least=0.9, also=(("p50 ≤ 1.15 × baseline", p50 <= 1.15 * bare_p50),)),
            floor=bare_one.rate,
            ratio=one.ratio_to(bare_one),
            extras={"p50": Extra(p50, "µs"), "p50 of the baseline": Extra(bare_p50, "µs")},
        ),
        Row.of(
            f"{CALLERS} callers, {GRAINS:,} grains",
            many.rate,
            "/s",
            Target(at_least=70_000),
            floor=bare_many.rate,
            ratio=many.ratio_to(bare_many),
            extras={
                "CPU of the caller": Extra(many.cpu_us, "µs"),
                "CPU of the member": Extra(many.peer_cpu_us, "µs"),
                "CPU of the baseline's caller": Extra(bare_many.cpu_us, "µs"),
            },
        ),
        Row.of(
            f"{CALLERS} callers, {GRAINS:,} grains on 3 members",
            spread.rate,
            "/s",
            Target(),
            floor=many.rate,
            ratio=spread.ratio_to(many),
        ),
        Row.of(
            f"{FEW_CALLERS} callers, 1 KiB messages",
            large.rate,
            "/s",
            Target(),
            floor=bare_large.rate,
            ratio=large.ratio_to(bare_large),
        ),
    ]


async def measure(effort: Effort) -> dict[str, Result]:
    """Ours and the bare link, in alternating rounds."""
    async with AsyncExitStack() as stack:
        site = await stack.enter_async_context(a_site(["callee"]))
        wide = await stack.enter_async_context(a_site(["a", "b", "c"]))
        server = await stack.enter_async_context(await start_server())
        link = BareLink(server.announcement["port"])
        stack.push_async_callback(link.close)
        client, identities = site.client, [f"counter-{number}" for number in range(GRAINS)]

        async def peer_cpu_s() -> float:
            return float(await client.request("clock", QUICK, ProcessorTime(), TIMEOUT_S))

        async def ours(client: Cluster, count: int, grains: int, payload: bytes, operations: int) -> Sample:
            message = Increment(payload)

            async def caller(numbers: Iterator[int]) -> None:
                for number in numbers:
                    await client.request(identities[number % grains], SUSPENDING, message, TIMEOUT_S)

            return await measured(callers(count, operations, caller), operations, peer_cpu_s=peer_cpu_s)

        async def bare(count: int, payload: bytes, operations: int) -> Sample:
            async def caller(numbers: Iterator[int]) -> None:
                for _ in numbers:
                    await link.request(payload)

            return await measured(callers(count, operations, caller), operations)

        async def alone(*, floor: bool, operations: int) -> Sample:
            message, latencies = Increment(SMALL), list[float]()
            started = perf_counter()
            for _ in range(operations):
                before = perf_counter()
                if floor:
                    await link.request(SMALL)
                else:
                    await client.request("one", SUSPENDING, message, TIMEOUT_S)
                latencies.append(perf_counter() - before)
            return Sample(operations, perf_counter() - started, latencies_s=latencies)

        for each in (client, wide.client):
            await asyncio.gather(
                *(each.request(identity, SUSPENDING, Increment(), TIMEOUT_S) for identity in identities)
            )
        few, some, many = effort.operations(2_000), effort.operations(30_000), effort.operations(60_000)
        return await interleave(
            [
                Case("floor: one", lambda: alone(floor=True, operations=few)),
                Case("one", lambda: alone(floor=False, operations=few)),
                Case("floor: many", lambda: bare(CALLERS, SMALL, many)),
                Case("many", lambda: ours(client, CALLERS, GRAINS, SMALL, many)),
                Case("spread", lambda: ours(wide.client, CALLERS, GRAINS, SMALL, many)),
                Case("floor: large", lambda: bare(FEW_CALLERS, LARGE, some)),
                Case("large", lambda: ours(client, FEW_CALLERS, FEW_CALLERS, LARGE, some)),
            ],
            rounds=effort.rounds,
        )
