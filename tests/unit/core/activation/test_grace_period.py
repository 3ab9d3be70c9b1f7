"""A method can still call other grains after its caller has given up, for one `request_timeout_s`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from dbgrains import Cluster, Grain, Outcome, RequestTimeoutError, cancellable
from dbgrains.testing import virtual_clock


class Pool(Grain):
    taken = 0

    async def change(self, by: int) -> int:
        self.taken += by
        return self.taken

    async def silence(self) -> AsyncIterator[int]:
        await asyncio.sleep(3600)
        yield 0


class Chat(Grain):
    refusal: RequestTimeoutError

    @cancellable
    async def answer(self) -> None:
        pool = self.context.grain(Pool, "gpu")
        await pool.change(+1)
        try:
            await asyncio.sleep(60)
        finally:
            await pool.change(-1)

    async def poll(self) -> None:
        try:
            while True:
                await self.context.grain(Pool, "gpu").change(+1)
                await asyncio.sleep(0.9)
        except RequestTimeoutError as error:
            self.refusal = error

    async def listen(self) -> None:
        await asyncio.sleep(1.5)
        with suppress(RequestTimeoutError):
            async for _ in self.context.grain(Pool, "gpu").silence():
                pass

    async def was_refused(self) -> bool:
        return hasattr(self, "refusal") and self.refusal.outcome is Outcome.NOT_STARTED


@pytest.mark.parametrize("timeout_s", [1.0, 30.0], ids=["timed out", "cancelled"])
def test_cancelled_method_can_call_during_cleanup(timeout_s):
    async def scenario():
        async with Cluster("agents", kinds=[Pool, Chat]) as cluster:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(cluster.grain(Chat, "ada", timeout=timeout_s).answer(), 2)
            await asyncio.sleep(1)
            assert await cluster.grain(Pool, "gpu").change(0) == 0

    virtual_clock.run(scenario())


def test_calls_fail_after_grace_period():
    async def scenario():
        async with Cluster("agents", kinds=[Pool, Chat]) as cluster:
            with pytest.raises(TimeoutError):
                await cluster.grain(Chat, "ada", timeout=1).poll()
            assert await cluster.grain(Chat, "ada", timeout=20).was_refused()
            assert await cluster.grain(Pool, "gpu").change(0) == 2 + 12  # calls in the first second, and in ten more

    virtual_clock.run(scenario())


def test_stream_read_stops_after_grace_period():
    async def scenario():
        async with Cluster("agents", kinds=[Pool, Chat]) as cluster:
            with pytest.raises(TimeoutError):
                await cluster.grain(Chat, "ada", timeout=1).listen()
            assert not await cluster.grain(Chat, "ada", timeout=13).was_refused()

    virtual_clock.run(scenario())
