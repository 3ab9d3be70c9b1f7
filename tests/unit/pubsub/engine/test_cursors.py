"""The stored positions from which the subscribers of a persistent topic resume."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from dbgrains import Cluster, ClusterIdentity, Grain, TopicMessage, Topics
from dbgrains.config import TopicsConfig
from dbgrains.errors import (
    StorageConfigError,
)
from dbgrains.pubsub.engine.cursor_history import FEW_CURSORS, PAUSE_S, CursorHistory
from dbgrains.pubsub.message_log import Changed
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.simulation import start_members
from tests.support.topics import (
    QUICK,
    Collector,
    Number,
    subscribe_as_stored,
    user_kind,
)
from tests.support.waiting import until
from tests.unit.pubsub.persistent import KEEP, keeping, numbers


async def test_subscribers_resume_after_reactivation():
    store, inbox = MemorySubscriberStore(), dict[str, list[Any]]()
    async with keeping(store, kinds=[user_kind(inbox)]) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"), guarantee="at_least_once", start="first")
        await cluster.publisher().publish_batch("kept", [Number(0), Number(1)], wait_for="delivered")
    async with keeping(store, kinds=[user_kind(inbox)]) as cluster:
        result = await cluster.publisher().publish("kept", Number(2), wait_for="delivered")

        assert result.sequence == 3
        assert [message for message, _ in inbox["ada"]] == [Number(0), Number(1), Number(2)]


@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_enabling_keep_replays_nothing_older(guarantee):
    store, inbox = MemorySubscriberStore(), {}
    async with keeping(store) as cluster:
        await cluster.publisher().publish("kept", Number(0))
    async with Cluster("kept", kinds=[user_kind(inbox)], extensions=[Topics(store, QUICK)]) as cluster:
        await subscribe_as_stored(cluster, "kept", ClusterIdentity("user", "ada"), guarantee=guarantee)
    async with keeping(store) as cluster:  # no member hosts the subscriber
        await numbers(cluster, "kept", 1, start="first")
        assert "grain:user/ada" in await store.log.positions("kept")
    async with keeping(store, kinds=[user_kind(inbox)]) as cluster:
        await cluster.publisher().publish("kept", Number(1), wait_for="delivered")

    assert [message for message, _ in inbox["ada"]] == [Number(1)]


async def test_restored_subscribers_regain_positions():
    store = MemorySubscriberStore()
    async with keeping(store, kinds=[user_kind({})]) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"), guarantee="at_least_once")
        store.forget("kept")
        assert not await store.log.positions("kept")

        await cluster.pubsub._runtime.topics["kept"].writer.reconcile()

        assert "grain:user/ada" in await store.log.positions("kept")


async def test_subscribing_reads_no_other_positions():
    store = MemorySubscriberStore()
    async with keeping(store, kinds=[user_kind({})]) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"))

        with patch.object(store.log, "positions", wraps=store.log.positions) as read:
            await cluster.subscribe("kept", ClusterIdentity("user", "bob"))

        assert read.call_count == 0
        assert "grain:user/bob" in await store.log.positions("kept")


async def test_unsubscribing_reads_no_other_positions():
    store = MemorySubscriberStore()
    async with keeping(store, kinds=[user_kind({})]) as cluster:
        for name in ("ada", "bob"):
            await cluster.subscribe("kept", ClusterIdentity("user", name))

        with patch.object(store.log, "positions", wraps=store.log.positions) as read:
            await cluster.unsubscribe("kept", ClusterIdentity("user", "bob"))
            await cluster.pubsub._runtime.dispatchers["kept"].log.cursors.committed()

        assert read.call_count == 0
        assert [key for key in await store.log.positions("kept") if "bob" in key] == []


@pytest.mark.parametrize("change", [{"new": Position(1, 0)}, {"2": None}], ids=["new", "deleted"])
def test_new_or_deleted_cursor_does_not_end_pause(change):
    now, moved = 0.0, Position(1, 1)
    history = CursorHistory(lambda: now)
    history.confirm({str(number): Position(1, 0) for number in range(FEW_CURSORS + 2)}, now)
    assert not history.needs_comparison({"0": moved})

    now += 2 * PAUSE_S
    assert not history.needs_comparison(change)
    history.confirm(change, now)

    assert history.needs_comparison({"0": moved})
    assert history.needs_comparison({"newer": moved, "3": None, "0": moved})
    history.confirm({"0": moved}, now)
    assert not history.needs_comparison({"1": moved})


async def test_quick_resubscribe_has_no_duplicates():
    inbox, ada = dict[str, list[Any]](), ClusterIdentity("user", "ada")
    async with keeping(kinds=[user_kind(inbox)]) as cluster:
        await cluster.subscribe("kept", ada, guarantee="at_most_once")
        await cluster.publisher().publish_batch("kept", [Number(0), Number(1)], wait_for="delivered")

        await asyncio.gather(cluster.unsubscribe("kept", ada), cluster.subscribe("kept", ada, guarantee="at_most_once"))
        await cluster.publisher().publish("kept", Number(2), wait_for="delivered")

        assert [message for message, _ in inbox["ada"]] == [Number(0), Number(1), Number(2)]


async def test_unsubscribe_does_not_await_other_positions(monkeypatch: pytest.MonkeyPatch):
    store = MemorySubscriberStore()
    async with keeping(store) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"), guarantee="at_most_once")
        dispatcher, move, saving = cluster.pubsub._runtime.dispatchers["kept"], store.log.move, asyncio.Event()

        async def moving_on(*positions: Any) -> Changed:
            saving.set()
            await asyncio.sleep(0.01)
            dispatcher.log.commit("grain:user/eve", Position(0, 0))  # the subscriber has since handled more
            return await move(*positions)

        monkeypatch.setattr(store.log, "move", moving_on)
        dispatcher.log.commit("grain:user/eve", Position(0, 0))
        await saving.wait()

        assert await cluster.unsubscribe("kept", ClusterIdentity("user", "ada"), timeout=5)


async def test_takeover_stops_position_writes(caplog: pytest.LogCaptureFixture):
    async with keeping() as cluster:
        await cluster.subscribe("kept", Collector(), guarantee="at_least_once")
        await cluster.publisher().publish("kept", Number(0), wait_for="delivered")
        dispatcher = cluster.pubsub._runtime.dispatchers["kept"]
        await asyncio.sleep(0)
        assert dispatcher.log.cursors._uncommitted

        dispatcher.log.close()

        stored = await dispatcher.log.store.positions("kept")
        await dispatcher.log.committed()
        assert await dispatcher.log.store.positions("kept") == stored
        assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_failed_position_write_is_logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    store, collector = MemorySubscriberStore(), Collector()
    async with keeping(store) as cluster:
        await cluster.subscribe("kept", collector)
        move = store.log.move

        async def refuse(*positions: Any) -> Changed:
            raise StorageConfigError("no permission to write positions")

        monkeypatch.setattr(store.log, "move", refuse)
        await cluster.publisher().publish("kept", Number(0))

        await until(lambda: "no permission to write positions" in caplog.text)
        assert not collector.count
        monkeypatch.setattr(store.log, "move", move)
        await until(lambda: collector.count == 1)


async def test_subscribe_during_stop_replays_nothing(monkeypatch):
    store = MemorySubscriberStore()
    change, is_changing, may_change = store.change, asyncio.Event(), asyncio.Event()

    async def slow_change(*arguments: Any) -> Changed:
        is_changing.set()
        await may_change.wait()
        return await change(*arguments)

    async with keeping(store) as cluster:
        publisher, first, second = cluster.publisher(), Collector(), Collector()
        await publisher.publish("kept", Number(0))
        topics = cluster.pubsub._runtime.topics
        monkeypatch.setattr(store, "change", slow_change)
        subscribing = [asyncio.create_task(cluster.subscribe("kept", first))]
        await is_changing.wait()
        subscribing.append(asyncio.create_task(cluster.subscribe("kept", second)))
        await until(lambda: topics["kept"].writer._queue)
        topics["kept"]._cell.deactivate()
        await until(lambda: "kept" not in topics)
        may_change.set()
        await asyncio.gather(*subscribing)

        await publisher.publish("kept", Number(1), wait_for="delivered")

        assert first.messages == second.messages == [Number(1)]


async def test_subscriber_stored_during_stop_gets_replay(monkeypatch):
    store, collector = MemorySubscriberStore(), Collector()
    change = store.change

    async def change_and_end(*arguments: Any) -> Changed:
        monkeypatch.undo()
        changed = await change(*arguments)
        cluster.pubsub._runtime.topics["kept"]._cell.deactivate()
        await until(lambda: not cluster.pubsub.statistics().topics)
        return changed

    async with keeping(store) as cluster:
        await cluster.publisher().publish("kept", Number(0))
        monkeypatch.setattr(store, "change", change_and_end)

        await cluster.subscribe("kept", collector, start="first")

        await until(lambda: collector.messages)
        assert collector.messages == [Number(0)]


@pytest.mark.slow
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
@pytest.mark.parametrize("is_grain", [False, True])
def test_resubscribe_at_position_has_no_duplicates(guarantee: Any, is_grain: bool):
    got = list[int]()

    async def handle(context: Any, cluster: Any, subscriber: Any) -> None:
        origin = TopicMessage.of(context)
        assert origin is not None
        await asyncio.sleep(0.005)
        got.append(origin.sequence)
        if len(got) == 20:
            await cluster.unsubscribe("kept", subscriber)
            await cluster.subscribe("kept", subscriber, guarantee=guarantee, start=origin.position)

    class Resuming(Grain):
        async def on_receive(self, number: int) -> None:
            await handle(self.context, self.context.cluster, self)

    async def scenario(sim: Simulation) -> int:
        members = await start_members(sim, "abc")
        run, cluster = members[0].process.run, members[0].cluster

        async def function(context: Any) -> None:
            await handle(context, cluster, function)

        await run(
            cluster.subscribe("kept", cluster.grain(Resuming, "ada") if is_grain else function, guarantee=guarantee)
        )
        await run(cluster.publisher().publish_batch("kept", range(200)))
        await sim.sleep(10)
        return sum(member.cluster.pubsub.statistics().failed for member in members)

    config = TopicsConfig(deliveries_max=1)
    failed = Simulation(Stage(kinds=lambda _: [Resuming], extensions=lambda _: [Topics(None, config, keep=KEEP)])).run(
        scenario
    )

    assert (got, failed) == (list(range(1, 201)), 0)


@pytest.mark.parametrize("was_subscribed", [False, True])
async def test_start_survives_concurrent_change(was_subscribed: bool):
    inbox: dict[str, list[Any]] = {}
    ada = ClusterIdentity("user", "ada")
    async with keeping(kinds=[user_kind(inbox)]) as cluster:
        await cluster.publisher().publish("kept", Number(1))
        if was_subscribed:
            await cluster.subscribe("kept", ada, guarantee="at_most_once")
            await asyncio.gather(cluster.unsubscribe("kept", ada), cluster.subscribe("kept", ada, start="first"))
        else:
            await asyncio.gather(
                cluster.subscribe("kept", ada, start="first"), cluster.subscribe("kept", ada, guarantee="at_most_once")
            )

        await cluster.publisher().publish("kept", Number(2), wait_for="delivered")

        assert [message for message, _ in inbox["ada"]] == [Number(1), Number(2)]
