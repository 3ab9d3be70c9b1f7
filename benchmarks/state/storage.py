"""Storage: the bytes that a run, an idempotency key, a job, a message and a grain take in each database.

A member stores one item of each sort, with a UUID as its identity and values of up to 30 bytes. The result is the
growth of the database per copy, over 10,000 copies. The keys of a busy grain, and the messages of a topic, come from
10,000 real calls each. Redis reports `used_memory`, and PostgreSQL the size of its tables and indexes. Copies leave no
dead rows, unlike real traffic.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import Final
from uuid import uuid4

from benchmarks.fixtures.seeding import STORES, TEMPLATE, Database, a_database, identity_of, installed_stores
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from dbgrains import Cluster, ClusterConfig, Grain, GrainError, State, Topics, workflow

CLUSTER: Final = "shop"
TOPIC: Final = "orders"
COPIES: Final = 10_000
KEYS: Final = 10_000
LARGE_RESULT_BYTES: Final = 3_000

ITEMS: Final = {
    "counter": "grain with one value",
    "order": "grain with one indexed value",
    "account": "grain with one value and one key",
    "mailer": "pending job",
    "order.fulfil": "finished run of 3 steps",
    "order.export": "finished run of 13 steps",
    "order.approve": "waiting run after 1 step",
    "order.decline": "failed run after 1 step",
}
"""What the template of each kind represents."""


class Counter(Grain, transactional=True):
    total = State(int, default=0)

    async def add(self, amount: int) -> int:
        self.total.value += amount
        return self.total.value


class Account(Counter, kind="account"):
    """A counter that is called with idempotency keys."""

    async def add_with_receipt(self, amount: int) -> bytes:
        self.total.value += amount
        return os.urandom(LARGE_RESULT_BYTES)  # PostgreSQL cannot compress it


class Mailer(Grain):
    async def send(self, address: str) -> None:
        """The job, which is never due."""


async def call_provider() -> str:
    return f"receipt-{0:020}"


class Order(Grain, transactional=True):
    status = State(str, default="", index=True)

    async def open(self) -> None:
        self.status.value = "open"

    @workflow
    async def fulfil(self) -> None:
        for name in ("charge", "reserve", "ship"):
            await workflow.step(name, call_provider)

    @workflow
    async def export(self) -> None:
        for number in range(13):
            await workflow.step(f"page-{number}", call_provider)

    @workflow
    async def approve(self) -> bool:
        await workflow.step("ask", call_provider)
        return await workflow.wait("approval", bool, timeout=timedelta(days=3))

    @workflow
    async def decline(self) -> None:
        await workflow.step("charge", call_provider)
        raise GrainError("declined")


async def rows(effort: Effort) -> list[Row]:
    """Bytes per item, in each store."""
    found: list[Row] = []
    for store in installed_stores():
        async with a_database(store, CLUSTER) as database:
            sizes = await _measure(database, effort.operations(COPIES), effort.operations(KEYS))
        found += [Row.of(f"{STORES[store]}: {item}", size, "B", Target()) for item, size in sizes.items()]
    return found


async def _measure(database: Database, copies: int, keys: int) -> dict[str, float]:
    kinds = [Counter.kind(), Account.kind(keep_keys=timedelta(days=1)), Mailer.kind(), Order.kind()]
    config, topics = ClusterConfig(request_timeout_s=60), Topics(keep={TOPIC: timedelta(days=1)})
    async with Cluster(CLUSTER, kinds=kinds, config=config, extensions=[topics], **database.options) as cluster:
        await _store_templates(cluster)

        def account(number: int, key: str) -> Account:
            return cluster.grain(Account, identity_of(copies + number), idempotency_key=key)

        publish = cluster.publisher().publish
        calls: dict[str, Callable[[str], Awaitable[object]]] = {
            "further key of a busy grain": lambda key: account(0, key).add(1),
            "further key with a result of 3 KB": lambda key: account(1, key).add_with_receipt(1),
            "message of a persistent topic": lambda key: publish(TOPIC, key[:28]),
            "message with a key": lambda key: publish(TOPIC, key[:28], idempotency_key=key),
        }
        sizes = {}
        for item, call in calls.items():
            before = await database.size_bytes()
            for _ in range(keys):
                await call(str(uuid4()))
            sizes[item] = (await database.size_bytes() - before) / keys
    for kind, item in ITEMS.items():
        before = await database.size_bytes()
        await database.copy(kind, copies)
        sizes[item] = (await database.size_bytes() - before) / copies
    return sizes


async def _store_templates(cluster: Cluster) -> None:
    await cluster.grain(Counter, TEMPLATE).add(1)
    await cluster.grain(Account, TEMPLATE, idempotency_key=str(uuid4())).add(1)
    await cluster.outbox.call_later(timedelta(days=30), cluster.grain(Mailer, TEMPLATE).send, "ada@example.com")
    await cluster.publisher().publish(TOPIC, "opened")
    order = cluster.grain(Order, TEMPLATE)
    await order.open()
    await order.fulfil()
    await order.export()
    with suppress(GrainError):
        await order.decline()
    await order.approve.start()
    while not await cluster.runs(Order.approve, state="waiting").count():
        await asyncio.sleep(0.05)
