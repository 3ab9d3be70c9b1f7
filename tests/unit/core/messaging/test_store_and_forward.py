"""One-way calls that the sender buffers while the calling grain continues."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from dbgrains.actor.dead_letter import DeadLetter
from dbgrains.actor.system import ActorSystem
from dbgrains.core.messaging.store_and_forward import OnewayCall, StoreAndForward
from dbgrains.errors import GrainError, NoMemberForKindError
from tests.support.waiting import until

COUNT_MAX = 3

CALLER: Any = SimpleNamespace(kind="user", identity="cid", is_full=False, in_line=0, hosted=SimpleNamespace(pending={}))


class Calls:
    """Calls to grains of which those in `away` have no place."""

    def __init__(self, system: ActorSystem) -> None:
        self.away = {"ann"}
        self.back = asyncio.Event()
        self.began: list[int] = []
        self.error: Exception | None = None
        self.lost: list[DeadLetter] = []
        system.event_stream.subscribe(DeadLetter, self.lost.append)
        requests: Any = self
        self.stored = StoreAndForward(system, requests, COUNT_MAX)

    def _is_backing_off(self, kind: str, identity: str) -> bool:
        return identity in self.away

    def _begin_request(self, identity: str, *_: object) -> Any:
        return SimpleNamespace(response=lambda: self._reach(identity), headers=None)

    async def _reach(self, identity: str) -> None:
        if identity in self.away:
            await self.back.wait()

    async def _call(self, identity: str, number: int) -> str:
        self.began.append(number)
        if identity in self.away:
            await self.back.wait()
        if self.error is not None:
            raise self.error
        return "accepted"

    def tell(self, identity: str, number: int = 0) -> Any:
        told = OnewayCall(CALLER, ("user", identity), number, asyncio.get_running_loop().time(), 10.0)
        return self.stored.send(told, self._call(identity, number))


@pytest.fixture
async def calls() -> AsyncIterator[Calls]:
    system = ActorSystem("test")
    calls = Calls(system)
    yield calls
    await calls.stored.close(0.0)
    await system.shutdown()


async def test_reachable_receiver_responds_to_caller(calls: Calls):
    assert await calls.tell("bob") == "accepted"

    calls.error = GrainError("not today")
    with pytest.raises(GrainError, match="not today"):
        await calls.tell("bob")

    assert not calls.lost


async def test_calls_are_buffered_in_order_up_to_limit(calls: Calls):
    answers = [await calls.tell("ann", number) for number in range(COUNT_MAX)]
    next_one = asyncio.ensure_future(calls.tell("ann", COUNT_MAX))
    await until(lambda: len(calls.began) > COUNT_MAX)
    other = await calls.tell("bob", 99)

    assert (answers, other, next_one.done()) == ([None] * COUNT_MAX, "accepted", False)
    assert calls.began == [*range(COUNT_MAX), COUNT_MAX, 99]
    calls.back.set()
    assert await next_one == "accepted"
    calls.away.clear()
    assert await calls.tell("ann") == "accepted"


async def test_caller_cancellation_cancels_call(calls: Calls):
    for number in range(COUNT_MAX):
        await calls.tell("ann", number)
    waiting = asyncio.ensure_future(calls.tell("ann"))
    await until(lambda: len(calls.began) > COUNT_MAX)

    waiting.cancel()

    await until(lambda: len(calls.stored._tasks) == COUNT_MAX)


async def test_failed_or_orphaned_call_is_dead_lettered(calls: Calls):
    await calls.tell("ann", 1)
    calls.error = NoMemberForKindError("no member hosts it")
    calls.back.set()
    await until(lambda: calls.lost)
    calls.back.clear()
    await calls.tell("ann", 2)

    await calls.stored.close(0.01)

    assert [(letter.target.id, letter.message) for letter in calls.lost] == [
        ("@place/user/ann", 1),
        ("@place/user/ann", 2),
    ]
