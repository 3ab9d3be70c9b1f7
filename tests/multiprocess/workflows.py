"""Workflows with steps, waits and signals, on member processes that are killed, redeployed and disconnected:

    python -m tests.multiprocess.workflows [--count 10000] [--store redis|postgres]
    python -m tests.multiprocess.workflows --idle       # Redis commands per second while workflows wait

Each step appends to the history of its order. In the end, every history must have each entry exactly once. Waits time
out only after a day, so a lost signal or wake-up leaves its history incomplete.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack
from datetime import timedelta
from typing import Final

import asyncpg
import structlog
from redis.asyncio import Redis

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbgrainsError,
    Grain,
    LeaseConfig,
    PostgresStateStore,
    Reminders,
    State,
    run,
    transaction,
)
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis

CONCURRENCY: Final = 32
TIMEOUT_S: Final = 120.0
RESETS: Final = 20
RESET_INTERVAL_S: Final = 0.5
DAY: Final = timedelta(days=1)


class Order(Grain):
    history = State(list[str], default_factory=list)
    seen = State(set[str], default_factory=set)
    """The requests that were applied. The client retries a call whose outcome is unknown."""

    @transaction
    async def place(self) -> None:
        if self._is_new("place"):
            await self.outbox.call(self.fulfil)

    @transaction
    async def send(self, signal: str, value: int) -> None:
        if self._is_new(signal):
            await self.outbox.signal(signal, value)

    async def fulfil(self) -> None:
        await self.outbox.step("reserve", self.record, "reserved")
        amount = await self.outbox.wait("paid", int, timeout=DAY)
        await self.outbox.step("charge", self.record, f"charged {amount}")
        await self.outbox.sleep(timedelta(seconds=1))
        parcel = await self.outbox.wait("packed", int, timeout=DAY)
        try:
            await self.outbox.step("ship", self.record, f"shipped {parcel}")
        except Exception:  # noqa: BLE001 - as in a saga; no fault may look like a failure of the step
            await self.outbox.step("refund", self.record, "refunded")

    @transaction
    async def record(self, entry: str) -> None:
        self.history.value.append(entry)

    async def entries(self) -> list[str]:
        return self.history.value

    def _is_new(self, request: str) -> bool:
        is_new = request not in self.seen.value
        self.seen.value.add(request)
        return is_new


class Shop(Grain):
    """Stores the job of an order with itself, so that signals have to wake a job in another queue."""

    is_placed = State(bool, default=False)

    @transaction
    async def place(self) -> None:
        if not self.is_placed.value:
            self.is_placed.value = True
            await self.outbox.options(key="order").call(self.context.grain(Order, self.context.identity).fulfil)


class Customers:
    def __init__(self, client: Cluster, count: int) -> None:
        self.requests = 0
        self._client, self._count = client, count

    async def place(self, numbers: Iterable[int]) -> None:
        await self._each(numbers, self._place)

    async def run(self) -> None:
        """Place each order and send its two signals: some before their waits, some during them, some long after."""

        async def start(number: int) -> None:
            if number % 3 == 0:
                await self._send(number, "paid")
            await self._place(number)
            if number % 3 == 1:
                await self._send(number, "paid")

        async def finish(number: int) -> None:
            await self._send(number, "packed")
            if number % 3 == 2:
                await self._send(number, "paid")

        await self._each(range(self._count), start)
        await self._each(range(self._count), finish)

    async def check(self, timeout_s: float) -> list[str]:
        """Return the wrong histories, once all are complete or the timeout has passed."""
        histories: dict[int, list[str]] = {}

        async def read(number: int) -> None:
            histories[number] = await self._client.grain(Order, str(number), timeout=30).entries()

        loop, pending = asyncio.get_running_loop(), list(range(self._count))
        until = loop.time() + timeout_s
        while pending and loop.time() < until:
            await asyncio.sleep(1)
            await self._each(pending, read)
            pending = [number for number in pending if len(histories[number]) < 3]
        await self._each(range(self._count), read)  # a duplicate may have come after the first complete history
        return [
            f"order {number}: {history}"
            for number, history in histories.items()
            if history != ["reserved", f"charged {number}", f"shipped {number}"]
        ]

    async def _place(self, number: int) -> None:
        await self._client.grain(Shop if number % 2 else Order, str(number), timeout=30).place()

    async def _send(self, number: int, signal: str) -> None:
        await self._client.grain(Order, str(number), timeout=30).send(signal, number)

    async def _each(self, numbers: Iterable[int], request: Callable[[int], Awaitable[None]]) -> None:
        remaining = iter(numbers)

        async def work() -> None:
            for number in remaining:
                while True:
                    try:
                        await request(number)
                        break
                    except DbgrainsError:
                        await asyncio.sleep(0.2)
                self.requests += 1

        await asyncio.gather(*(work() for _ in range(CONCURRENCY)))


def shop(redis: str, postgres: str = "", *, client: bool = False, idle_s: float = 10.0) -> Cluster:
    states = PostgresStateStore(postgres) if postgres and not client else None
    return Cluster(
        "shop", kinds=[] if client else [kind.kind(idle_timeout_s=idle_s) for kind in (Order, Shop)], client=client,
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
            member = await MemberProcess.start("tests.multiprocess.workflows", *arguments, ready_timeout_s=TIMEOUT_S)
            return await stack.enter_async_context(member)

        members = [await start() for _ in range(3)]
        customers = Customers(await stack.enter_async_context(shop(redis.url, client=True)), count)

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


async def idle_commands(counts: Iterable[int], seconds: float = 15.0) -> dict[int, float]:
    """Redis commands per second, including those inside scripts, for each number of waiting workflows."""
    rates: dict[int, float] = {}
    async with EmbeddedRedis() as redis, shop(redis.url, idle_s=1.0) as cluster, Redis.from_url(redis.url) as stats:
        store = cluster.reminders.store
        for count in counts:
            await Customers(cluster, count).place(range(count))
            waiting = 0
            while waiting < count or any(one.kind in ("order", "shop") for one in cluster.activations()):
                await asyncio.sleep(2)
                waiting = 0
                for queue in range(store.queues):
                    page = await store.page(queue, 0, failed=False)
                    while True:
                        waiting += sum(one.read()[1].waiting is not None for one in page.reminders)
                        if not page.next:
                            break
                        page = await store.page(queue, page.next, failed=False)
            await asyncio.sleep(2)  # the last deactivations release their records
            before, began = (await stats.info("stats"))["total_commands_processed"], time.monotonic()
            await asyncio.sleep(seconds)
            after = (await stats.info("stats"))["total_commands_processed"]
            rates[count] = (after - before) / (time.monotonic() - began)
    return rates


async def _serve(cluster: Cluster) -> None:
    announce(member_id=cluster.system.id)
    await parent_gone()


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
        return run(shop(options.member, options.postgres), until=_serve)
    if options.idle:
        for count, rate in asyncio.run(idle_commands([100, options.count])).items():
            sys.stdout.write(f"{count:,} waiting workflows: {rate:.0f} Redis commands per second\n")
        return 0
    began = time.monotonic()
    wrong = asyncio.run(experiment(options.count, options.store))
    seconds = time.monotonic() - began
    sys.stdout.write(f"{options.count:,} workflows in {seconds:.0f} s: {len(wrong)} wrong {wrong[:3]}\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
