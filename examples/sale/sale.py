"""A ticket sale in one hot grain, which reads and commits the requests that are waiting in one batch.

Try `@group_commit` first. This pattern is for a method that must read a `StateMap` in every call.

Each request is answered after the commit that includes it. If a commit fails, the request that made it gets the error,
and the next one tries the rest again. So reject a single order with a result, as None does here: an exception in
`_sell` would fail other callers.

An idempotency key is stored only with a transactional method, and `buy` is not one. So the `seats` map deduplicates
instead: a retry with the same order gets the same seat, also after a crash. Here the number of seats limits that map.
Otherwise, remove its old entries with a reminder.
"""

import asyncio
from itertools import islice
from uuid import UUID

from dbgrains import Grain, State, StateMap, idempotent, reentrant, transaction


class Sale(Grain, transactional=True):
    SEATS = 1000
    sold = State(int, default=0)
    seats = StateMap(UUID, int)  # by order

    async def on_started(self) -> None:
        self.waiting: dict[asyncio.Future[int | None], UUID] = {}
        self.lock = asyncio.Lock()

    @idempotent
    @reentrant
    async def buy(self, order: UUID) -> int | None:
        """Return the order's seat, or None if all are sold."""
        answer = asyncio.Future[int | None]()
        self.waiting[answer] = order
        try:
            async with self.lock:
                if not answer.done():  # no earlier request has committed this one
                    batch = dict(islice(self.waiting.items(), 1000))
                    seats = await self._sell(list(batch.values()))
                    for one, its_order in batch.items():
                        one.set_result(seats.get(its_order))
        finally:
            del self.waiting[answer]
        return answer.result()

    async def _sell(self, orders: list[UUID]) -> dict[UUID, int]:
        async with transaction(self):
            seats = await self.seats.get_many(orders)
            for order in orders:
                if order not in seats and self.sold.value < self.SEATS:
                    seats[order] = self.sold.value = self.sold.value + 1
                    await self.seats.put(order, seats[order])
        return seats
