"""Overload: the calls per second that succeed while twice a member's capacity arrives.

A client calls one member in another process. Each call is a keyed transaction with 3 ms of CPU work and a timeout of
2 s, on one of 1,000 grains. The baseline is the capacity, measured with 64 callers that each await their response.
Calls then arrive at twice that rate, whatever becomes of them. The first half of the overload is not counted.

With two tiers, the client calls a grain on one member, which calls a grain on another. That one blocks its event loop
for 10 ms. Neither has state.
"""

import asyncio
import itertools
import logging
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final

import structlog
import uvloop

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Extra, Row, Target
from dbgrains import Cluster, DbgrainsError, Grain, Outcome, State
from dbgrains.config import RemoteConfig
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis

GRAINS: Final = 1000
CALLERS: Final = 64
WORK_S: Final = 0.003
BLOCKED_S: Final = 0.01
TIMEOUT_S: Final = 2.0
OVERLOAD_S: Final = 16.0


class Meter(Grain, transactional=True):
    total = State(int, default=0)

    async def record(self, work_s: float) -> None:
        done_at = time.process_time() + work_s
        while time.process_time() < done_at:
            pass
        self.total.value += 1


class Ranking(Grain):
    async def rank(self, work_s: float) -> None:
        time.sleep(work_s)  # noqa: ASYNC251 - unlike CPU work, this takes the same time on a busy machine


class Page(Grain):
    async def show(self, work_s: float) -> None:
        await self.context.grain(Ranking, self.context.identity).rank(work_s)


KINDS: Final[dict[str, type[Grain]]] = {"meters": Meter, "pages": Page, "rankings": Ranking}


class Traffic:
    """Calls the grains in rotation. `call` takes the call's number, its work and its timeout."""

    def __init__(self, call: Callable[[int, float, float], Awaitable[None]], work_s: float) -> None:
        self.work_s = work_s
        self._call = call
        self._numbers = itertools.count()

    async def capacity(self, count: int, work_s: float) -> float:
        """The rate of `count` calls in a closed loop."""
        calls = iter(range(count))

        async def caller() -> None:
            for _ in calls:
                await self._call(next(self._numbers), work_s, 30.0)

        started_at = time.monotonic()
        await asyncio.gather(*(caller() for _ in range(CALLERS)))
        return count / (time.monotonic() - started_at)

    async def offer(self, rate: float, duration_s: float) -> list[Outcome | None]:
        """Call in an open loop. Returns each call's outcome in the order of sending, with None for a success."""
        calls, started_at = [], time.monotonic()
        for number in range(int(rate * duration_s)):
            if (early_s := started_at + number / rate - time.monotonic()) > 0:
                await asyncio.sleep(early_s)
            calls.append(asyncio.create_task(self._outcome()))
        return await asyncio.gather(*calls)

    async def _outcome(self) -> Outcome | None:
        try:
            await self._call(next(self._numbers), self.work_s, TIMEOUT_S)
        except DbgrainsError as error:
            return error.outcome
        return None


async def rows(effort: Effort) -> list[Row]:
    """Goodput on each store, and behind another grain."""
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        on_redis = await _one_tier("Redis", "redis", redis.url, effort)
    with PostgresServer() as postgres:
        on_postgres = await _one_tier("PostgreSQL", "postgres", postgres.dsn, effort)
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        return [on_redis, on_postgres, await _two_tiers(redis.url, effort)]


async def _one_tier(name: str, store: str, url: str, effort: Effort) -> Row:
    async with await _start_member(store, url, "meters"), _cluster(store, url) as client:

        async def record(number: int, work_s: float, timeout_s: float) -> None:
            meter = client.grain(Meter, str(number % GRAINS), timeout=timeout_s, idempotency_key=str(number))
            await meter.record(work_s)

        return await _row(name, Traffic(record, WORK_S), effort)


async def _two_tiers(url: str, effort: Effort) -> Row:
    async with (
        await _start_member("redis", url, "rankings"),
        await _start_member("redis", url, "pages"),
        _cluster("redis", url) as client,
    ):

        async def show(number: int, work_s: float, timeout_s: float) -> None:
            await client.grain(Page, str(number % GRAINS), timeout=timeout_s).show(work_s)

        return await _row("Two tiers", Traffic(show, BLOCKED_S), effort)


async def _row(name: str, traffic: Traffic, effort: Effort) -> Row:
    duration_s = OVERLOAD_S * effort.scale
    await traffic.capacity(GRAINS, work_s=0.0)  # activates the grains
    capacity = await traffic.capacity(effort.operations(GRAINS), traffic.work_s)
    outcomes = await traffic.offer(2 * capacity, duration_s)
    failures = Counter(outcomes[len(outcomes) // 2 :])
    goodput = failures.pop(None, 0) / (duration_s / 2)
    share = failures[Outcome.NOT_STARTED] / failures.total() if failures else 1.0
    target = Target(ratio_at_least=0.7, also=(("95% of failures not started", share >= 0.95),))
    extras = {"Failures that did not start": Extra(100 * share, "%")}
    return Row.of(name, goodput, "/s", target, floor=capacity, extras=extras)


async def _start_member(store: str, url: str, hosts: str) -> MemberProcess:
    return await MemberProcess.start("benchmarks.calls.overload", store, url, hosts)


def _cluster(store: str, url: str, hosts: str | None = None) -> Cluster:
    """A member that hosts one of `KINDS`, or else a client."""
    database: dict[str, Any] = {store: url}
    kinds = list(KINDS.values()) if hosts is None else [KINDS[hosts]]
    return Cluster("overload", kinds=kinds, remote=RemoteConfig.bind_to_localhost(), client=hosts is None, **database)


async def _serve(store: str, url: str, hosts: str) -> None:
    async with _cluster(store, url, hosts):
        announce()
        await parent_gone()


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    uvloop.run(_serve(*sys.argv[1:]))
