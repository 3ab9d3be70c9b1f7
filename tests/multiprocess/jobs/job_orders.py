"""The load of `make workflows ARGS=--jobs`: jobs with steps, waits and signals.

Each step appends to the history of its order. In the end, every history must have each entry exactly once. Waits time
out only after a day, so a lost signal or wake-up leaves its history incomplete.
"""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Final

from dbgrains import Grain, State, transaction
from tests.multiprocess.workflows.order_load import Load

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


class Customers(Load):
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

    async def waiting(self) -> int:
        store, waiting = self._client.reminders.store, 0
        for queue in range(store.queues):
            page = await store.page(queue, 0, failed=False)
            while True:
                waiting += sum(one.read()[1].waiting is not None for one in page.reminders)
                if not page.next:
                    break
                page = await store.page(queue, page.next, failed=False)
        return waiting

    async def _place(self, number: int) -> None:
        await self._client.grain(Shop if number % 2 else Order, str(number), timeout=30).place()

    async def _send(self, number: int, signal: str) -> None:
        await self._client.grain(Order, str(number), timeout=30).send(signal, number)
