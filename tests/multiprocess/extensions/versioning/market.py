"""An application that was written for 0.6.0, and runs unchanged on later releases.

python -m tests.multiprocess.extensions.versioning.market member|client

MARKET_DATABASE is `redis` or `postgres`, and MARKET_URL its address. A client buys until it gets SIGTERM.
"""

import asyncio
import os
import signal
import sys
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from uuid import UUID

from pydantic import BaseModel

from dbgrains import (
    Cluster,
    ClusterConfig,
    Grain,
    NonRetryableError,
    State,
    StateList,
    StateMap,
    Topics,
    __version__,
    oneway,
    readonly,
    run,
    transaction,
    workflow,
)
from dbgrains.testing.member_process import announce, parent_gone

DAY = timedelta(days=1)
DELAY = timedelta(seconds=3)
CUSTOMERS = [f"customer-{number}" for number in range(4)]
COUPON = UUID(int=7)
PRICE = Decimal("2.50")
RECENT_MAX = 3


class Purchase(BaseModel):
    number: int
    price: Decimal = PRICE
    coupon: UUID | None = None
    tags: set[str] = set()


@dataclass
class Total:
    count: int = 0
    spent: Decimal = Decimal(0)


@dataclass
class Statement:
    total: Total
    last: Purchase | None
    recent: list[Purchase]
    purchases: list[Purchase]
    visits: int
    effects: dict[str, list[int]]


def purchase(number):
    return Purchase(number=number, coupon=COUPON, tags={"gift", "fragile", "express"})


class Customer(Grain, transactional=False):
    total = State(Total, default_factory=Total)
    last = State(Purchase | None, default=None)
    recent = StateList(Purchase, maxlen=RECENT_MAX)
    purchases = StateMap(str, Purchase)
    visits = State(int, default=0)
    effects = State(dict[str, list[int]], default_factory=dict)

    @transaction
    async def buy(self, item: Purchase) -> Total:
        self.total.value = Total(self.total.value.count + 1, self.total.value.spent + item.price)
        self.last.value = item
        await self.recent.append(item)
        await self.purchases.put(f"{item.number:05}", item)
        await self.outbox.publish(f"purchases/{self.context.identity}", item)
        await self.outbox.call_later(DELAY, self.record, "job", item.number)
        await self.outbox.call(self.ship, item.number)
        await self.reminders.set(str(item.number), self.review, after=DELAY)
        return self.total.value

    async def visit(self) -> int:
        self.visits.value += 1
        self.visits.save_later(within=30)
        return self.visits.value

    @transaction
    async def record(self, effect: str, number: int) -> None:
        self.effects.value.setdefault(effect, []).append(number)

    @transaction
    async def review(self) -> None:
        reviews = self.effects.value.setdefault("reminder", [])
        reviews.append(len(reviews) + 1)

    @transaction
    async def on_receive(self, item: Purchase) -> None:
        self.effects.value.setdefault("message", []).append(item.number)

    @workflow
    async def ship(self, number: int) -> None:
        async with workflow.limit("courier", per_second=100):
            await asyncio.sleep(DELAY.total_seconds())
            await self.record("run", number)

    @readonly
    async def statement(self) -> Statement:
        purchases = [item async for _, item in self.purchases.items()]
        effects = {effect: sorted(numbers) for effect, numbers in self.effects.value.items()}
        return Statement(self.total.value, self.last.value, list(self.recent), purchases, self.visits.value, effects)


async def find_coupon() -> None:
    raise KeyError(COUPON)


async def notify() -> None:
    raise ExceptionGroup("recipients", [NonRetryableError("invalid address")])


async def release() -> str:
    return __version__


class Desk(Grain, transactional=False):
    notes = StateList(str, maxlen=100)

    @transaction
    async def note(self, text: str) -> None:
        await self.notes.append(text)

    @oneway
    @transaction
    async def ring(self) -> None:
        await self.notes.append("rang")

    @readonly
    async def noted(self) -> list[str]:
        return list(self.notes)

    @workflow
    async def refund(self) -> list[str]:
        """Return the releases that ran the first and the last step."""
        first = await workflow.step("open", release)
        async with workflow.limit("clerk", concurrency=1):
            await self.ring()
            try:
                await workflow.options(attempts=1).step("find", find_coupon)
            except KeyError as error:
                await self.note(f"{type(error).__name__}: {error}")
            try:
                await workflow.options(attempts=2, retry_interval=0.05).step("notify", notify)
            except* NonRetryableError as group:
                await self.note(str(group.exceptions[0]))
            item = await workflow.wait("returned", Purchase, timeout=DAY)
            await self.note(f"refunded {item.price}")
        return [first, await workflow.step("close", release)]


def market(*, client=False):
    return Cluster(
        "market",
        kinds=[] if client else [Customer.kind(keep_keys=DAY), Desk],
        config=ClusterConfig(request_timeout_s=60),
        extensions=[Topics(keep={"purchases/*": DAY})],
        messages=[Purchase],
        client=client,
        **{os.environ["MARKET_DATABASE"]: os.environ["MARKET_URL"]},
    )


async def keep_buying(cluster, name, stopped):
    """Repeat all keys of earlier clients, and then one earlier key after each new one."""

    async def buy(number):
        total = await cluster.grain(Customer, name, idempotency_key=str(number)).buy(purchase(number))
        assert total == Total(number, number * PRICE), (number, total)

    customer = cluster.grain(Customer, name)
    count = (await customer.statement()).total.count
    for number in range(1, count + 1):
        await buy(number)
    while not stopped.is_set():
        count += 1
        await buy(count)
        await buy(max(1, count - 2))
        assert await customer.visit() == count
        await asyncio.sleep(0.5)  # leaves CPU time for the members


async def run_client():
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    orphaned = asyncio.create_task(parent_gone())
    orphaned.add_done_callback(lambda _: stopped.set())
    async with market(client=True) as cluster:
        announce(release=__version__)
        await asyncio.gather(*(keep_buying(cluster, name, stopped) for name in CUSTOMERS))


async def serve(_):
    announce(release=__version__)
    await parent_gone()


if __name__ == "__main__":
    sys.exit(asyncio.run(run_client()) if sys.argv[1] == "client" else run(market(), until=serve))
