"""Topics and outbox calls while a member joins or leaves."""

import asyncio
from dataclasses import replace
from datetime import timedelta

import pytest

from dbgrains import Cluster, ClusterConfig, ClusterIdentity, Grain, NoMemberForKindError, Reminders, Topics, oneway
from dbgrains.core.activation.lifecycle.drain import STOPPING_MAX
from dbgrains.pubsub.message_log import MemoryMessageLog
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.testing.redis_server import RedisServer
from dbgrains.testing.waiting import until

pytestmark = pytest.mark.thorough


async def test_lagging_topic_survives_slow_shutdown():
    got, has_left = set(), asyncio.Event()

    class Session(Grain):
        async def on_stopping(self) -> None:
            await asyncio.sleep(0.3)

    class Billing(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0 if has_left.is_set() else 0.1)
            got.add(number)

    keep = {"orders": timedelta(days=1)}
    async with cluster_of(1, kinds=[Session, Billing], extensions=lambda: [Topics(keep=keep)]) as cluster:
        old = cluster.members[0]
        for number in range(STOPPING_MAX + 1):  # so the topic stops after the others are notified of the leave
            await old.get(str(number), "session")
        await old.subscribe("orders", ClusterIdentity("billing", "one"), guarantee="at_least_once")
        new = await cluster.add_member()
        await cluster.agreed()
        await new.publisher().publish_batch("orders", range(200))

        await cluster.leave(old)
        has_left.set()

        await until(lambda: len(got) == 200)


async def test_topic_started_during_shutdown_moves(monkeypatch: pytest.MonkeyPatch):
    got, is_starting, has_looked, has_left = [], asyncio.Event(), asyncio.Event(), asyncio.Event()

    class Billing(Grain):
        async def on_receive(self, number: int) -> None:
            await has_left.wait()
            got.append(number)

    note_active, active = MemoryMessageLog.note_active, MemoryMessageLog.active

    async def note_after_the_look(log: MemoryMessageLog, topic: str, is_active: bool) -> None:
        is_starting.set()
        await has_looked.wait()
        await note_active(log, topic, is_active)

    async def look(log: MemoryMessageLog) -> list[str]:
        found = await active(log)
        has_looked.set()
        return found

    keep = {"orders": timedelta(days=1)}
    async with cluster_of(1, kinds=[Billing], client=True, extensions=lambda: [Topics(keep=keep)]) as cluster:
        first = cluster.members[0]
        await first.subscribe("orders", ClusterIdentity("billing", "one"), guarantee="at_least_once")
        await cluster.leave(first)  # so the topic is not active
        old = await cluster.add_member()
        await cluster.agreed()
        monkeypatch.setattr(MemoryMessageLog, "note_active", note_after_the_look)
        publishing = asyncio.create_task(cluster.client.publisher().publish_batch("orders", range(200)))
        await is_starting.wait()
        await cluster.add_member()
        await cluster.agreed()
        monkeypatch.setattr(MemoryMessageLog, "active", look)

        await cluster.leave(old)
        has_left.set()

        assert (await publishing).accepted == 200
        await until(lambda: len(set(got)) == 200)


async def test_leaving_last_member_sees_newcomer():
    is_stopping, may_end = asyncio.Event(), asyncio.Event()

    class Session(Grain):
        async def on_stopping(self) -> None:
            is_stopping.set()
            await may_end.wait()

    async with cluster_of(
        1, kinds=[Session], config=replace(ClusterConfig.for_tests(), shutdown_timeout_s=30)
    ) as cluster:
        old = cluster.members[0]
        await old.get("one", "session")
        leaving = asyncio.create_task(cluster.leave(old))
        await is_stopping.wait()

        new = await cluster.add_member()
        try:
            await until(lambda: new.member_id in {member.id for member in old.members})
        finally:
            may_end.set()
            await leaving


async def test_topics_work_during_extension_start():
    class Greeter:
        async def start(self, cluster):
            self.result = await cluster.publisher().publish("news", "hello", timeout=20)

        async def stop(self):
            pass

    with RedisServer() as redis:
        async with Cluster("shop", redis=redis.url, extensions=[greeter := Greeter()]):
            assert greeter.result.accepted == 1


async def test_outbox_error_without_members_is_transient():
    class Order(Grain):
        async def ship(self) -> None:
            pass

    async with cluster_of(1, kinds=[Order], client=True, extensions=lambda: [Reminders()]) as cluster:
        client = cluster.client
        await cluster.leave(cluster.members[0])
        await until(lambda: not client.members)

        with pytest.raises(NoMemberForKindError, match="was not stored"):
            await client.outbox.call(client.grain(Order, "4711").ship)


async def test_busy_grains_stop_concurrently():
    may_end = asyncio.Event()

    class Worker(Grain):
        @oneway
        async def job(self) -> None:
            await may_end.wait()

    config = replace(ClusterConfig.for_tests(), shutdown_timeout_s=30)
    async with cluster_of(1, kinds=[Worker], config=config) as cluster:
        old = cluster.members[0]
        for name in range(STOPPING_MAX + 20):
            await old.grain(Worker, str(name)).job()
        await cluster.add_member()
        active = old._running_node("test").activator.kinds["worker"].active
        leaving = asyncio.create_task(cluster.leave(old))

        try:
            await until(lambda: not active)
        finally:
            may_end.set()
            await leaving
