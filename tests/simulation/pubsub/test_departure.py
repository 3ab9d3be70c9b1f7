"""A member leaves with topics whose subscribers are behind: each message is handled, or becomes a dead letter."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import ClusterConfig, MemorySubscriberStore, RemoteConfig, Topics
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.testing.simulation.simulation import Simulation, Stage


class SlowLetters(MemorySubscriberStore):
    """A store with which the topic of dead letters takes `start_s` to start."""

    start_s = 0.0

    async def open(self, topic):
        if topic == "dead-letters":
            await asyncio.sleep(self.start_s)
        return await super().open(topic)


def dead_letters_of_a_leave(seed, topics, *, start_s=0.0):
    """Publish a message to each topic, whose subscriber never finishes it. Returns the messages of the dead letters."""
    store, dead = SlowLetters(), []

    async def hang(_):
        await asyncio.sleep(3600)

    async def read(cluster):
        async for letter in cluster.messages("dead-letters", start="first"):
            dead.append(letter.value.message)

    async def scenario(simulation):
        await simulation.open_database()
        leaver = await simulation.add_member("a")
        client = await simulation.add_client("client")
        for topic in topics:
            await client.process.run(client.cluster.subscribe(topic, hang, guarantee="at_least_once"))
        await simulation.add_member("b")
        for topic in topics:
            await client.process.run(client.cluster.publisher().publish(topic, topic))
        assert len(leaver.active(TOPIC_KIND)) == len(topics)
        store.start_s = start_s
        await leaver.leave()
        client.spawn(read(client.cluster))
        await simulation.sleep(5)

    keep = {"dead-letters": timedelta(days=1)}
    stage = Stage(
        kinds=lambda _: [],
        config=ClusterConfig(),
        links=RemoteConfig(),
        extensions=lambda _: [Topics(store, keep=keep)],
    )
    Simulation(stage, seed=seed).run(scenario)
    return sorted(dead)


@pytest.mark.slow
def test_topics_drain_concurrently(seed, monkeypatch, caplog):
    monkeypatch.setattr("dbgrains.core.activation.lifecycle.drain.STOPPING_MAX", 2)
    topics = [f"t{number:02}" for number in range(20)]

    assert dead_letters_of_a_leave(seed, topics) == topics
    assert "grains did not stop" not in caplog.text


def test_interrupted_topics_leave_dead_letters(seed, monkeypatch, caplog):
    # No topic starts to stop, and the time budget expires once the first topic has been cut off.
    monkeypatch.setattr("dbgrains.core.activation.lifecycle.drain.STOPPING_MAX", 0)
    monkeypatch.setattr("dbgrains.core.activation.lifecycle.drain.CUT_OFF_SHARE", 0)
    monkeypatch.setattr("dbgrains.core.activation.lifecycle.drain.CUT_OFF_MIN_S", -0.001)
    monkeypatch.setattr("dbgrains.core.activation.lifecycle.drain.TURNS_PER_STEP", 1)

    assert dead_letters_of_a_leave(seed, ["t0", "t1", "t2"]) == ["t0", "t1", "t2"]
    assert "grains did not stop" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("start_s", [0, 2.5])
def test_shutdown_waits_for_dead_letters(seed, start_s):
    assert dead_letters_of_a_leave(seed, ["news"], start_s=start_s) == ["news"]
