"""The `@workflow` load of `make workflows`: sales with steps, a child, a wait, a timer and cancellations.

Every run must end as its customer has decided, and each account must have exactly the balance that follows from those
endings. Waits time out only after a day, so a lost signal or wake-up leaves its run unfinished.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Final, TypeVar

from dbgrains import Cluster, DbgrainsError, Grain, GrainError, State, WorkflowRun, readonly, workflow

T = TypeVar("T")

CONCURRENCY: Final = 32
ATTEMPTS: Final = 600
ACCOUNTS: Final = 100
ENDINGS: Final = {
    "approve early": {"done"},
    "approve": {"done"},
    "decline": {"failed"},
    "cancel early": {"cancelled"},
    "cancel": {"cancelled"},
    "approve and cancel": {"done", "cancelled"},
}
"""The states in which a run may end after each decision. An early one follows the start immediately."""


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def add(self, cents: int) -> None:
        self.balance.value += cents

    @readonly
    async def get(self) -> int:
        return self.balance.value


async def print_label(sale: str) -> str:
    await asyncio.sleep(0.05)
    return f"label {sale}"


class Sale(Grain):
    @workflow
    async def fulfil(self, buyer: Account, seller: Account, cents: int) -> str:
        await buyer.add(-cents)
        try:
            if not await workflow.wait("approval", bool, timeout=timedelta(days=1)):
                raise GrainError("declined")
            label = await self.ship()
            await seller.add(cents)
        except BaseException:
            await buyer.add(cents)
            raise
        return label

    @workflow
    async def ship(self) -> str:
        label, _ = await asyncio.gather(workflow.step("label", print_label, self.context.identity), asyncio.sleep(1))
        return label


def decision_of(number: int) -> str:
    return list(ENDINGS)[number % len(ENDINGS)]


def terms_of(number: int) -> tuple[int, int, int]:
    """The buyer, the seller and the price. Prices differ, so that two mistakes do not cancel out."""
    return number % ACCOUNTS, (number + 1) % ACCOUNTS, number + 1


class Sales:
    def __init__(self, client: Cluster, count: int) -> None:
        self.requests = 0
        self._client, self._count = client, count

    async def place(self) -> None:
        await self._each(range(self._count), self._place)

    async def run(self) -> None:
        """Place and finish all orders, with two `requests` each."""

        async def start(number: int) -> None:
            await self._place(number)
            if "early" in decision_of(number):
                await self._decide(number)

        async def finish(number: int) -> None:
            if "early" not in decision_of(number):
                await self._decide(number)

        await self._each(range(self._count), start)
        await self._each(range(self._count), finish)

    async def check(self, timeout_s: float) -> list[str]:
        """Return what is wrong, once all orders have ended or the timeout has passed."""
        wrong, balances = list[str](), Counter[int]()

        async def check_run(number: int) -> None:
            status = await self._run(number).status()
            if status.state not in ENDINGS[decision_of(number)]:
                wrong.append(f"sale {number}, {decision_of(number)}: {status}")
            if status.state == "done":
                if (label := await self._run(number).result()) != f"label {number}":
                    wrong.append(f"sale {number}: {label}")
                buyer, seller, cents = terms_of(number)
                balances.update({buyer: -cents, seller: cents})

        async def check_account(number: int) -> None:
            if (balance := await self._account(number).get()) != balances[number]:
                wrong.append(f"account {number}: {balance} instead of {balances[number]}")

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while await self._count_runs("running", "waiting", "paused"):
                    await asyncio.sleep(1)
        await self._each(range(self._count), check_run)
        await self._each(range(ACCOUNTS), check_account)
        if unfinished := await self._count_runs("running", "waiting", "paused", "blocked"):
            wrong.append(f"{unfinished} runs or children have not ended")
        return wrong

    async def waiting(self) -> int:
        return await self._count_runs("waiting")

    async def _each(self, numbers: Iterable[int], request: Callable[[int], Awaitable[None]]) -> None:
        remaining = iter(numbers)

        async def work() -> None:
            for number in remaining:
                await self._retried(partial(request, number))
                self.requests += 1

        await asyncio.gather(*(work() for _ in range(CONCURRENCY)))

    async def _retried(self, request: Callable[[], Awaitable[T]]) -> T:
        for _ in range(ATTEMPTS - 1):
            with suppress(DbgrainsError):
                return await request()
            await asyncio.sleep(0.2)
        return await request()

    async def _count_runs(self, *states: str) -> int:
        searches = [self._client.runs(method, state=state) for method in (Sale.fulfil, Sale.ship) for state in states]
        return sum([await self._retried(search.count) for search in searches])

    async def _place(self, number: int) -> None:
        buyer, seller, cents = terms_of(number)
        await self._checkout(number).start(self._account(buyer), self._account(seller), cents)

    async def _decide(self, number: int) -> None:
        run, decision = self._run(number), decision_of(number)
        if not decision.startswith("cancel"):
            await run.signal("approval", decision != "decline", key="decision")
        if "cancel" in decision:
            await run.cancel()

    def _checkout(self, number: int):
        return self._client.grain(Sale, str(number), timeout=30).fulfil.options(key="checkout")

    def _run(self, number: int) -> WorkflowRun[str]:
        return self._checkout(number).run

    def _account(self, number: int) -> Account:
        return self._client.grain(Account, str(number), timeout=30)
