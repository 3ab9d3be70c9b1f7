"""Topics with slow subscribers, stores and notifications, in virtual time."""

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    Grain,
    MemorySubscriberStore,
    Props,
    TopicMessage,
    Topics,
)
from dbgrains.pubsub.runtime import TopicRuntime
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import run_on_member, topic_stage
from tests.support.topics import subscribe_as_stored


def position_in(context: Any) -> str:
    origin = TopicMessage.of(context)
    assert origin is not None
    return origin.position


@pytest.mark.slow
@pytest.mark.parametrize("seed", thorough_after_first(range(4)))
@pytest.mark.parametrize("forwards", thorough_after_first([False, True]))
def test_resubscribed_function_handles_messages_once(seed: int, forwards: bool):
    got, positions, has_begun = list[int](), list[str](), asyncio.Event()

    async def worker(context: Any) -> None:
        if isinstance(context.message, int):
            got.append(context.message)
            has_begun.set()
            await asyncio.sleep(0.005)

    async def work(cluster: Cluster) -> None:
        pid = cluster.system.root.spawn(Props.from_function(worker))

        async def handler(context: Any) -> None:
            positions.append(position_in(context))
            if forwards:
                context.forward(pid)
            else:
                await worker(context)

        await cluster.subscribe("kept", handler)
        await cluster.publisher().publish_batch("kept", range(200))
        await has_begun.wait()
        await cluster.unsubscribe("kept", handler)
        await cluster.subscribe("kept", handler, start=positions[-1])

    run_on_member(work, topic_stage(), seed=seed, members="abc", settle_s=20)

    assert got == list(range(200))


@pytest.mark.slow
def test_resuming_grain_needs_no_notice(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(TopicRuntime, "notify_unsubscribed", lambda *_: None)
    got = list[int]()

    class Resuming(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)
            if number == 3:
                await self.context.cluster.unsubscribe("kept", self)
                await self.context.cluster.subscribe("kept", self, start=position_in(self.context))

    async def work(cluster: Cluster) -> None:
        await cluster.subscribe("kept", cluster.grain(Resuming, "x"), guarantee="at_most_once")
        await cluster.publisher().publish_batch("kept", range(10))

    run_on_member(work, topic_stage(Resuming), members="abc", settle_s=20)

    assert got == list(range(10))


@pytest.mark.gate
def test_activation_waits_for_silent_store_once():
    class Silent(MemorySubscriberStore):
        async def find_missing(self, *arguments: Any) -> Any:
            await asyncio.Event().wait()

    class Listener(Grain):
        async def on_started(self) -> None:
            for number in range(10):
                await self.context.cluster.subscribe(f"news{number}", self, guarantee="at_most_once")

        async def on_receive(self, number: int) -> None: ...

    async def work(cluster: Cluster) -> float:
        began = cluster.system.now()
        await cluster.get("x", "listener")
        return cluster.system.now() - began

    assert run_on_member(work, topic_stage(Listener, store=Silent()), members="abc", settle_s=20) < 1


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_publisher_gets_overdue_count(seed: int, topic: str):
    async def handler(context: Any) -> None:
        await asyncio.sleep(12 if context.message == 1 else 0)

    async def work(cluster: Cluster) -> list[tuple[int, int]]:
        await cluster.subscribe(topic, handler)
        result = await cluster.publisher().publish_batch(topic, [0, 1, 2], wait_for="delivered")
        return [(one.count, one.overdue) for one in result.failures]

    assert run_on_member(work, topic_stage(), seed=seed, members="abc", settle_s=20) == [(2, 2)]


COUNT = 40


@pytest.mark.gate
def test_messages_do_not_overtake_waiting_call():
    got: list[int] = []

    class User(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.5)

        async def count(self) -> int:
            return len(got)

        async def on_receive(self, message: int) -> None:
            await asyncio.sleep(0.1)
            got.append(message)
            self.context.deactivate()

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member = await simulation.add_member("a")
        cluster, run = member.cluster, member.process.run
        ada = cluster.grain(User, "ada")

        async def count() -> int:
            return await ada.count()

        async def publish() -> None:
            await subscribe_as_stored(cluster, "news", ada, guarantee="at_least_once")
            for number in range(COUNT):
                await cluster.publisher().publish("news", number)

        call = member.spawn(count())
        await run(publish())
        await simulation.until(lambda: len(got) == COUNT, 120)
        assert call.result() == 0

    stage = Stage(kinds=lambda _: [User], config=ClusterConfig(), extensions=lambda _: [Topics()])
    Simulation(stage).run(scenario)

    assert got == list(range(COUNT))


@pytest.mark.parametrize("keep", [{}, {"news": timedelta(days=1)}])
def test_slow_activation_is_not_stuck(keep: dict[str, timedelta]):
    got: list[int] = []

    class User(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(7)

        async def on_receive(self, message: int) -> None:
            got.append(message)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member = await simulation.add_member("a")
        cluster, run = member.cluster, member.process.run
        await run(cluster.subscribe("news", cluster.grain(User, "ada"), guarantee="at_most_once"))
        member.spawn(cluster.get("ada", "user"))
        await simulation.sleep(0.1)
        await run(cluster.publisher().publish("news", 1, wait_for="delivered", timeout=20))

    Simulation(Stage(kinds=lambda _: [User], config=ClusterConfig(), extensions=lambda _: [Topics(keep=keep)])).run(
        scenario
    )

    assert got == [1]
