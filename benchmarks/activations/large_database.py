"""Large database: activation and cleanup with a million stale ownership records in Redis.

A member has left without releasing its records. A new member activates some of those grains and deletes the remaining
records. The baseline is the same run with 20,000 records.
"""

import asyncio
import time
from typing import Final

from redis.asyncio import Redis

from benchmarks.fixtures.counter import QUICK, Increment
from benchmarks.fixtures.member import LEASES, cluster_of
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from dbgrains import RedisIdentityStorage
from dbgrains.lookups.db.storage import LeaseTerms
from dbgrains.model.identity import key_form
from dbgrains.testing.redis_server import EmbeddedRedis

RECORDS: Final = 1_000_000

USUAL: Final = 20_000

CALLED: Final = 10_000
"""Grains that the callers of the new member want."""

TIMEOUT_S: Final = 60.0

SWEPT_FOR_S: Final = 10.0
"""How long the slow log is collected while the new member deletes stale records."""

SLOW_MAX: Final = 10_000
SLOW_LOG: Final = {"slowlog-log-slower-than": "100", "slowlog-max-len": str(SLOW_MAX)}

FORMER: Final = "former.01K9ZZZZZZZZZZZZZZZZZZZZZZ"


async def rows(effort: Effort) -> list[Row]:
    """First calls, memory, and the longest Redis command."""
    records = max(2 * USUAL, effort.operations(RECORDS))
    many, few = await _measured(records), await _measured(USUAL)
    return [
        Row.of(
            f"first calls with {records:,} records",
            many["first"],
            "/s",
            Target(ratio_at_least=0.5),
            floor=few["first"],
        ),
        Row.of(
            f"size per record, {records:,} records", many["bytes"], "B", Target(ratio_at_most=1.5), floor=few["bytes"]
        ),
        Row.of(
            f"longest Redis command with {records:,} records",
            many["command_ms"],
            "ms",
            Target(at_most=50.0),
            floor=few["command_ms"],
        ),
    ]


async def _measured(records: int) -> dict[str, float]:
    async with EmbeddedRedis(options=SLOW_LOG) as server, Redis.from_url(server.url) as redis:
        before = (await redis.info("memory"))["used_memory"]
        await _leave_behind(server.url, records)
        each = ((await redis.info("memory"))["used_memory"] - before) / records
        async with cluster_of(server.url, "bench", "benchmark") as member:
            await member.request("first", QUICK, Increment(), TIMEOUT_S)  # the database grants nothing before
            await redis.slowlog_reset()
            began = time.perf_counter()
            calls = (member.request(f"user-{n}", QUICK, Increment(), TIMEOUT_S) for n in range(records)[-CALLED:])
            await asyncio.gather(*calls)
            first = CALLED / (time.perf_counter() - began)
            await asyncio.sleep(SWEPT_FOR_S)
            longest_us = max((command["duration"] for command in await redis.slowlog_get(SLOW_MAX)), default=0)
            return {"first": first, "bytes": each, "command_ms": longest_us / 1e3}


async def _leave_behind(url: str, records: int) -> None:
    """Claim grains as a member does, and leave."""
    lease = LEASES["benchmark"]()
    storage = RedisIdentityStorage(url)
    await storage.start("bench", LeaseTerms(lease.ttl_s, lease.gap_s, lease.quarantine_s), operation_timeout_s=10.0)
    generation = (await storage.join(0, FORMER, "n", "127.0.0.1:1", 0)).generation

    async def renew() -> None:
        while True:
            await asyncio.sleep(lease.renew_interval_s)
            await storage.renew(0, FORMER, "n", token_seen=0, generation=generation, more=False)

    renewing = asyncio.create_task(renew())
    await asyncio.sleep(lease.quarantine_s + lease.renew_interval_s)
    for start in range(0, records, storage.batch_max):
        numbers = range(start, min(start + storage.batch_max, records))
        claims = [(key_form(QUICK, f"user-{number}"), number + 1) for number in numbers]
        await storage.claim(0, FORMER, "n", claims, generation=generation)
    renewing.cancel()
    await storage.leave(0, FORMER, "n")
    await storage.stop()
