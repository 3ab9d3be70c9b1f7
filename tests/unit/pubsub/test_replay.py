"""Readers of a persistent topic: where they start, and what they report as missing."""

import asyncio
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from dbgrains import Cluster, ClusterIdentity, TopicGap, Topics
from dbgrains.errors import (
    AccessDeniedError,
    ConnectionLostError,
    StorageCorruptError,
)
from dbgrains.pubsub.messages import KeptMessages
from dbgrains.pubsub.persistence.replay import replay
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.wire.pubsub_pb2 import ReadKept
from tests.simulation.support.operator_events import logged
from tests.support.topics import (
    Number,
    user_kind,
)
from tests.support.waiting import until
from tests.unit.pubsub.persistent import KEEP, keeping, numbers


async def test_reader_resumes_at_position_or_time():
    async with keeping() as cluster:
        publisher = cluster.publisher()
        await publisher.publish_batch("room/7", [Number(number) for number in range(10)])
        await asyncio.sleep(0.002)
        later = datetime.fromtimestamp(int(time.time() * 1000) / 1000, UTC)
        await publisher.publish("room/7", Number(10))

        found = await numbers(cluster, "room/7", 11, start="first")
        rest = await numbers(cluster, "room/7", 7, after=found[3].position)
        resumed = await numbers(cluster, "room/7", 7, start="first", after=found[3].position)
        since = await numbers(cluster, "room/7", 1, start=later)
        reading = asyncio.create_task(numbers(cluster, "room/7", 1))
        await asyncio.sleep(0.01)
        await publisher.publish("room/7", Number(11))

        assert [message.value for message in found] == [Number(number) for number in range(11)]
        assert rest == resumed == found[4:]
        assert since == found[10:]
        assert later - timedelta(seconds=5) < found[0].at < later <= found[10].at
        assert [message.value for message in await reading] == [Number(11)]


async def test_reader_continues_after_timeout():
    async with keeping() as cluster:
        messages = cluster.messages("kept", start="first")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(messages), 0.01)

        await cluster.publisher().publish_batch("kept", [Number(1), Number(2)])

        async with asyncio.timeout(10):
            assert [(await anext(messages)).value for _ in range(2)] == [Number(1), Number(2)]


async def test_tailing_reader_survives_topic_crash(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.pubsub.persistence.replay.RETRY_S", 0)
    answers = [KeptMessages([], "7-3"), ConnectionLostError("the member was killed"), AccessDeniedError("enough")]
    starts: list[str] = []

    class Requests:
        """The cluster, as a reader uses it."""

        async def request(self, topic: str, kind: str, question: ReadKept, timeout: float) -> KeptMessages:
            starts.append(question.start)
            answer = answers.pop(0)
            if isinstance(answer, Exception):
                raise answer
            return answer

    pages = replay(Requests(), "kept", "", None, lambda _: None)
    assert await anext(pages) == [Position(7, 3)]
    with pytest.raises(AccessDeniedError):
        await anext(pages)

    assert starts == ["", "7-3", "7-3"]


async def test_future_reader_gets_position_first():
    asked = []

    class Requests:
        async def request(self, topic, kind, question, timeout_s):
            asked.append((question.start, question.wait_ms > 0))
            if len(asked) == 2:
                raise AccessDeniedError("enough")
            return KeptMessages([], "1-5")

    with pytest.raises(AccessDeniedError):
        await anext(replay(Requests(), "kept", "@99999999999999", None, print))

    assert asked == [("@99999999999999", False), ("1-5", True)]


async def test_reader_waits_after_all_expired(monkeypatch: pytest.MonkeyPatch):
    store, ada = MemorySubscriberStore(), ClusterIdentity("user", "ada")
    async with keeping(store, kinds=[user_kind({})]) as cluster:
        await cluster.subscribe("kept", ada, guarantee="at_most_once")
        await cluster.publisher().publish("kept", Number(0), wait_for="delivered")
    store.log.forget("kept")  # as Redis does
    async with keeping(store, kinds=[user_kind({})]) as cluster:
        read, reads = store.log.read, list[Any]()

        async def counting(*where: Any) -> Any:
            reads.append(where)
            return await read(*where)

        monkeypatch.setattr(store.log, "read", counting)
        await cluster.subscribe("kept", ada, guarantee="at_most_once")
        before_all = f"{cluster.pubsub._runtime.dispatchers['kept'].log.epoch}-0"
        reading = asyncio.create_task(numbers(cluster, "kept", 1, after=before_all))
        await until(lambda: reads)
        for _ in range(100):
            await asyncio.sleep(0)
        await cluster.publisher().publish("kept", Number(1))

        assert [message.value for message in await reading] == [Number(1)]
        assert len(reads) <= 2  # one for the subscriber, one for the reader


async def test_corrupt_messages_are_reported():
    store = MemorySubscriberStore()
    async with keeping(store) as cluster:
        await cluster.publisher().publish("kept", Number(0))
        cluster.pubsub._runtime.dispatchers["kept"].log._ring.clear()  # as after a restart
        batches = store.log._logs["kept"].batches
        batches[0] = replace(batches[0], data=b"\xff")

        with pytest.raises(StorageCorruptError, match="topic 'kept': "):
            await numbers(cluster, "kept", 1, start="first")


async def test_later_epoch_position_replays_all():
    async with keeping() as cluster:
        first = await cluster.publisher().publish("kept", Number(1))
        messages = cluster.messages("kept", after=f"{first.epoch + 1}-7")  # the database was restored from a backup

        async with asyncio.timeout(10):
            assert (await anext(messages)).value == Number(1)


@pytest.mark.slow
def test_reader_reports_expired_messages(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.pubsub.engine.persistent_log.RECENT_COUNT_MAX", 1)
    gaps: list[TopicGap] = []

    async def read_late(cluster: Cluster) -> None:
        cluster.system.event_stream.subscribe(TopicGap, gaps.append)
        await cluster.publisher().publish_batch("room/7", [1, 2, 3])
        (first,) = await numbers(cluster, "room/7", 1, start="first")
        await numbers(cluster, "room/7", 2, after=first.position)
        await asyncio.sleep(70)  # virtual time
        await cluster.publisher().publish("room/7", 4)
        await asyncio.sleep(10)
        left = await numbers(cluster, "room/7", 1, start="first")
        assert not gaps
        assert await numbers(cluster, "room/7", 1, after=first.position) == left

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a", offset_s=0)
        await member.process.run(read_late(member.cluster))

    with logged() as events:
        Simulation(Stage(kinds=lambda _: [], extensions=lambda _: [Topics(keep=KEEP)])).run(scenario)

    assert [(gap.subscriber, gap.sequence, gap.missing) for gap in gaps] == [("cluster.messages", 4, 2)]
    assert "topic messages missing" in events
