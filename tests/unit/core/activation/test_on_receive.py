"""Which calls interleave with `on_receive`."""

import asyncio

import pytest

from dbgrains import Cluster, Grain, readonly, reentrant


@pytest.mark.parametrize("source", ["timer", "topic"])
async def test_only_reentrant_calls_interleave(source):
    started, may_end = asyncio.Event(), asyncio.Event()

    class Quote(Grain):
        price = 1

        async def on_receive(self, message: object) -> None:
            started.set()
            await may_end.wait()
            self.price = 2

        async def refresh(self) -> None:
            self.context.timers.send_once(0.001, self.context.self, "refresh")

        async def exclusive(self) -> int:
            return self.price

        @readonly
        async def shared(self) -> int:
            return self.price

        @reentrant
        async def free(self) -> int:
            return self.price

    async with Cluster("shop", kinds=[Quote]) as cluster:
        quote = cluster.grain(Quote, "tea")
        await cluster.subscribe("prices", quote, guarantee="at_most_once")
        sent = asyncio.ensure_future(
            quote.refresh() if source == "timer" else cluster.publisher().publish("prices", "refresh")
        )
        await started.wait()

        queued = asyncio.gather(quote.shared(), quote.exclusive())
        during = await quote.free()
        may_end.set()
        await sent

        assert (during, await queued) == (1, [2, 2])
