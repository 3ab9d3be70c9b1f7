"""Other actor libraries: remote calls compared with casty, lapinbeam, thespian and xoscar.

Each library increments 1,000 counters in another process. The handlers await `asyncio.sleep(0)`, except that casty
awaits a write to its in-memory state, and thespian is synchronous and has one counter. Only the rows that save to Redis
persist anything, in a transaction and without fsync.

All libraries have their default settings, and their clients and servers run on uvloop. The exception is thespian, which
does not use asyncio, and runs on its UDP transport. The other libraries run with raised garbage collection thresholds,
because a member postpones collections too.
"""

import asyncio
import importlib.util
import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target, report_skipped
from benchmarks.harness.runner import Case, Result, Sample, callers, interleave, measured
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import free_port

CALLERS: Final = 256
COUNTERS: Final = 1000
FIRST_CALLERS: Final = 64

ONE: Final = "1 caller"
MANY: Final = f"{CALLERS} callers"
FIRST: Final = f"{FIRST_CALLERS} callers, new actors"
RATIO_TARGETS: Final = {ONE: 1.4, MANY: 2.5, FIRST: 1.6}

OURS: Final = {"dbgrains": "dbgrains (in memory)", "dbgrains_saving": "dbgrains (saves to Redis)"}
"""Module name to row label."""

PEERS: Final = ("casty", "lapinbeam", "thespian", "xoscar")
"""Each has a module here, which serves the counters when run as a program, and whose `connect` calls them."""

BLOCKING: Final = ("thespian",)
"""Libraries whose calls block their thread. They are measured with one caller only."""

VIRTUAL: Final = (*OURS, "casty")
"""Libraries whose actors start with their first call. Their `connect` reaches any number of counters."""

type Increment = Callable[[int], Awaitable[object]]
"""Increment the counter with this number; its new value."""

type Connect = Callable[[int], AbstractAsyncContextManager[Increment]]
"""Reach the counters of the process that listens on this port."""


async def rows(effort: Effort) -> list[Row]:
    """Calls per second of each library: one at a time, from 256 callers, and the first calls of new actors."""
    names = list(OURS)
    for name in PEERS if effort.peers else ():
        if importlib.util.find_spec(name) is None:
            report_skipped(name, "it is not installed")
        else:
            names.append(name)
    # Import before any client starts, because imports block the loop.
    modules = {name: importlib.import_module(f"benchmarks.calls.remote_peers.{name}") for name in names}
    async with AsyncExitStack() as stack:
        cases: list[Case] = []
        for name in names:
            port = free_port()
            await stack.enter_async_context(
                await MemberProcess.start(f"benchmarks.calls.remote_peers.{name}", str(port))
            )
            connect: Connect = modules[name].connect
            increment = await stack.enter_async_context(connect(port))
            measure = call_in_thread if name in BLOCKING else call
            await measure(increment, 1, COUNTERS)  # warm up
            cases.append(Case(f"{name}, {ONE}", partial(measure, increment, 1, effort.operations(2_000))))
            if name not in BLOCKING:
                cases.append(Case(f"{name}, {MANY}", partial(call, increment, CALLERS, effort.operations(10_000))))
            if name in VIRTUAL:
                first = partial(call_first, increment, itertools.count(COUNTERS), effort.operations(3_000))
                cases.append(Case(f"{name}, {FIRST}", first))
        results = await interleave(cases, rounds=effort.rounds)
    return [_row(results, name, load) for load in RATIO_TARGETS for name in names if f"{name}, {load}" in results]


def _row(results: dict[str, Result], name: str, load: str) -> Row:
    """The row of one library. For dbgrains, the baseline is the fastest peer under the same load."""
    result = results[f"{name}, {load}"]
    title = f"{load}: {OURS.get(name, name)}"
    peers = {peer: results[key] for peer in PEERS if (key := f"{peer}, {load}") in results}
    if name in PEERS or not peers:
        return Row.of(title, result.rate, "/s", Target())
    fastest, best = max(peers.items(), key=lambda peer: peer[1].rate)
    target = Target(ratio_at_least=RATIO_TARGETS[load] if name == "dbgrains" else None)
    ratio = result.ratio_to(best)
    return Row.of(title, result.rate, "/s", target, floor=best.rate, ratio=ratio, note=f"baseline: {fastest}")


async def call(increment: Increment, count: int, operations: int) -> Sample:
    """Let `count` callers share `operations` calls."""

    async def caller(numbers: Iterator[int]) -> None:
        for number in numbers:
            await increment(number % COUNTERS)

    return await measured(callers(count, operations, caller), operations)


async def call_in_thread(increment: Increment, count: int, operations: int) -> Sample:
    """Run a whole round of blocking calls in another thread, so that the clients on this event loop keep running."""
    return await asyncio.to_thread(asyncio.run, call(increment, count, operations))


async def call_first(increment: Increment, fresh: Iterator[int], operations: int) -> Sample:
    """Let the callers share the first calls of counters that `fresh` numbers."""

    async def caller(numbers: Iterator[int]) -> None:
        for _ in numbers:
            await increment(next(fresh))

    return await measured(callers(FIRST_CALLERS, operations, caller), operations)
