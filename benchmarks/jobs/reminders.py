"""Reminders: throughput and delay with a million reminders scheduled.

One member, then two, run a backlog of overdue reminders, followed by reminders that fall due at a steady rate. Each
reminder activates a grain. The delay is from the due time to the start of the method. The baseline sends the minimal
Redis commands and runs nothing.
"""

import asyncio
import itertools
import statistics
import time
from array import array
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final

from redis.asyncio import Redis

from benchmarks.fixtures.redis_baselines import BareReminders
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import callers
from benchmarks.jobs.reminder_member import register_of, reminder_cluster
from dbgrains import Cluster
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.jobs.queue.rules import Plan
from dbgrains.jobs.queue.store import ReminderStore
from dbgrains.model.identity import key_form
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis

MANY: Final = 1_000_000
YEAR_US: Final = 365 * 86_400 * 1_000_000
PER_SECOND: Final = 5_000
SECONDS: Final = 10
CALLERS: Final = 500
COMMAND_MS_MAX: Final = 5
PLAN: Final = Plan("ring").as_text()
TIMEOUT_S: Final = 300.0
CLUSTER: Final = "bench"


async def rows(effort: Effort) -> list[Row]:
    """The cost of reminders."""
    many = effort.operations(MANY)
    due = effort.operations(PER_SECOND * SECONDS)
    async with EmbeddedRedis() as server, Redis.from_url(server.url) as redis:
        floor_set, floor_called = await _floor(server.url, due)
        store = RedisReminderStore(server.url, timeout_s=30.0)
        await store.start(CLUSTER)
        await redis.config_set("slowlog-log-slower-than", 1000)
        await redis.config_set("slowlog-max-len", 10_000)
        began = time.perf_counter()
        await _set(store, "later", many, itertools.repeat(store.now_us + YEAR_US))
        set_per_s = many / (time.perf_counter() - began)
        found = [await _measure(server.url, redis, store, nodes, due, set_per_s) for nodes in (["a"], ["b", "c"])]
        slow = await redis.slowlog_get(10_000)
        await store.stop()
    return [
        Row.of(f"{many:,} reminders scheduled by one process", set_per_s, "/s", Target(), floor=floor_set),
        *(
            Row.of(
                f"{due:,} overdue reminders run, {one.who}",
                one.per_s,
                "/s",
                Target(),
                floor=floor_called,
                note=f"CPU: members {one.members_us:.0f} µs, Redis {one.redis_us:.0f} µs",
            )
            for one in found
        ),
        *(
            Row.of(
                f"p99 delay at {PER_SECOND:,} reminders per second, {one.who}",
                one.delay_s(0.99),
                "s",
                Target(at_most=1),
                note=f"p50 {one.delay_s(0.5):.3f} s, max {one.delay_s(1):.2f} s, min {one.delay_s(0):.4f} s",
            )
            for one in found
        ),
        Row.of(
            "Redis command for the largest batches, median",
            _largest_ms(slow),
            "ms",
            Target(at_most=COMMAND_MS_MAX),
            note=f"max {max((entry['duration'] for entry in slow), default=0) / 1000:.1f} ms",
        ),
    ]


def _largest_ms(slow: Sequence[dict[str, Any]]) -> float:
    """The median time of the scripts with the most keys. Single commands, even the smallest, take longer when the
    machine runs other processes."""
    scripts = [
        (int(entry["command"].split()[2]), entry["duration"]) for entry in slow if b"EVALSHA" in entry["command"]
    ]
    most = max((keys for keys, _ in scripts), default=0)
    return float(statistics.median([us for keys, us in scripts if keys > 0.9 * most] or [1000])) / 1000


@dataclass(frozen=True)
class Called:
    """What some members have done."""

    who: str
    per_s: float
    """Late reminders called per second."""

    members_us: float
    """CPU time of all members for each of them."""

    redis_us: float

    delays_s: Sequence[float]
    """Delays of those that were due at an even rate, in order."""

    def delay_s(self, fraction: float) -> float:
        """The delay that `fraction` of the calls stayed below."""
        return self.delays_s[min(len(self.delays_s) - 1, int(fraction * len(self.delays_s)))]


async def _measure(
    url: str, redis: Redis, store: ReminderStore, nodes: Sequence[str], due: int, set_per_s: float
) -> Called:
    """Have members of these names call `due` late reminders, and then as many that are due at an even rate."""
    name = "-".join(nodes)
    async with _members(url, nodes) as client:
        moment_us = store.now_us + round((2 + due / set_per_s * 1.5) * 1_000_000)
        await _set(store, f"night-{name}", due, itertools.repeat(moment_us))
        await asyncio.sleep((moment_us - store.now_us) / 1e6)
        members_s, redis_s = await _processor_s(client, nodes, redis)
        late = await _delays(client, nodes, due)
        members_end_s, redis_end_s = await _processor_s(client, nodes, redis)

        moment_us = store.now_us + round((2 + due / set_per_s * 1.5) * 1_000_000)
        await _set(store, f"soon-{name}", due, itertools.count(moment_us, 1_000_000 // PER_SECOND))
        even = await _delays(client, nodes, due)
    who = "one member" if len(nodes) == 1 else f"{len(nodes)} members"
    members_us, redis_us = (1e6 * used_s / due for used_s in (members_end_s - members_s, redis_end_s - redis_s))
    return Called(who, due / late[-1], members_us, redis_us, even)


@asynccontextmanager
async def _members(url: str, nodes: Sequence[str]) -> AsyncIterator[Cluster]:
    """Members that start together, and a client of them."""
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(reminder_cluster(url, CLUSTER))
        started = await asyncio.gather(
            *(
                MemberProcess.start(
                    "benchmarks.jobs.reminder_member", "--redis", url, "--cluster", CLUSTER, "--node", node,
                    terminate_timeout_s=60.0,
                )
                for node in nodes
            )
        )  # fmt: skip
        for process in started:
            await stack.enter_async_context(process)
        yield client


async def _delays(client: Cluster, nodes: Sequence[str], count: int) -> Sequence[float]:
    """The delays of the next `count` calls, in order."""
    registers = [client.grain(register_of(node), "all") for node in nodes]
    async with asyncio.timeout(TIMEOUT_S):
        while sum([await register.count() for register in registers]) < count:
            await asyncio.sleep(0.1)
    return sorted(itertools.chain(*[array("d", await register.take()) for register in registers]))


async def _processor_s(client: Cluster, nodes: Sequence[str], redis: Redis) -> tuple[float, float]:
    """CPU time that the members and Redis have used."""
    used = await redis.info("cpu")
    members = [await client.grain(register_of(node), "all").processor_s() for node in nodes]
    return sum(members), used["used_cpu_user"] + used["used_cpu_sys"]


async def _floor(url: str, count: int) -> tuple[float, float]:
    """Bare reminders set and called per second."""
    bare = BareReminders(url)
    began = time.perf_counter()
    await bare.set([str(number) for number in range(count)], 1, PLAN)
    middle = time.perf_counter()
    assert await bare.call(2) == count
    ended = time.perf_counter()
    await bare.close()
    return count / (middle - began), count / (ended - middle)


async def _set(store: ReminderStore, name: str, count: int, moments: Iterator[int]) -> None:
    async def caller(numbers: Iterator[int]) -> None:
        for number in numbers:
            grain = key_form("bell", f"{name}-{number}")
            await store.set(grain, "ring", PLAN, due_us=next(moments), delay_us=0, keep=False)

    await callers(CALLERS, count, caller)
