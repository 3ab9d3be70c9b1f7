"""The operations whose cost is recorded. Each takes a number that is new in every sample."""

import asyncio
from dataclasses import dataclass
from typing import ClassVar

from dbgrains import Cluster, Grain, State, StateMap, readonly, transaction, workflow


@dataclass
class Entry:
    cents: int
    tags: list[str]


class Counter(Grain):
    count = 0

    async def increment(self) -> int:
        self.count += 1
        return self.count


class Account(Grain, transactional=True):
    balance = State(int, default=0)
    entries = StateMap(int, Entry)
    jobs: ClassVar[asyncio.Queue[None]]

    async def deposit(self, cents: int) -> int:
        self.balance.value += cents
        return self.balance.value

    async def book(self, number: int) -> None:
        await self.entries.put(number, Entry(5, ["tea"]))

    @readonly
    async def entry(self, number: int) -> Entry | None:
        return await self.entries.get(number)

    @transaction(across=True)
    async def pay(self, payee: "Account", cents: int) -> None:
        self.balance.value -= cents
        await payee.deposit(cents)

    async def receive_job(self) -> None:
        self.balance.value += 1
        Account.jobs.put_nowait(None)


async def add_one(value: int) -> int:
    return value + 1


class Chain(Grain):
    @workflow
    async def count_to_three(self) -> int:
        value = 0
        for _ in range(3):
            value = await workflow.step("add", add_one, value)
        return value


KINDS = [Counter, Account, Chain]


class Operations:
    def __init__(self, member: Cluster, client: Cluster) -> None:
        self._member = member
        self._counter, self._remote_counter = member.grain(Counter, "one"), client.grain(Counter, "one")
        self._ada, self._bob = member.grain(Account, "ada"), member.grain(Account, "bob")

    async def prepare(self) -> None:
        Account.jobs = asyncio.Queue()
        await self._ada.book(0)

    async def nothing(self, _: int) -> None:
        """Costs only the calls of the meter."""

    async def call(self, _: int) -> None:
        await self._counter.increment()

    async def remote_call(self, _: int) -> None:
        await self._remote_counter.increment()

    async def first_call(self, number: int) -> None:
        assert await self._member.grain(Counter, str(number)).increment() == 1

    async def commit(self, _: int) -> None:
        await self._ada.deposit(1)

    async def keyed_commit(self, number: int) -> None:
        await self._member.grain(Account, "ada", idempotency_key=str(number)).deposit(1)

    async def map_read(self, _: int) -> None:
        assert await self._ada.entry(0) is not None

    async def transfer(self, _: int) -> None:
        await self._ada.pay(self._bob, 1)

    async def job(self, _: int) -> None:
        await self._member.outbox.call(self._bob.receive_job)
        await Account.jobs.get()

    async def run(self, _: int) -> None:
        assert await self._member.grain(Chain, "one").count_to_three() == 3


NAMES = ("call", "remote_call", "first_call", "commit", "keyed_commit", "map_read", "transfer", "job", "run")

WITH_LATER_WORK = ("job", "run")
"""These go on after their caller has its result, as when a queue deletes the finished job."""
