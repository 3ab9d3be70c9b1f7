"""Journals store the kind and the function of each timer that has fired, so these strings must never change."""

import asyncio
from contextlib import suppress

from dbgrains import Cluster, Grain, workflow
from dbgrains.workflows.replay.timers import Timers


async def test_stored_kinds_and_functions(monkeypatch):
    fired = []
    take_due = Timers.take_due
    failures = [ConnectionError()]

    def record(timers, now_us):
        if due := take_due(timers, now_us):
            fired.append((due[1].kind, due[1].function))
        return due

    async def ship() -> None:
        if failures:
            raise failures.pop()

    class Order(Grain):
        @workflow
        async def place(self) -> None:
            await workflow.options(retry_interval=0.001).step("ship", ship)
            await asyncio.create_task(asyncio.sleep(0.001))
            await self._approve()

        async def _approve(self) -> None:
            with suppress(TimeoutError):
                await workflow.wait("paid", timeout=0.001)
            with suppress(TimeoutError):
                async with asyncio.timeout(0.001):
                    await workflow.wait("paid", timeout=60)

    async with Cluster("shop", kinds=[Order]) as cluster:
        monkeypatch.setattr(Timers, "take_due", record)
        await cluster.grain(Order, "17").place()

    assert fired == [
        ("backoff", "place"),
        ("sleep", "place"),
        ("timeout of 'paid'", "_approve"),
        ("timeout", "_approve"),
    ]
