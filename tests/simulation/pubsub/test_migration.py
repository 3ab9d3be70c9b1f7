"""Waiting publishers and lagging subscribers when their topic moves gracefully to another member."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import BatchingProducerConfig, ClusterConfig, ClusterIdentity, Grain, RemoteConfig, TopicMessage, Topics
from dbgrains.errors import DeliveryFailedError
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.subscriber.subscription_client import SubscriptionClient
from dbgrains.pubsub.subscription import Guarantee
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members, start_with_client
from tests.support.topics import subscribe_as_stored

COUNT = 500

both_kinds = pytest.mark.parametrize("is_kept", [False, True])


class MovingTopic:
    """Three members, a client, and a subscribed grain that needs `work_s` for each message."""

    def __init__(self, *, is_kept: bool, work_s: float = 0.02, guarantee: Guarantee = "at_most_once") -> None:
        self.got: list[int] = []
        self.after_work: Callable[[Any, int], None] = lambda context, number: None
        self._guarantee: Guarantee = guarantee
        moving = self

        class User(Grain):
            async def on_receive(self, number: int) -> None:
                await asyncio.sleep(work_s)
                moving.after_work(self.context, number)
                moving.got.append(number)

        keep = {"news": timedelta(days=1)} if is_kept else {}
        self.stage = Stage(kinds=lambda _: [User], extensions=lambda _: [Topics(keep=keep)])

    def run(self, seed: int, scenario: Callable[[Simulation], Awaitable[Any]], *, is_together: bool = False) -> Any:
        async def whole(sim: Simulation) -> Any:
            members = await start_members(sim, "abc")
            self.client = client = await sim.add_client("client")
            self.publisher = client.cluster.publisher()
            await client.process.run(client.cluster.get("news", TOPIC_KIND))
            self.home: Any = sim.owner("news", TOPIC_KIND)
            for name in map(str, range(100)):
                await client.process.run(client.cluster.get(name, "user"))
                self.user_home: Any = sim.owner(name, "user")
                if (self.user_home is self.home) == is_together:
                    break
            self.user = ClusterIdentity("user", name)
            await client.process.run(subscribe_as_stored(client.cluster, "news", self.user, guarantee=self._guarantee))
            result = await scenario(sim)
            await sim.sleep(30)
            self.failed = sum(member.cluster.pubsub.statistics().failed for member in members)
            return result

        return Simulation(self.stage, seed=seed).run(whole)

    async def end_topic(self, sim: Simulation, how: str) -> None:
        if how == "leaves":
            await self.home.leave()
        else:
            dispatcher = self.home.cluster.pubsub._runtime.dispatchers["news"]
            self.home.process.loop.call_soon(self.home.active(TOPIC_KIND)["news"].deactivate)
            await sim.until(lambda: dispatcher.log.is_closed, 10)

    async def fall_behind(self, sim: Simulation, how: str = "leaves") -> None:
        """Publish more than the grain can handle before the topic stops, and deactivate the topic."""
        await self.client.process.run(self.publisher.publish_batch("news", range(COUNT)))
        await sim.sleep(0.1)
        await self.end_topic(sim, how)


@pytest.mark.thorough
@both_kinds
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
@pytest.mark.parametrize("how", ["leaves", "deactivates"])
def test_slow_subscriber_causes_no_republish(seed: int, how: str, guarantee: Guarantee, is_kept: bool):
    moving = MovingTopic(is_kept=is_kept, guarantee=guarantee)

    async def produce() -> list[Any]:
        config = BatchingProducerConfig(wait_for="delivered")
        async with moving.client.cluster.batching_producer("news", config) as producer:
            return await asyncio.gather(*map(producer.produce, range(COUNT)), return_exceptions=True)

    async def scenario(sim: Simulation) -> Any:
        producing = moving.client.spawn(produce())
        await sim.sleep(0.1)
        await moving.end_topic(sim, how)
        await sim.until(producing.done, 60)
        return producing.result()[0]

    error = moving.run(seed, scenario)

    assert isinstance(error, DeliveryFailedError)
    assert error.result is not None
    assert (error.result.accepted, error.result.failed) == (COUNT, 1)
    assert error.result.failures[0].subscriber == f"grain:user/{moving.user.identity}"
    assert moving.got == list(range(COUNT))


@pytest.mark.thorough
@both_kinds
def test_move_is_transparent_to_keyed_publishers(seed: int, is_kept: bool):
    moving = MovingTopic(is_kept=is_kept, work_s=0.005, guarantee="at_least_once")

    async def publish(first: int) -> int:
        failed = 0
        for number in range(first, COUNT, 10):
            await asyncio.sleep(first / 1000)
            result = await moving.publisher.publish("news", number, wait_for="delivered", idempotency_key=str(number))
            failed += result.failed
        return failed

    async def scenario(sim: Simulation) -> int:
        publishers = [moving.client.spawn(publish(first)) for first in range(10)]
        await sim.sleep(0.1)
        await moving.home.leave()
        await sim.until(lambda: all(one.done() for one in publishers), 60)
        return sum(one.result() for one in publishers)

    assert moving.run(seed, scenario) == 0
    assert sorted(moving.got) == list(range(COUNT))


@pytest.mark.thorough
def test_next_activation_delivers_retained_backlog(seed: int):
    moving = MovingTopic(is_kept=True)

    async def scenario(sim: Simulation) -> None:
        for numbers in (range(10), range(10, COUNT), [COUNT]):  # the last two are read together
            moving.client.spawn(moving.publisher.publish_batch("news", numbers, wait_for="delivered"))
            await sim.sleep(0.05)
        await sim.until(lambda: len(moving.got) > 10, 10)
        await moving.home.leave()
        await sim.sleep(30)
        await moving.client.process.run(moving.publisher.publish("news", COUNT + 1))

    moving.run(seed, scenario)

    assert moving.got == list(range(COUNT + 2))


@pytest.mark.thorough
@both_kinds
def test_backlog_handled_after_move_is_not_loss(seed: int, is_kept: bool):
    moving = MovingTopic(is_kept=is_kept)

    moving.run(seed, moving.fall_behind)

    assert (moving.got, moving.failed) == (list(range(COUNT)), 0)


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("is_together", thorough_after_first([False, True]))
def test_rolling_restart_reports_lost_backlog(
    seed: int, is_together: bool, is_kept: bool, caplog: pytest.LogCaptureFixture
):
    moving = MovingTopic(is_kept=is_kept)

    async def scenario(sim: Simulation) -> None:
        await moving.fall_behind(sim, "deactivates" if is_together else "leaves")
        await moving.user_home.leave()

    moving.run(seed, scenario, is_together=is_together)

    (line,) = [one.getMessage() for one in caplog.records if "topic messages not delivered" in one.getMessage()]
    assert moving.failed == COUNT - len(moving.got) > 0
    assert all(part in line for part in ("topic='news'", f"user/{moving.user.identity}", f"count={moving.failed}"))


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("mishap", thorough_after_first(["raises", "deactivates"]))
def test_loss_after_move_is_counted(seed: int, mishap: str, is_kept: bool):
    moving = MovingTopic(is_kept=is_kept)

    def after_work(context: Any, number: int) -> None:
        if number in (5, 400) and mishap == "raises":
            raise ValueError("cannot bear it")
        if number == 400:
            context.deactivate()

    moving.after_work = after_work

    moving.run(seed, moving.fall_behind)

    assert moving.failed == COUNT - len(moving.got) > 0


@pytest.mark.thorough
@both_kinds
def test_loss_during_move_is_counted_once(seed: int, is_kept: bool):
    moving = MovingTopic(is_kept=is_kept, work_s=1.0)

    def after_work(context: Any, number: int) -> None:
        raise ValueError("cannot bear it")

    async def scenario(sim: Simulation) -> None:
        moving.home.cluster.pubsub._runtime.delivery._on_report = lambda report: None  # each comes too late
        await moving.client.process.run(moving.publisher.publish("news", 1))
        await sim.sleep(0.1)
        await moving.end_topic(sim, "deactivates")

    moving.after_work = after_work

    moving.run(seed, scenario)

    assert moving.failed == 1


@pytest.mark.gate
def test_lagging_subscriber_sees_no_gap(seed: int):
    moving, numbers = MovingTopic(is_kept=False), list[int]()
    moving.stage = replace(moving.stage, config=ClusterConfig())  # a stopping topic gets its full timeout
    moving.after_work = lambda context, _: numbers.append(TopicMessage.of(context).sequence)

    async def scenario(sim: Simulation) -> None:
        await moving.fall_behind(sim)
        await moving.client.process.run(moving.publisher.publish("news", COUNT))

    moving.run(seed, scenario)

    assert numbers == list(range(1, COUNT + 2))
    assert moving.user_home.cluster.pubsub.statistics().gaps == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", thorough_after_first(range(2)))
@pytest.mark.parametrize("guarantee", thorough_after_first(["at_most_once", "at_least_once"]))
@pytest.mark.parametrize("unsubscribes", thorough_after_first([False, True]))
def test_resubscribing_grain_gets_messages(seed: int, guarantee: Guarantee, unsubscribes: bool):
    got = list[int]()

    class User(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(1.2)  # the topic is in its last turn by then
            await subscribe_as_stored(self.context.cluster, "news", self, guarantee=guarantee)

        async def on_receive(self, number: int) -> None:
            got.append(number)
            if unsubscribes and number == 3:
                await self.context.cluster.unsubscribe("news", self)

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, "abcd")
        run, cluster = client.process.run, client.cluster
        await run(subscribe_as_stored(cluster, "news", cluster.grain(User, "x"), guarantee=guarantee))
        await run(cluster.publisher().publish_batch("news", [1, 2, 3]))
        home: Any = sim.owner("news", TOPIC_KIND)
        await home.leave()
        await sim.sleep(10)
        await run(cluster.publisher().publish("news", 4, wait_for="delivered"))

    stage = Stage(kinds=lambda _: [User], extensions=lambda _: [Topics()], config=ClusterConfig(), links=RemoteConfig())
    Simulation(stage, seed=seed).run(scenario)

    assert got == ([1, 2, 3] if unsubscribes else [1, 2, 3, 4])


@pytest.mark.parametrize(
    ("first", "then"), [("at_most_once", None), ("at_most_once", "at_least_once"), ("at_least_once", "at_most_once")]
)
def test_late_subscribe_preserves_later_changes(
    first: Guarantee, then: Guarantee | None, monkeypatch: pytest.MonkeyPatch
):
    change, delays_s, seen = SubscriptionClient.send, [0.0, 1.0, 0.0], list[list[str]]()

    async def change_late(*arguments: Any) -> Any:
        await asyncio.sleep(delays_s.pop(0))
        return await change(*arguments)

    def note_guarantees(cluster: Any) -> None:
        seen.append([one.subscription.guarantee for one in cluster.pubsub.busiest(1, "")[0].subscribers.values()])

    class User(Grain):
        async def on_started(self) -> None:
            cluster = self.context.cluster
            await cluster.subscribe("news", self, guarantee=first)
            note_guarantees(cluster)
            await (cluster.subscribe("news", self, guarantee=then) if then else cluster.unsubscribe("news", self))

        async def on_receive(self, number: int) -> None: ...

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")
        await member.process.run(
            member.cluster.subscribe("news", ClusterIdentity("user", "ada"), guarantee="at_most_once")
        )
        await member.process.run(member.cluster.get("ada", "user"))
        await sim.sleep(5)
        note_guarantees(member.cluster)

    monkeypatch.setattr(SubscriptionClient, "send", change_late)
    Simulation(Stage(kinds=lambda _: [User], extensions=lambda _: [Topics()], config=ClusterConfig())).run(scenario)

    assert seen == [[first], [then] if then else []]
