"""The record of a turn lasts exactly as long as the turn, whichever tasks and callbacks take part in it."""

import asyncio
from contextlib import suppress

import pytest

from dbgrains import Cluster, ClusterKind, Grain, GrainError, NoReplyError, Props, RequestError, StorageUnavailableError


async def test_callback_error_is_not_retryable():
    def fail(_):
        raise StorageUnavailableError("busy")

    class Waiter(Grain):
        async def on_receive(self, message):
            self.context.reenter_after(asyncio.sleep(0), fail)

    async with Cluster("turns", kinds=[Waiter]) as cluster:
        with pytest.raises(GrainError, match="busy") as caught:
            await cluster.request("a", "waiter", "go")

    assert not caught.value.retryable


async def test_effects_are_tracked_per_message():
    async def receive(context):
        await asyncio.sleep(0)
        if context.message == "send":
            context.timers.send_once(3600, context.self, "tick")
        raise StorageUnavailableError("busy")

    kind = ClusterKind("plain", Props.from_function(receive, messages_only=True))
    async with Cluster("turns", kinds=[kind]) as cluster:
        with pytest.raises(RequestError) as with_effect:
            await cluster.request("a", "plain", "send")
        with pytest.raises(RequestError) as without_effect:
            await cluster.request("a", "plain", "read")

    assert not with_effect.value.retryable
    assert without_effect.value.retryable


def within(middleware, cls):
    kind = cls.kind()
    kind.props = kind.props.with_receive_middleware(middleware)
    return kind


class Echo(Grain):
    async def echo(self) -> None:
        await asyncio.sleep(0)

    async def call_back(self) -> None:
        await self.context.cluster.request("a", "echo", "hello")


async def test_cycle_through_middleware_is_detected_after_its_method():
    async def call_afterwards(context, following):
        reply = await following(context)
        if context.identity == "a" and context.name_of(context.message) == "echo":
            await context.grain(Echo, "b").call_back()
        return reply

    async with Cluster("turns", kinds=[within(call_afterwards, Echo)]) as cluster:
        with pytest.raises(RequestError, match="waits for this call"):
            await cluster.grain(Echo, "a").echo()


async def test_method_that_middleware_leaves_running_keeps_its_turn():
    may_continue, has_continued = asyncio.Event(), asyncio.Event()
    turns = []

    class Slow(Grain):
        async def work(self) -> None:
            await may_continue.wait()
            turns.append(self.context.current_turn())
            has_continued.set()

    async def give_up(context, following):
        if context.name_of(context.message) != "work":
            return await following(context)
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.shield(following(context))
        return None

    async with Cluster("turns", kinds=[within(give_up, Slow)]) as cluster:
        with pytest.raises(NoReplyError):
            await cluster.grain(Slow, "a").work()
        may_continue.set()
        await has_continued.wait()

    assert [turn and turn.method for turn in turns] == ["work"]
