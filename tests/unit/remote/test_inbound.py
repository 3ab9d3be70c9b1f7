"""Frames that arrive faster than they are handled."""

import asyncio
from itertools import pairwise

import pytest

from dbgrains import Cluster
from dbgrains.actor.context import Context
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.props import Props
from dbgrains.backends.memory.membership import InMemoryAgent, InMemoryProvider
from dbgrains.concurrency.time_slice import SLICE_S
from dbgrains.config import RemoteConfig
from dbgrains.core.grains.kind import ClusterKind
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.remote.inbound import FRAME_S
from tests.integration.support.actor_grains import Say
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_burst_yields_to_event_loop():
    handled = 0

    def receive(context: Context) -> object:
        nonlocal handled
        if not isinstance(context.message, Say):
            return None
        handled += 1
        until = context.system.stopwatch() + SLICE_S / 100  # the work of a real grain
        while context.system.stopwatch() < until:
            pass
        return context.message.word

    def cluster(*, client: bool) -> Cluster:
        return Cluster(
            "test", kinds=[ClusterKind("kind", Props.from_function(receive))], messages=[Say], client=client,
            provider=InMemoryProvider(agent), lookup=ConsistentHashIdentityLookup(),
            remote=RemoteConfig.bind_to_localhost(),
        )  # fmt: skip

    agent = InMemoryAgent()
    async with cluster(client=False), cluster(client=True) as client:
        assert await client.request("x", "kind", Say("first")) == "first"
        calls = [asyncio.create_task(client.request("x", "kind", Say("more"))) for _ in range(5_000)]
        after_each_iteration = [handled]
        while not all(call.done() for call in calls):
            await asyncio.sleep(0)
            after_each_iteration.append(handled)

    steps = [after - before for before, after in pairwise(after_each_iteration)]
    assert max(steps) <= 3 * RemoteConfig().frame_count_max


async def test_slow_turns_yield_and_fill_no_mailbox(peers):
    a, b = await peers.start("a"), await peers.start("b")
    handled = []

    def receive(context):
        if isinstance(context.message, int):
            handled.append((context.message, context.headers["number"]))
            until = context.system.stopwatch() + FRAME_S / 10
            while context.system.stopwatch() < until:
                pass

    slow = b.system.root.spawn(Props.from_function(receive).with_mailbox(bounded(5)))
    for number in range(60):
        a.system.root.send(slow, number, headers={"number": str(number)})
    after_each_iteration = [0]
    async with asyncio.timeout(10):
        while len(handled) < 60:
            await asyncio.sleep(0)
            after_each_iteration.append(len(handled))

    assert handled == [(number, str(number)) for number in range(60)]
    assert max(after - before for before, after in pairwise(after_each_iteration)) < 20


async def test_delivery_survives_unwritable_replies(peers):
    a, b = await peers.start("a"), await peers.start("b")
    handled = []

    def receive(context):
        if isinstance(context.message, int):
            if not handled:
                peers.network.cut("a", "b")
            handled.append(context.message)
            over_at = context.system.stopwatch() + FRAME_S / 5
            while context.system.stopwatch() < over_at:
                pass
            return "done"
        return None

    slow = b.spawn("slow", receive)
    a.ask(slow, 0)
    for number in range(1, 20):
        a.system.root.send(slow, number)

    await until(lambda: len(handled) == 20)
