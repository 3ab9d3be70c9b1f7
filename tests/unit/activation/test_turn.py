"""The record of a turn lasts exactly as long as the turn, whichever tasks and callbacks take part in it."""

from __future__ import annotations

import asyncio

import pytest

from dbgrains import Cluster, ClusterKind, Grain, GrainError, Props, RequestError, StorageUnavailableError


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
