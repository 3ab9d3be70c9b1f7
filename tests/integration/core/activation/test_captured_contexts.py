"""When a grain method applies a captured context, each caller still gets its own response."""

import asyncio

import pytest

from dbgrains import Cluster, Grain, GrainError, reentrant
from tests.support.waiting import until


class Door(Grain):
    """Keeps the request that it gets, and answers it in a method."""

    captured = None

    async def on_receive(self, message: str) -> None:
        Door.captured = self.context.capture()

    async def open(self) -> str:
        return self._answer_captured()

    async def open_late(self) -> str:
        await asyncio.sleep(0)
        return self._answer_captured()

    async def look(self) -> str:
        self.context.apply(self.captured)
        return "for the method's caller"

    async def open_in_callback(self) -> None:
        def callback(_):
            self.context.apply(self.captured)
            return "come in"

        self.context.reenter_after(asyncio.sleep(0), callback)

    @reentrant
    async def open_beside(self, waits_first: bool) -> str:
        if waits_first:
            await asyncio.sleep(0)
        answer = self._answer_captured()
        await asyncio.sleep(0)
        return answer

    def _answer_captured(self) -> str:
        self.context.apply(self.captured)
        self.context.respond("come in")
        return "opened"


@pytest.fixture
async def door_and_knock():
    Door.captured = None
    async with Cluster("house", kinds=[Door]) as cluster:
        knock = asyncio.create_task(cluster.request("front", "door", "knock"))
        await until(lambda: Door.captured)
        yield cluster.grain(Door, "front"), knock


@pytest.mark.parametrize("method", ["open", "open_late"])
async def test_method_responds_to_both_callers(door_and_knock, method):
    door, knock = door_and_knock

    assert (await getattr(door, method)(), await knock) == ("opened", "come in")


async def test_result_skips_captured_caller(door_and_knock):
    door, knock = door_and_knock

    assert await door.look() == "for the method's caller"
    assert (await door.open(), await knock) == ("opened", "come in")


async def test_callback_result_goes_to_applied_request(door_and_knock):
    door, knock = door_and_knock

    await door.open_in_callback()

    assert await knock == "come in"


@pytest.mark.parametrize("waits_first", [False, True])
async def test_concurrent_method_cannot_apply_context(door_and_knock, waits_first):
    door, knock = door_and_knock

    with pytest.raises(GrainError, match="can't apply a context, because it is interleaved"):
        await door.open_beside(waits_first)

    assert (await door.open(), await knock) == ("opened", "come in")
