"""Calls between members: CPU time per transaction with one, two and four members.

Each member is a process with 64 callers of its own, as a web worker would be. They call 1,000 grains at random, so half
of the calls, or three quarters, cross to another member. A call increments an integer, or stores the order of
`durable_http`, in Redis and without fsync. A figure is the CPU time of all members per call, less what they use when
idle. It excludes HTTP and Redis.

Processes that share two cores also evict each other's caches, and write in smaller batches. The control shows that
part: as many *separate clusters* of one member, which divide the grains among them, run at the same time and never call
each other. Calls between members cost about the difference between the two columns.
"""

import asyncio
import json
import logging
import random
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog
import uvloop

from benchmarks.fixtures.counter import SavingCounter
from benchmarks.fixtures.order import Cart, sample_order
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import Case, Sample, interleave
from dbgrains import Cluster, RemoteConfig
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.redis_server import EmbeddedRedis

SIZES: Final = (1, 2, 4)
CALLERS: Final = 64
GRAINS: Final = 1_000
ROUND_S: Final = 1.0
IDLE_S: Final = 3.0
TIMEOUT_S: Final = 120.0

WORKLOADS: Final = ("integer", "order")
IDLE: Final = "idle"

TOGETHER: Final = "dbgrains, one cluster"
APART: Final = "dbgrains, separate clusters"


@dataclass
class Member:
    """A member process, which runs a round for each line that it gets."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    idle_share: float = 0.0
    """The share of a core that it uses without calls."""

    async def run(self, workload: str, seconds: float, grains: int = GRAINS) -> Sample:
        self.writer.write(json.dumps([workload, seconds, grains]).encode() + b"\n")
        calls, took_s, cpu_s = json.loads(await self.reader.readline())
        return Sample(calls, took_s, cpu_s - self.idle_share * took_s)


async def rows(effort: Effort) -> list[Row]:
    """CPU time per call of each cluster, and of its control."""
    async with AsyncExitStack() as stack:
        url = (await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))).url
        separate = [(await _start(stack, url, f"apart-{number}", 1))[0] for number in range(max(SIZES))]
        groups = {(1, TOGETHER): separate[:1]}
        for size in SIZES[1:]:
            groups[size, TOGETHER] = await _start(stack, url, f"together-{size}", size)
            groups[size, APART] = separate[:size]
        everyone = list({id(member): member for group in groups.values() for member in group}.values())
        idle = await asyncio.gather(*(member.run(IDLE, IDLE_S * effort.scale) for member in everyone))
        for member, sample in zip(everyone, idle, strict=True):
            member.idle_share = sample.cpu_s / sample.seconds
        cases = [
            Case(
                f"{workload}, {size} member{'s' if size > 1 else ''}: {column}",
                partial(_round, group, workload, ROUND_S * effort.scale, GRAINS // size if column == APART else GRAINS),
            )
            for workload in WORKLOADS
            for (size, column), group in groups.items()
        ]
        results = await interleave(cases, rounds=effort.rounds)
    return [Row.of(name, result.cpu_us, "µs", Target()) for name, result in results.items()]


async def _round(members: Sequence[Member], workload: str, seconds: float, grains: int) -> Sample:
    samples = await asyncio.gather(*(member.run(workload, seconds, grains) for member in members))
    return Sample(sum(one.operations for one in samples), seconds, sum(one.cpu_s for one in samples))


async def _start(stack: AsyncExitStack, url: str, cluster: str, size: int) -> list[Member]:
    starts = (MemberProcess.start(__name__, url, cluster, str(size), ready_timeout_s=TIMEOUT_S) for _ in range(size))
    members = []
    for process in await asyncio.gather(*starts):
        await stack.enter_async_context(process)
        members.append(Member(*await asyncio.open_connection("127.0.0.1", process.announcement["port"])))
        stack.callback(members[-1].writer.close)
    return members


# --- in a member's process --------------------------------------------------------------------------------


async def _serve(url: str, name: str, size: int) -> None:
    remote, order = RemoteConfig.bind_to_localhost(), sample_order()
    async with Cluster(name, kinds=[SavingCounter, Cart], redis=url, remote=remote) as cluster:
        while len(cluster.members) < size:
            await asyncio.sleep(0.1)
        counters = [cluster.grain(SavingCounter, str(number), timeout=TIMEOUT_S) for number in range(GRAINS)]
        carts = [cluster.grain(Cart, str(number), timeout=TIMEOUT_S) for number in range(GRAINS)]
        await asyncio.gather(*(counter.increment() for counter in counters))  # so that no round activates a grain
        await asyncio.gather(*(cart.place(order) for cart in carts))
        workloads: dict[str, Callable[[int], Awaitable[object]]] = {
            "integer": lambda number: counters[number].increment(),
            "order": lambda number: carts[number].place(order),
        }

        async def run_rounds(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            async for line in reader:
                workload, seconds, grains = json.loads(line)
                started, cpu_s = time.monotonic(), time.process_time()
                work = asyncio.sleep(seconds, 0) if workload == IDLE else _call(workloads[workload], seconds, grains)
                calls = await work
                result = [calls, time.monotonic() - started, time.process_time() - cpu_s]
                writer.write(json.dumps(result).encode() + b"\n")
            writer.close()

        async with await asyncio.start_server(run_rounds, "127.0.0.1", 0) as server:
            announce(port=server.sockets[0].getsockname()[1])
            await parent_gone()


async def _call(call: Callable[[int], Awaitable[object]], seconds: float, grains: int) -> int:
    """Returns the number of calls."""
    until = time.monotonic() + seconds

    async def caller() -> int:
        calls = 0
        while time.monotonic() < until:
            await call(random.randrange(grains))
            calls += 1
        return calls

    return sum(await asyncio.gather(*(caller() for _ in range(CALLERS))))


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    uvloop.run(_serve(sys.argv[1], sys.argv[2], int(sys.argv[3])))
