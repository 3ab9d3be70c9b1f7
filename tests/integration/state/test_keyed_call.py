"""Retries of a failed call with its idempotency key."""

import asyncio

import pytest

from dbgrains import Grain, GrainError, State, StorageUnavailableError, reentrant
from tests.integration.support.typed_grains import LAYOUTS, caller_in


class Meter(Grain):
    async def start(self) -> None:
        self.context.timers.send_repeatedly(60, self.context.self, "charge")
        raise StorageUnavailableError("away")

    async def count_timers(self) -> int:
        return len(self.context.timers)

    async def refuse(self) -> None:
        raise GrainError("no", details={"missing": ["card"]})


class Till(Grain, transactional=False):
    paid = State(int, default=0)

    async def on_started(self) -> None:
        self.orders, self.is_open = asyncio.Queue(), asyncio.Event()
        self.worker = asyncio.create_task(self._work())

    async def on_stopped(self) -> None:
        self.worker.cancel()

    async def _work(self) -> None:
        while amount := await self.orders.get():
            await self.paid.save(self.paid.value + amount)
            self.orders.task_done()

    @reentrant
    async def pay(self, amount: int) -> None:
        self.orders.put_nowait(amount)
        await self.orders.join()
        raise StorageUnavailableError("away")

    @reentrant
    async def wait(self) -> None:
        await self.is_open.wait()
        raise StorageUnavailableError("away")

    async def open(self) -> None:
        self.context.send(self.context.self, "opened")
        self.is_open.set()

    async def total(self) -> int:
        return self.paid.value


async def test_worker_save_prevents_reentrant_rerun():
    async with caller_in("alone", [Till]) as caller:
        for _ in range(2):
            with pytest.raises(GrainError) as caught:
                await caller.grain(Till, "t", idempotency_key="k").pay(10)
            assert not caught.value.retryable

        assert await caller.grain(Till, "t").total() == 10


async def test_concurrent_send_is_not_reentrant_effect():
    async with caller_in("alone", [Till]) as caller:
        till = caller.grain(Till, "t")

        error, _ = await asyncio.gather(till.wait(), till.open(), return_exceptions=True)

        assert error.retryable


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_started_timer_prevents_rerun(layout: str):
    async with caller_in(layout, [Meter]) as caller:
        meter = caller.grain(Meter, "m", idempotency_key="k")
        for _ in range(2):
            with pytest.raises(GrainError) as caught:
                await meter.start()
            assert not caught.value.retryable

        assert await meter.count_timers() == 1


async def test_each_caller_gets_its_own_details():
    async with caller_in("alone", [Meter]) as caller:
        for _ in range(2):
            with pytest.raises(GrainError) as caught:
                await caller.grain(Meter, "m", idempotency_key="k").refuse()
            assert caught.value.details["missing"].pop() == "card"
