"""Accounts that pay each other through the outbox, and their members on Redis."""

import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbIdentityLookup,
    Grain,
    GrainError,
    LeaseConfig,
    RedisIdentityStorage,
    RedisProvider,
    State,
    transaction,
)
from dbgrains.config import RemoteConfig
from dbgrains.jobs.queue.calls import CallId
from dbgrains.jobs.queue.job_entries import ended_jobs
from dbgrains.testing.cluster_fixture import open_storage
from tests.support.waiting import until


class Account(Grain, transactional=False):
    balance = State(int, default=100)
    notes = State(list[int], default_factory=list)

    async def send(self, to: Account, amount: int) -> None:
        async with transaction(self):
            await self.balance.save(self.balance.value - amount)
            await self.outbox.call(to.receive_money, amount)

    @transaction
    async def receive_money(self, amount: int) -> None:
        await self.balance.save(self.balance.value + amount)

    @transaction
    async def send_notes(self, to: Account, numbers: list[int]) -> None:
        for number in numbers:
            await self.outbox.call(to.note, number)

    @transaction
    async def note(self, number: int) -> None:
        self.notes.value.append(number)

    async def noted(self) -> list[int]:
        return self.notes.value

    async def buy(self) -> None:
        await self.balance.save(self.balance.value - 1)

    async def bounce(self) -> None:
        raise GrainError("no such mailbox")

    async def has(self) -> int:
        return self.balance.value

    async def ended(self, jobs: list[CallId]) -> list[CallId]:
        return await ended_jobs(self.context.system.cluster.reminders.store, jobs)


@asynccontextmanager
async def on_redis(url: str, shards: int, kinds: Sequence[type[Grain]] = (Account,)) -> AsyncIterator[Cluster]:
    """A client of two members."""
    name = f"outbox-{uuid.uuid4().hex[:12]}"
    await open_storage(RedisIdentityStorage(url, shards=shards), name)

    def made(*, client: bool = False) -> Cluster:
        lookup = DbIdentityLookup(RedisIdentityStorage(url, shards=shards))
        return Cluster(
            name, lookup=lookup, provider=RedisProvider(url), kinds=[] if client else kinds, client=client,
            remote=RemoteConfig.bind_to_localhost(), config=ClusterConfig(lease=LeaseConfig.fast()),
        )  # fmt: skip

    async with AsyncExitStack() as stack:
        for _ in range(2):
            await stack.enter_async_context(made())
        client = await stack.enter_async_context(made(client=True))
        await until(lambda: len(client.members) == 2)
        yield client
