"""
Random subscribers that never fail, but are slow, busy, inactive, moving or behind a router.

No timeout or queue limit may drop their messages, unless another subscriber is far ahead. These subscribers get
every message, once and in order:

    persistent topic                             each subscriber
    all messages fit in a subscriber's queue     each subscriber
    many more messages                           the only subscriber, or by far the fastest
"""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random
from typing import Any

import pytest

from dbgrains import (
    BatchingProducerConfig,
    ClusterConfig,
    ClusterIdentity,
    Grain,
    RemoteConfig,
    Topics,
    TopicsConfig,
    oneway,
)
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.props import Props
from dbgrains.actor.router import Broadcast, ConsistentHash, pool
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.topics import subscribe_as_stored

BACKLOG = 10

CONFIG = TopicsConfig(
    backlog_count_max=BACKLOG,
    batch_count_max=BACKLOG,
    subscriber_queue_max=2 * BACKLOG,
    redelivery_count_max=2 * BACKLOG,
)

COUNTS = {"kept": 3 * BACKLOG, "few": 2 * BACKLOG, "alone": 5 * BACKLOG, "race": 5 * BACKLOG}
"""Messages of each topic."""

PUBLISHERS = ("ada", "eve")

SORTS = ("grain", "grain", "grain", "function", "small mailbox", "router", "broadcast")

PATIENCE_S = 3600.0

QUIET_S = 30.0
"""Time without a turn after which nothing more will come."""


@dataclass
class Subscriber:
    name: str
    sort: str
    guarantees: dict[str, str]
    """By its topics."""
    turn_s: float
    start_s: float = 0.0
    stop_s: float = 0.0
    life: int = 0
    """Messages after which a grain ends. 0: it stays."""
    calls: int = 0
    """Other messages, which it gets all at once."""
    may_lose: bool = False
    turns: int = field(default=0, repr=False)
    got: dict[tuple[str, str], list[int]] = field(default_factory=lambda: defaultdict(list), repr=False)
    """The numbers of its messages, by topic and publisher."""

    async def handle(self, message: str) -> None:
        await asyncio.sleep(self.turn_s)
        self.turns += 1
        if message != "call":
            topic, publisher, number = message.split()
            self.got[topic, publisher].append(int(number))

    async def receive(self, context: Any) -> None:
        if isinstance(context.message, str):
            await self.handle(context.message)

    def make(self, cluster: Any) -> Any:
        """Create the subscriber to pass to `subscribe`."""
        props, spawn = Props.from_function(self.receive), cluster.system.root.spawn
        match self.sort:
            case "grain":
                return ClusterIdentity("user", self.name)
            case "function":
                return self.receive
            case "small mailbox":
                return spawn(props.with_mailbox(bounded(5, "wait")))
            case "router":
                return spawn(pool(props, 3, ConsistentHash(key=lambda message: message.split()[0])))
            case _:
                return spawn(pool(props, 1, Broadcast()))

    @property
    def wrong(self) -> dict[tuple[str, str], str]:
        """Delivery violations, by topic and publisher."""
        wrong = {}
        for topic in self.guarantees:
            for publisher in PUBLISHERS:
                got, all_of_them = self.got[topic, publisher], range(COUNTS[topic] // len(PUBLISHERS))
                if got != sorted(set(got)):
                    wrong[topic, publisher] = f"twice or out of order: {got}"
                elif len(got) < len(all_of_them) and not self.may_lose:
                    wrong[topic, publisher] = f"missing: {sorted(set(all_of_them) - set(got))}"
        return wrong


def draw_subscribers(random: Random) -> list[Subscriber]:
    def draw(name: str, topics: list[str], turns_s: list[float], **others: Any) -> Subscriber:
        guarantees = {topic: random.choice(["at_most_once", "at_least_once"]) for topic in topics}
        return Subscriber(name, random.choice(SORTS), guarantees, random.choice(turns_s), **others)

    busy = [
        draw(
            f"busy{number}",
            random.sample(["kept", "few"], random.randint(1, 2)) + ["alone"] * (number == 0),
            [0, 0.01, 0.1, 0.1, 0.5, 0.5, 1.0, 4.0],
            start_s=random.choice([0, 0, 1, 4]),
            stop_s=random.choice([0, 0, 1, 4]),
            life=random.choice([0, 0, 3, 15]),
            calls=random.choice([0, 0, 20]),
        )
        for number in range(4)
    ]
    slower = [draw(f"slower{number}", ["race"], [2.0, 4.0], may_lose=True) for number in range(2)]
    return [*busy, draw("fastest", ["race"], [0, 0.1, 0.5], start_s=random.choice([0, 4])), *slower]


async def publish(cluster: Any, topic: str, publisher: str, random: Random) -> None:
    messages = [f"{topic} {publisher} {number}" for number in range(COUNTS[topic] // len(PUBLISHERS))]
    await asyncio.sleep(random.choice([0, 0, 1, 10]))
    if random.random() < 0.3:
        config = BatchingProducerConfig(batch_size=BACKLOG, publish_timeout_s=PATIENCE_S)
        async with cluster.batching_producer(topic, config) as producer:
            for message in messages:
                await producer.produce_wait(message)
        return
    count_max, pause_s = random.choice([1, 5, BACKLOG]), random.choice([0, 0, 0.1, 1])
    while messages:
        count = random.randint(1, count_max)
        wait_for = "delivered" if random.random() < 0.05 else "accepted"
        await cluster.publisher().publish_batch(topic, messages[:count], wait_for=wait_for, timeout=PATIENCE_S)
        del messages[:count]
        await asyncio.sleep(pause_s)


async def subscribe(cluster: Any, subscriber: Subscriber, user: type[Grain]) -> None:
    who = subscriber.make(cluster)
    for topic, guarantee in subscriber.guarantees.items():
        await subscribe_as_stored(cluster, topic, who, guarantee=guarantee)
    if subscriber.sort != "function":
        for _ in range(subscriber.calls):
            if subscriber.sort == "grain":
                await cluster.grain(user, subscriber.name).call()
            else:
                cluster.system.root.send(who, "call")


def run_random_subscribers(seed: int) -> list[Subscriber]:
    random = Random(seed)
    subscribers = {one.name: one for one in draw_subscribers(random)}

    class User(Grain):
        handled = 0

        async def on_started(self) -> None:
            await asyncio.sleep(subscribers[self.context.identity].start_s)

        async def on_stopping(self) -> None:
            await asyncio.sleep(subscribers[self.context.identity].stop_s)

        @oneway
        async def call(self) -> None:
            await subscribers[self.context.identity].handle("call")

        async def on_receive(self, message: str) -> None:
            await subscribers[self.context.identity].handle(message)
            self.handled += 1
            if self.handled == subscribers[self.context.identity].life:
                self.context.deactivate()

    def count_handled() -> int:
        return sum(one.turns for one in subscribers.values())

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        processes: list[Any] = [await simulation.add_member(name) for name in "ab"[: random.randint(1, 2)]]
        processes.append(await simulation.add_client("client"))
        for subscriber in subscribers.values():
            home = random.choice(processes)
            await home.process.run(subscribe(home.cluster, subscriber, User))
        publishing = []
        for topic in COUNTS:
            for publisher in PUBLISHERS:
                home = random.choice(processes)
                publishing.append(home.spawn(publish(home.cluster, topic, publisher, Random(random.random()))))
        if random.random() < 0.5:
            await simulation.sleep(random.uniform(0, 20))
            await simulation.add_member("newcomer")
        handled, handled_at = 0, simulation.now
        while any(one.wrong for one in subscribers.values()) and simulation.now < handled_at + QUIET_S:
            await simulation.sleep(1)
            if handled < count_handled():
                handled, handled_at = count_handled(), simulation.now
        await simulation.sleep(5)  # wait for duplicates
        for task in publishing:
            if task.done():
                task.result()

    stage = Stage(
        kinds=lambda _: [User.kind(stays=False)],
        config=ClusterConfig(),
        links=RemoteConfig(),
        extensions=lambda _: [Topics(config=CONFIG, keep={"kept": timedelta(days=1)})],
    )
    Simulation(stage, seed=seed).run(scenario)
    return list(subscribers.values())


@pytest.mark.thorough
def test_messages_arrive_once_in_order(seed: int):
    assert [(one, one.wrong) for one in run_random_subscribers(seed) if one.wrong] == []
