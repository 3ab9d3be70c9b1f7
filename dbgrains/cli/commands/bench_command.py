"""`dbgrains bench`: measure the throughput and latency of calls from a client to one member process.

Use it to compare machines, networks and databases. For the project's own benchmarks, with baselines and targets,
run `make bench` in a checkout.
"""

import asyncio
import math
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from time import perf_counter
from typing import Annotated, Final, TypedDict

import typer
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from dbgrains.backends.redis.client.opening import client_for
from dbgrains.backends.redis.client.url import parse_deployment
from dbgrains.cli.options import AsJson
from dbgrains.cli.output import carry_out, console, show_json, table
from dbgrains.cluster.cluster import Cluster
from dbgrains.demo.counter import Counter
from dbgrains.demo.databases import Databases, borrowed, postgres_pool
from dbgrains.demo.load import Latencies
from dbgrains.demo.members import client_cluster
from dbgrains.errors import ClusterStateError, RequestError
from dbgrains.testing.member_process import MemberProcess

MEMBER_MODULE: Final = "dbgrains.demo.member"
GRAINS: Final = 1000
CALLERS: Final = 256
STEPS: Final = 6
REQUEST_TIMEOUT_S: Final = 30.0
"""Longer than the quarantine of a new database."""
JOIN_TIMEOUT_S: Final = 15.0
PAUSE_S: Final = 0.05
Call = Callable[[str], Awaitable[object]]


class Measurement(TypedDict):
    name: str
    value: float
    unit: str
    p50_ms: float
    p99_ms: float


def bench(
    seconds: Annotated[float, typer.Option(min=0.2, max=600, help="Duration of each measurement.")] = 2.0,
    redis: Annotated[str | None, typer.Option(help="Use this Redis URL instead of an embedded server.")] = None,
    postgres: Annotated[str | None, typer.Option(help="Use this PostgreSQL URL, alone or with --redis.")] = None,
    as_json: AsJson = False,
) -> None:
    """Measure the throughput and latency of calls from a client to a member process on this machine.

    With --redis or --postgres, it deletes its keys and rows afterwards, but not the tables that it created.
    """
    rows = carry_out(lambda: _measured(seconds, Databases(redis, postgres), quiet=as_json), as_json=as_json)
    if as_json:
        show_json(rows)
        return
    shown = table("", "benchmark", ">per second", ">p50", ">p99")
    for row in rows:
        shown.add_row(row["name"], f"{row['value']:,.0f}", f"{row['p50_ms']:.3f} ms", f"{row['p99_ms']:.3f} ms")
    console().print(shown)


async def _measured(seconds: float, databases: Databases, *, quiet: bool) -> list[Measurement]:
    progress = Progress(
        TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn(),
        console=console(stderr=True), disable=quiet, transient=True,
    )  # fmt: skip
    with progress:
        bar = progress.add_task("starting", total=STEPS)
        return await measure(seconds, databases, lambda what: progress.update(bar, advance=1, description=what))


async def measure(seconds: float, databases: Databases, step: Callable[[str], None]) -> list[Measurement]:
    """Benchmark database round trips, activations, calls and state writes, in that order."""
    async with AsyncExitStack() as stack:
        name = f"bench-{uuid.uuid4().hex[:8]}"
        used = await stack.enter_async_context(borrowed(databases, name))
        cluster = await stack.enter_async_context(client_cluster(used.redis_url, name, postgres_url=used.postgres_url))
        # Disable the hard fence: it would kill the member if the machine stalls, and nothing would restart it.
        arguments = (*used.arguments, "--cluster", name, "--with-parent", "--hard-fence", "off")
        await stack.enter_async_context(await MemberProcess.start(MEMBER_MODULE, *arguments))
        step("waiting for the quarantine of a new database")
        await _ready(cluster)
        grains = [f"grain-{number}" for number in range(GRAINS)]
        step("database")
        rows = []
        if used.redis_url is not None:
            rows.append(await _time_redis(used.redis_url, name, seconds))
        if used.postgres_url is not None:
            rows.append(await _time_postgres(used.postgres_url, seconds))
        step("first calls")
        rows.append(await timed(f"first call to a grain, {CALLERS} callers", _reads(cluster), grains, CALLERS, None))
        step("calls, one at a time")
        rows.append(await timed("call, one at a time", _reads(cluster), grains, 1, seconds))
        step("concurrent calls")
        rows.append(await timed(f"call, {CALLERS} callers", _reads(cluster), grains, CALLERS, seconds))
        step("saved increments")
        rows.append(await timed(f"saved increment, {CALLERS} callers", _saves(cluster), grains, CALLERS, seconds))
        return rows


async def _ready(cluster: Cluster) -> None:
    """Wait until the member has joined and can activate grains."""
    try:
        async with asyncio.timeout(JOIN_TIMEOUT_S):
            while not cluster.member_list.members:
                await cluster.member_list.on_next_change()
    except TimeoutError:
        raise ClusterStateError(f"the member process did not join within {JOIN_TIMEOUT_S:g} s") from None
    try:
        await cluster.grain(Counter, "first", timeout=REQUEST_TIMEOUT_S).read()
    except RequestError as error:
        await _retry(_reads(cluster), "first", error)


async def _time_redis(url: str, name: str, seconds: float) -> Measurement:
    redis = client_for(parse_deployment(url), timeout_s=REQUEST_TIMEOUT_S, needed="+get", connections=1)
    redis.start()
    try:
        keys = [f"{{dg:{name}:bench}}"]
        return await timed("Redis, one command at a time", lambda key: redis.command("GET", key), keys, 1, seconds)
    finally:
        await redis.stop()


async def _time_postgres(url: str, seconds: float) -> Measurement:
    pool = postgres_pool(url)
    try:
        async with pool.connection() as connection:
            return await timed("PostgreSQL, one statement at a time", connection.execute, ["SELECT"], 1, seconds)
    finally:
        await pool.close()


def _reads(cluster: Cluster) -> Call:
    async def read(grain: str) -> object:
        return await cluster.grain(Counter, grain, timeout=REQUEST_TIMEOUT_S).read()

    return read


def _saves(cluster: Cluster) -> Call:
    async def save(grain: str) -> object:
        return await cluster.grain(Counter, grain, timeout=REQUEST_TIMEOUT_S).increment()

    return save


async def timed(name: str, call: Call, grains: list[str], callers: int, seconds: float | None) -> Measurement:
    """Call for `seconds`, or each grain once if `seconds` is None. Every caller calls at least once.

    Failed calls are retried even if they may have run: a brief stall of the machine can break connections and expire
    leases, and duplicates are harmless here. Latencies include the retries.
    """
    latencies = Latencies()
    began = perf_counter()  # the loop's clock does not advance within an iteration
    until = math.inf if seconds is None else began + seconds
    once: Iterator[str] = iter(grains)

    async def caller(number: int) -> None:
        turn = number
        now = perf_counter()
        while True:
            grain = next(once, None) if seconds is None else grains[turn % len(grains)]
            if grain is None:
                return
            try:
                await call(grain)
            except RequestError as error:
                await _retry(call, grain, error)
            then, now = now, perf_counter()
            latencies.add(now - then)
            if now >= until:
                return
            turn += callers

    try:
        async with asyncio.TaskGroup() as group:
            for number in range(callers):
                group.create_task(caller(number))
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from errors
    took = perf_counter() - began
    return {
        "name": name,
        "value": round(latencies.count / took, 1),
        "unit": "/s",
        "p50_ms": round(1000 * latencies.quantile_s(0.5), 4),
        "p99_ms": round(1000 * latencies.quantile_s(0.99), 4),
    }


async def _retry(call: Call, grain: str, error: RequestError) -> None:
    """Retry a call that failed with `error` until it succeeds or `REQUEST_TIMEOUT_S` has passed."""
    deadline = perf_counter() + REQUEST_TIMEOUT_S
    while perf_counter() < deadline:
        await asyncio.sleep(PAUSE_S)
        try:
            await call(grain)
        except RequestError as again:
            error = again
        else:
            return
    raise error
