"""Workflows on member processes that are killed, redeployed and disconnected:

    python -m tests.multiprocess.workflows.campaign [--count 10000] [--store redis|postgres]
    python -m tests.multiprocess.workflows.campaign --idle       # the cost of waiting runs, compared with that of 100

The load and its checks are in `workflow_orders`.
"""

import argparse
import asyncio
import gc
import sys
import time
from collections.abc import Iterable
from contextlib import AsyncExitStack
from typing import Final

import asyncpg
import psutil
import structlog
from redis.asyncio import Redis

from dbgrains import (
    Cluster,
    ClusterConfig,
    LeaseConfig,
    PostgresStateStore,
    Reminders,
    run,
)
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.announce import announce_and_stay
from tests.multiprocess.workflows.workflow_orders import Account, Sale, Sales

KINDS: Final = (Account, Sale)
TIMEOUT_S: Final = 120.0
IDLE_WINDOW_S: Final = 15.0
RESETS: Final = 20
RESET_INTERVAL_S: Final = 0.5


def shop(redis: str, postgres: str = "", *, client: bool = False, idle_s: float = 10.0) -> Cluster:
    states = PostgresStateStore(postgres) if postgres and not client else None
    return Cluster(
        "shop", kinds=[] if client else [kind.kind(idle_timeout_s=idle_s) for kind in KINDS], client=client,
        redis=redis, config=ClusterConfig(lease=LeaseConfig.fast()),
        extensions=[] if states is None else [states, Reminders(states.reminder_store())],
    )  # fmt: skip


async def reset_connections(redis: str, postgres: str) -> None:
    """Make the experiment's databases close the connections of all members."""
    async with Redis.from_url(redis) as admin:
        await admin.client_kill_filter(_type="normal", skipme=True)
    if postgres:
        connection = await asyncpg.connect(postgres)
        await connection.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )
        await connection.close()


async def experiment(count: int, store: str) -> list[str]:
    """Run workflows on three members. Returns what is wrong.

    Three are killed, a rolling deploy replaces all, and their database connections are reset repeatedly.
    """
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())
        postgres = stack.enter_context(PostgresServer()).dsn if store == "postgres" else ""

        async def start() -> MemberProcess:
            arguments = "--member", redis.url, "--postgres", postgres
            member = await MemberProcess.start(
                "tests.multiprocess.workflows.campaign", *arguments, ready_timeout_s=TIMEOUT_S
            )
            return await stack.enter_async_context(member)

        members = [await start() for _ in range(3)]
        customers = Sales(await stack.enter_async_context(shop(redis.url, client=True)), count)

        starting = asyncio.Lock()  # a member exits if its first connection fails

        async def inject_resets() -> None:
            for number in range(1, RESETS + 1):
                while customers.requests < 2 * count * number // RESETS:
                    await asyncio.sleep(0.05)
                async with starting:
                    await reset_connections(redis.url, postgres)
                await asyncio.sleep(RESET_INTERVAL_S)

        async def inject_faults() -> None:
            faults = ["kill", "kill", "deploy", "deploy", "deploy", "kill"]
            for number, fault in enumerate(faults, 1):
                while customers.requests < 2 * count * number // (len(faults) + 1):
                    await asyncio.sleep(0.05)
                if fault == "kill":
                    members.pop(0).kill()
                else:
                    await members.pop(0).terminate()
                async with starting:
                    members.append(await start())

        await asyncio.gather(inject_faults(), inject_resets(), customers.run())
        return await customers.check(TIMEOUT_S + count / 20)


async def database_work(redis: str, postgres: str) -> dict[str, int]:
    """Totals since the start of the servers. Redis counts the commands inside scripts too."""
    async with Redis.from_url(redis) as admin:
        work = {"Redis commands": (await admin.info("stats"))["total_commands_processed"]}
    if postgres:
        connection = await asyncpg.connect(postgres)
        query = "SELECT sum(xact_commit + xact_rollback)::bigint FROM pg_stat_database"
        work["PostgreSQL transactions"] = await connection.fetchval(query)
        await connection.close()
    return work


async def report_idle_cost(counts: Iterable[int], store: str) -> None:
    """Print the database work and the memory of one member, for each number of waiting workflows."""
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())
        postgres = stack.enter_context(PostgresServer()).dsn if store == "postgres" else ""
        cluster = await stack.enter_async_context(shop(redis.url, postgres, idle_s=1.0))
        for count in counts:
            orders = Sales(cluster, count)
            await orders.place()
            while await orders.waiting() < count or any("dbgrains" not in one.kind for one in cluster.activations()):
                await asyncio.sleep(2)
            await asyncio.sleep(IDLE_WINDOW_S)  # deactivations release their records, and PostgreSQL's counters lag
            before, began = await database_work(redis.url, postgres), time.monotonic()
            await asyncio.sleep(IDLE_WINDOW_S)
            after, seconds = await database_work(redis.url, postgres), time.monotonic() - began
            gc.collect()
            costs = [f"{(after[name] - before[name]) / seconds:.0f} {name} per second" for name in after]
            costs.append(f"{sys.getallocatedblocks():,} live memory blocks")
            costs.append(f"{psutil.Process().memory_info().rss / 1e6:.0f} MB resident")
            sys.stdout.write(f"{count:,} waiting workflows: {', '.join(costs)}\n")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--store", default="redis", choices=("redis", "postgres"))
    parser.add_argument("--idle", action="store_true")
    parser.add_argument("--member", help=argparse.SUPPRESS)
    parser.add_argument("--postgres", default="", help=argparse.SUPPRESS)
    options = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    if options.member:
        return run(shop(options.member, options.postgres), until=announce_and_stay)
    if options.idle:
        asyncio.run(report_idle_cost([100, options.count], options.store))
        return 0
    began = time.monotonic()
    wrong = asyncio.run(experiment(options.count, options.store))
    seconds = time.monotonic() - began
    sys.stdout.write(f"{options.count:,} workflows in {seconds:.0f} s: {len(wrong)} wrong {wrong[:3]}\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
