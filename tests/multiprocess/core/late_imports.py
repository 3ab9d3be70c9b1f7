"""A program that uses each feature, and prints the modules that were first imported after its members had started.

python -m tests.multiprocess.core.late_imports [redis|postgres URL]
"""

import asyncio
import sys
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta

from dbgrains import (
    Cluster,
    DbgrainsError,
    Grain,
    GrainError,
    State,
    StateMap,
    Topics,
    readonly,
    transaction,
    workflow,
)

NAME = "shop"

events: asyncio.Queue[str] = asyncio.Queue()


@dataclass(frozen=True)
class Sale:
    cents: int


class Account(Grain, transactional=True, listed=True):
    cents = State(int, default=0, index=True)
    sales = StateMap(str, Sale)

    async def add(self, cents: int) -> None:
        self.cents.value += cents
        await self.sales.put("last", Sale(cents))

    @readonly
    async def balance(self) -> int:
        return self.cents.value

    @transaction(across=True)
    async def pay(self, to: Account, cents: int) -> None:
        self.cents.value -= cents
        await to.add(cents)

    async def plan(self) -> None:
        await self.outbox.call(self.report)
        await self.reminders.set("soon", self.report, after=timedelta(milliseconds=1))
        await self.reminders.set("nightly", self.report, cron="0 3 1 1 *")

    async def report(self) -> None:
        events.put_nowait("report")

    async def on_receive(self, sale: Sale) -> None:
        self.cents.value += sale.cents

    async def fail(self, is_bug: bool) -> None:
        raise KeyError("bug") if is_bug else GrainError("sold out", code="sold_out")

    async def delete(self) -> None:
        await self.forget()

    async def close(self) -> None:
        self.context.deactivate()


async def ship() -> str:
    return "label"


class Order(Grain):
    @workflow
    async def fulfil(self, buyer: Account) -> str:
        await buyer.add(await workflow.wait("price", int))
        return await workflow.step("ship", ship)


async def use(cluster: Cluster, identity: str) -> None:
    ada, ben = cluster.grain(Account, f"ada {identity}"), cluster.grain(Account, f"ben {identity}")
    await cluster.grain(Account, f"ada {identity}", idempotency_key="first").add(5)
    await ada.pay(ben, 2)
    await ada.plan()
    await cluster.outbox.call(ben.report)
    for _ in range(3):
        await events.get()
    assert [account async for account in cluster.find(Account, Account.cents > 0)]
    for topic, guarantee in (("sales", "at_least_once"), ("news", "at_most_once")):
        await cluster.subscribe(topic, ben, guarantee=guarantee)
        await cluster.publisher().publish(topic, Sale(1), wait_for="delivered")
    order = cluster.grain(Order, identity).fulfil.options(key="checkout")
    run = await order.start(ada)
    await order.run.signal("price", 3)
    assert await run.result() == "label"
    assert [run async for run in cluster.runs(Order.fulfil)]
    for is_bug in (False, True):
        with suppress(DbgrainsError, KeyError):
            await ada.fail(is_bug)
    await ada.close()
    assert await ada.balance() == 6
    await ada.delete()


async def main(database: dict[str, str]) -> None:
    async with AsyncExitStack() as stack:
        members = [
            Cluster(NAME, kinds=[Account, Order], extensions=[Topics(keep={"sales": timedelta(hours=1)})], **database)
            for _ in range(2 if database else 1)
        ]
        await stack.enter_async_context(members[0])
        at_start = set(sys.modules)
        for member in members[1:]:
            await stack.enter_async_context(member)
        for number, member in enumerate(members):
            await use(member, str(number))
    # Python's own lazy imports, such as those of `traceback`, change with its version.
    late = [name for name in sys.modules.keys() - at_start if name.partition(".")[0] not in sys.stdlib_module_names]
    sys.stdout.write(" ".join(late))


if __name__ == "__main__":
    asyncio.run(main(dict([sys.argv[1:]] if sys.argv[1:] else [])))
