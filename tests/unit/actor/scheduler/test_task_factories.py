"""Actors work with a task factory that wraps every coroutine, as error-tracking tools do."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from typing import Any

import pytest_asyncio

from dbgrains import Cluster, Grain, oneway
from dbgrains.actor.context import Context
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem
from tests.support.waiting import until


@pytest_asyncio.fixture(autouse=True)
async def _wrapping_factory() -> AsyncIterator[None]:
    def factory(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any], **named: Any) -> asyncio.Task[Any]:
        async def traced() -> Any:
            return await work

        return asyncio.Task(traced(), loop=loop, **named)

    loop = asyncio.get_running_loop()
    loop.set_task_factory(factory)
    yield
    loop.set_task_factory(None)


async def test_waiting_turn_responds_with_wrapped_tasks(system: ActorSystem) -> None:
    async def echo_later(context: Context) -> object:
        await asyncio.sleep(0)
        return context.message

    pid = system.root.spawn(Props.from_function(echo_later))

    assert await system.root.request_async(pid, "hello", 2.0) == "hello"


async def test_one_way_calls_arrive_with_wrapped_tasks() -> None:
    got: list[int] = []

    class Receiver(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0)

        @oneway
        async def note(self, number: int) -> None:
            got.append(number)

    class Sender(Grain):
        async def tell(self) -> None:
            for number in range(3):
                await self.context.grain(Receiver, "r").note(number)

    async with Cluster("wrapped", kinds=[Sender, Receiver]) as cluster:
        await cluster.grain(Sender, "s").tell()
        await until(lambda: len(got) == 3)

    assert got == [0, 1, 2]
