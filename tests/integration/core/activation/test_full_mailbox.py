"""Messages that wait for capacity in a grain's mailbox."""

import asyncio

from dbgrains import Cluster, ClusterKind
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.props import Props
from tests.support.waiting import until


async def test_send_wait_reaches_next_activation():
    got = []

    async def receive(context):
        if context.message == "who":
            return context.self
        await asyncio.sleep(0)
        got.append(context.message)
        if context.message == 0:
            context.deactivate()
        return None

    props = Props.from_function(receive, messages_only=True).with_mailbox(bounded(2, "wait"))
    async with Cluster("shop", kinds=[ClusterKind("jobs", props)]) as cluster:
        pid = await cluster.request("1", "jobs", "who")
        await asyncio.gather(*(cluster.system.root.send_wait(pid, number) for number in range(10)))
        await until(lambda: len(got) + cluster.system.dead_letters.count >= 10)

    assert got == list(range(10))
