"""A grain that uses state, reminders and an application table, and its cluster on PostgreSQL."""

from datetime import timedelta
from typing import Any

import asyncpg

from dbgrains import (
    Cluster,
    Grain,
    IdentityLookup,
    PostgresStateStore,
    Reminders,
    SingleNodeIdentityLookup,
    State,
    StateMap,
    transaction,
)


class Till(Grain, transactional=False):
    total = State(int, default=0)
    prices = StateMap(str, int)

    async def pay(self, amount: int) -> int:
        await self.total.save(self.total.value + amount)
        return self.total.value

    async def sell(self, event: str) -> int:
        """Write to the application's own table, and read and set whatever there is, in one transaction."""
        async with transaction(self) as step:
            connection = await step.connection()
            await connection.execute("INSERT INTO outbox VALUES ($1)", event)
            price = await self.prices.get("tea", 3)
            await self.reminders.set("close", self.close, every=timedelta(days=1), times=3)
            planned = await self.reminders.list()
            await self.total.save(self.total.value + price + len(planned))
        return self.total.value

    async def sell_twice(self, event: str) -> None:
        async with transaction(self) as step:
            connection = await step.connection()
            for _ in range(2):
                try:
                    await connection.execute("INSERT INTO outbox VALUES ($1)", event)
                except asyncpg.UniqueViolationError:
                    continue
            await self.total.save(0)

    async def refer(self) -> None:
        async with transaction(self) as step:
            connection = await step.connection()
            await connection.execute("INSERT INTO receipts VALUES ('of nothing')")
            await self.total.save(0)

    async def forward(self, to: str) -> int:
        async with transaction(self) as tx:
            await (await tx.connection()).execute("INSERT INTO outbox VALUES ($1)", to)
            return await self.context.grain(Till, to, idempotency_key=self.context.identity).pay(1)

    async def close(self) -> None: ...

    async def sum(self) -> int:
        return self.total.value


def cluster_on(dsn: str, lookup: IdentityLookup | None = None, **options: Any) -> Cluster:
    states = PostgresStateStore(dsn, **options)
    return Cluster(
        name="shop",
        lookup=lookup or SingleNodeIdentityLookup(),
        kinds=[Till],
        extensions=[states, Reminders(states.reminder_store())],
    )
