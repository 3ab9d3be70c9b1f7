"""The guarantees of docs/guides/pubsub.md, while connections break and members leave, crash, freeze and join."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import (
    ClusterConfig,
    ClusterIdentity,
    DbgrainsError,
    Grain,
    MemorySubscriberStore,
    State,
    TopicGap,
    TopicMessage,
    Topics,
    TopicsConfig,
    transaction,
)
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.subscription import Guarantee
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from dbgrains.testing.virtual_clock import EPOCH_S
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members
from tests.support.topics import subscribe_as_stored

pytestmark = pytest.mark.slow

GUARANTEES: tuple[Guarantee, ...] = ("at_least_once", "at_most_once")
FAULTS = ("leave", "join", "idle", "kill", "freeze", "cut", "break")
ORDERLY = {"leave", "join", "idle"}
"""Faults that lose nothing, also of a topic that keeps nothing."""


@dataclass
class Note:
    publisher: int
    number: int
    readers: list[str] = field(default_factory=list)


class FarAway:
    """Adds latency to the requests and replies of a store or its log."""

    def __init__(self, near: Any, draw: random.Random) -> None:
        self._near, self._draw = near, draw

    @property
    def log(self) -> FarAway:
        return FarAway(self._near.log, self._draw)

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._near, name)

        async def call(*arguments: Any) -> Any:
            await asyncio.sleep(self._draw.choice([0.001, 0.001, 0.02]))
            answer = await method(*arguments)
            await asyncio.sleep(self._draw.choice([0.001, 0.001, 0.02]))
            return answer

        return call


class History:
    """One run: two publishers, and grains and functions with both guarantees that are slow, raise and end at random."""

    def __init__(self, seed: int, *, is_kept: bool, faults: Sequence[str] = ()) -> None:
        self.draw = draw = random.Random(seed)
        self.is_kept = is_kept
        self.faults = faults or draw.sample(FAULTS, draw.randint(1, 4))
        self.begun = defaultdict[str, list[tuple[int, int]]](list)
        """Publisher and number of the messages whose turns have begun, by subscriber."""
        self.handled = defaultdict[str, list[tuple[int, int]]](list)
        self.dead = defaultdict[str, set[tuple[int, int]]](set)
        self.changed: list[Note] = []
        self.results: list[tuple[list[tuple[int, int]], str, Any]] = []
        self.read: list[tuple[int, int]] = []
        """What `cluster.messages` has given."""
        self.counted: list[tuple[int, int]] = []
        """What the transactions of a grain have committed."""
        self.subscribers: dict[str, tuple[str, Guarantee, Any]] = {}
        """The end of its key, its guarantee, and the member or client of a function."""
        self.is_over = False
        self.is_calm = draw.random() < 0.3
        """True if no subscriber raises, hangs or has a small queue."""
        self.unannounced: list[str] = []
        """Functions that got a message with a later number than the next, without having been told of a gap."""
        config = TopicsConfig(
            subscriber_timeout_s=draw.choice([0.3, 1.0]),
            deliveries_max=draw.choice([8, 50]),
            retry_min_s=0.01,
            retry_max_s=0.2,
            subscriber_queue_max=10_000 if self.is_calm else draw.choice([8, 10_000]),
        )
        keep = dict.fromkeys(["dead-letters", "news"] if is_kept else ["dead-letters"], timedelta(days=1))
        store: Any = FarAway(MemorySubscriberStore(wall=lambda: EPOCH_S + self.sim.now), draw)
        kinds = self.kinds()
        stage = Stage(kinds=lambda _: kinds, messages=(Note,), extensions=lambda _: [Topics(store, config, keep=keep)])
        self.sim = Simulation(stage, seed=seed)

    def kinds(self) -> list[Any]:
        history = self

        class User(Grain):
            async def on_receive(self, note: Note) -> None:
                if history.draw.random() < 0.02:
                    self.context.deactivate()
                await history.handle(self.context.identity, note)

        class Counter(Grain, transactional=False):
            notes = State(list[tuple[int, int]], default=[])

            @transaction
            async def on_receive(self, note: Note) -> None:
                self.notes.value.append((note.publisher, note.number))

            async def counted(self) -> list[tuple[int, int]]:
                return self.notes.value

        self.counter = Counter
        return [User, Counter]

    async def handle(self, name: str, note: Note) -> None:
        self.begun[name].append((note.publisher, note.number))
        if note.readers:
            self.changed.append(note)
        note.readers.append(name)
        throw = self.draw.uniform(0.015 if self.is_calm else 0, 1)
        if throw < 0.01:
            raise ValueError("fails by chance")
        if throw < 0.1:
            await asyncio.sleep(0.5 if throw < 0.015 else self.draw.uniform(0, 0.05))
        self.handled[name].append((note.publisher, note.number))

    async def subscribe(self, home: Any, guarantee: Guarantee) -> None:
        """Subscribe a grain, and a function in this process."""
        grain, function = f"grain-{home.name}-{guarantee}", f"function-{home.name}-{guarantee}"
        numbers: list[int] = []
        gaps: list[TopicGap] = []

        async def handler(context: Any) -> None:
            origin = TopicMessage.of(context)
            assert origin is not None
            if self.is_calm and numbers and origin.sequence > numbers[-1] + 1 and not gaps:
                self.unannounced.append(function)
            numbers.append(origin.sequence)
            await self.handle(function, context.message)

        await subscribe_as_stored(home.cluster, "news", ClusterIdentity("user", grain), guarantee=guarantee)
        pid = await home.cluster.subscribe("news", handler, guarantee=guarantee, on_gap=gaps.append)
        self.subscribers[grain] = f"user/{grain}", guarantee, None
        self.subscribers[function] = pid.id, guarantee, home

    async def publish(self, cluster: Any, publisher: int, wait_for: str) -> None:
        """Publish until the end. Retry with the same key if a persistent topic may not have accepted a message."""
        number = 0
        while not self.is_over:
            notes = [(publisher, number + n) for n in range(self.draw.choice([1, 1, 4]))]
            number += len(notes)
            key = f"{publisher}-{number}" if self.is_kept and wait_for == "accepted" else None
            for _ in range(20 if key else 1):
                with suppress(DbgrainsError):
                    result = await cluster.publisher().publish_batch(
                        "news", [Note(*one) for one in notes], wait_for=wait_for, timeout=2, idempotency_key=key
                    )
                    self.results.append((notes, wait_for, result))
                    break
            await asyncio.sleep(self.draw.choice([0.001, 0.01, 0.15]))

    async def read_news(self, cluster: Any) -> None:
        async for message in cluster.messages("news", start="first"):
            self.read.append((message.value.publisher, message.value.number))

    async def read_dead_letters(self, cluster: Any) -> None:
        async for message in cluster.messages("dead-letters", start="first"):
            note = message.value.message
            self.dead[message.value.subscriber].add((note.publisher, note.number))

    async def strike(self, fault: str, number: int) -> None:
        sim, draw = self.sim, self.draw
        home = sim.owner("news", TOPIC_KIND)
        member = home if home is not None and draw.random() < 0.5 else draw.choice(sim.members)
        if fault == "leave":
            await member.leave()
        elif fault == "kill":
            member.crash(power=draw.random() < 0.7)
        elif fault == "idle" and home is not None:
            home.process.loop.call_soon(home.active(TOPIC_KIND)["news"].deactivate)
        elif fault == "freeze":
            member.pause(draw.choice([0.2, 0.8, 2.5]))
        elif fault == "break":
            sim.network.break_streams(member.name)
        elif fault == "cut":
            other = draw.choice([one for one in (*sim.members, *sim.clients) if one is not member])
            draw.choice([sim.network.cut, sim.network.block])(*draw.sample([member.name, other.name], 2))
            await sim.sleep(draw.choice([0.1, 0.5, 1.3, 4]))
            if draw.random() < 0.5:
                sim.network.break_streams(member.name)
            sim.network.heal_everything()
        if fault == "join" or len(sim.members) < 3:
            await sim.add_member(f"m{number}", offset_s=0)

    async def scenario(self, sim: Simulation) -> list[str]:
        await sim.open_database()
        for name in "abc":
            await sim.add_member(name, offset_s=0)  # the time of an idempotency key goes by the clocks of the members
        client = await sim.add_client("client")
        await sim.sleep(1)
        for home in (*sim.members, client):
            for guarantee in GUARANTEES:
                await home.process.run(self.subscribe(home, guarantee))
        cluster = client.cluster
        readers = [client.spawn(self.read_dead_letters(cluster))]
        if self.is_kept:
            counter = ClusterIdentity("counter", "one")
            await client.process.run(subscribe_as_stored(cluster, "news", counter, guarantee="at_least_once"))
            readers.append(client.spawn(self.read_news(cluster)))
        publishers = [client.spawn(self.publish(cluster, *one)) for one in enumerate(["accepted", "delivered"])]
        for number in range(4):
            await sim.sleep(self.draw.uniform(0, 1))
            await self.strike(self.draw.choice(self.faults), number)
        self.is_over = True
        await sim.until(lambda: all(one.done() for one in publishers), 60)
        for _ in range(15):
            await sim.sleep(2)
            if self.is_kept:
                with suppress(DbgrainsError):
                    self.counted = await client.process.run(cluster.grain(self.counter, "one").counted())
            if not self.compare():
                break
        for task in (*publishers, *(one for one in readers if one.done())):
            task.result()
        return self.compare()

    def broken_promises(self) -> list[str]:
        with quiet():
            return self.sim.run(self.scenario)

    def compare(self) -> list[str]:
        """The differences between what has happened so far and what the guarantees allow."""
        accepted = {note for notes, _, _ in self.results for note in notes}
        found = [f"changed: {note}" for note in self.changed] + [f"{name}: no gap" for name in self.unannounced]
        for name, begun in self.begun.items():
            key = self.subscribers[name][0]
            dead = {note for who, notes in self.dead.items() if who.endswith(key) for note in notes}
            handled = [note for note in dict.fromkeys(self.handled[name]) if note not in dead]  # those may finish late
            if not _is_in_order(begun if name.endswith("at_most_once") else handled):
                found.append(f"{name}: twice, or out of order")
        for name, (key, guarantee, home) in self.subscribers.items():
            if home not in (None, *self.sim.clients, *self.sim.members):
                continue
            missing = accepted - set(self.handled[name])
            for notes, wait_for, result in self.results:
                told = sum(one.count for one in result.failures if one.subscriber.endswith(key))
                if wait_for == "delivered" and len(missing.intersection(notes)) > told:
                    found.append(f"{name}: the publisher was not told of {notes}")
            is_orderly = ORDERLY.issuperset(self.faults)
            gets_all = (is_orderly and self.is_calm) or (guarantee == "at_least_once" and (self.is_kept or is_orderly))
            lost = missing.difference(*(dead for who, dead in self.dead.items() if who.endswith(key)))
            if gets_all and lost:
                found.append(f"{name}: lost {sorted(lost)}")
        if self.is_kept:
            if not _is_in_order(self.read) or not accepted.issubset(self.read):
                found.append("the kept messages are not those that were accepted")
            if self.counted != self.read:
                found.append("the transactions have not counted each message once")
        return found


def _is_in_order(notes: list[tuple[int, int]]) -> bool:
    """True if the numbers of each publisher grow."""
    return sorted(notes, key=lambda note: note[0]) == sorted(set(notes))


@pytest.mark.thorough
@pytest.mark.parametrize("is_kept", [False, True])
@pytest.mark.parametrize("seed", thorough_after_first(range(20), 2))
def test_documented_guarantees_hold(seed: int, is_kept: bool):
    assert History(seed, is_kept=is_kept).broken_promises() == []


@pytest.mark.thorough
def test_close_deadlines_do_not_spin_loop():
    assert History(436, is_kept=False).broken_promises() == []


async def kept_topics(sim: Simulation) -> Any:
    """Start three members, and return a client."""
    await start_members(sim, "abc", offset_s=0)
    await sim.sleep(1)
    return await sim.add_client("client")


def kill_member_of(sim: Simulation, topic: str) -> None:
    member = sim.owner(topic, TOPIC_KIND)
    assert member is not None
    member.crash()


KEEPING = Stage(extensions=lambda _: [Topics(None, TopicsConfig(deliveries_max=1), keep={"*": timedelta(days=1)})])


def test_key_after_large_messages_survives_move(seed: int):
    async def scenario(sim: Simulation) -> tuple[int, int]:
        client = await kept_topics(sim)
        publish = client.cluster.publisher().publish
        for _ in range(40):
            await client.process.run(publish("news", bytes(500_000)))
        first = await client.process.run(publish("news", "order", idempotency_key="order 1"))
        for number in range(20):
            await client.process.run(publish("news", number))
        kill_member_of(sim, "news")
        again = await client.process.run(publish("news", "order", idempotency_key="order 1", timeout=20))
        return first.sequence, again.sequence

    assert Simulation(KEEPING, seed=seed).run(scenario) == (41, 41)


@pytest.mark.parametrize("seed", range(4))
def test_retry_is_deduplicated_despite_key_churn(seed: int):
    async def slow(context: Any) -> None:
        await asyncio.sleep(0.5 if context.message == "order" else 0)

    async def scenario(sim: Simulation) -> int:
        client = await kept_topics(sim)
        publish, other = client.cluster.publisher().publish, await sim.add_client("other")
        await client.process.run(client.cluster.subscribe("news", slow))
        order = client.spawn(publish("news", "order", idempotency_key="order", wait_for="delivered", timeout=30))
        await sim.sleep(0.1)
        kill_member_of(sim, "news")
        client.process.pause(3)
        await sim.sleep(2)
        for number in range(10):
            await other.process.run(other.cluster.publisher().publish("news", number, idempotency_key=str(number)))
        await sim.until(order.done)
        return order.result().sequence

    stage = replace(KEEPING, config=replace(KEEPING.config, idempotency_count_max=2))
    assert Simulation(stage, seed=seed).run(scenario) == 1


def test_pending_dead_letter_survives_crash(seed: int):
    tried, dead = list[str](), list[str]()

    async def fail(context: Any) -> None:
        tried.append(context.message)
        raise ValueError("always fails")

    async def note(context: Any) -> None:
        dead.append(context.message.message)

    async def scenario(sim: Simulation) -> None:
        client = await kept_topics(sim)
        cluster = client.cluster
        await client.process.run(cluster.subscribe("dead-letters", note, guarantee="at_least_once"))
        for topic in map(str, range(100)):
            await client.process.run(cluster.subscribe(topic, fail, guarantee="at_least_once"))
            if sim.owner(topic, TOPIC_KIND) is not sim.owner("dead-letters", TOPIC_KIND):
                break
        kill_member_of(sim, "dead-letters")
        await client.process.run(cluster.publisher().publish(topic, "order"))
        await sim.until(lambda: tried)
        await sim.sleep(0.3)  # positions are stored by now
        kill_member_of(sim, topic)
        await sim.until(lambda: dead)

    Simulation(KEEPING, seed=seed).run(scenario)

    assert set(dead) == {"order"}


@pytest.mark.parametrize("seed", thorough_after_first(range(4)))
def test_frozen_member_does_not_reorder(seed: int):
    begun = list[int]()

    class Reader(Grain):
        async def wake(self) -> None: ...

        async def on_receive(self, number: int) -> None:
            begun.append(number)
            if number == 3:
                self.context.deactivate()  # so that the frozen member may start it again

    async def scenario(sim: Simulation) -> None:
        client = await kept_topics(sim)
        cluster, run = client.cluster, client.process.run
        publish = cluster.publisher().publish
        await run(publish("news", 0))
        for name in map(str, range(100)):
            await run(cluster.grain(Reader, name).wake())
            if (reader := sim.owner(name, "reader")) is not (topic := sim.owner("news", TOPIC_KIND)):
                break
        await run(cluster.subscribe("news", ClusterIdentity("reader", name), guarantee="at_most_once"))
        await run(publish("news", 1, wait_for="delivered"))
        reader.pause(4)
        await run(publish("news", 2))
        await sim.sleep(0.1)
        topic.pause(6)
        await sim.sleep(3)
        await run(publish("news", 3, wait_for="delivered"))
        await sim.sleep(10)

    store = MemorySubscriberStore()
    Simulation(Stage(kinds=lambda _: [Reader], extensions=lambda _: [Topics(store)]), seed=seed).run(scenario)

    assert begun == [1, 3]


@pytest.mark.thorough
@pytest.mark.parametrize("is_kept", [False, True])
def test_order_survives_joint_shutdown(is_kept):
    class Ticker(Grain):
        async def tick(self, numbers: list[int]) -> None:
            for number in numbers:
                await asyncio.sleep(0.05)
                await self.context.cluster.publisher().publish("ticks", number)

    async def scenario(sim):
        got = []

        async def note(context):
            got.append(context.message)
            await asyncio.sleep(0.08)

        async def load(ticker):
            for first in range(0, 60, 3):
                await ticker.tick([first, first + 1, first + 2])

        await sim.open_database()
        first = await sim.add_member("a", offset_s=0)
        client = await sim.add_client("client")
        ticker = client.cluster.grain(Ticker, "1")
        await client.process.run(client.cluster.subscribe("ticks", note, guarantee="at_least_once"))
        await client.process.run(ticker.tick([]))
        await sim.add_member("b", offset_s=0)
        await sim.add_member("c", offset_s=0)
        loading = client.spawn(load(ticker))
        await sim.sleep(1 + sim.random("leave").random() / 5)
        await first.leave()
        await sim.until(loading.done)
        await sim.sleep(6)
        return list(dict.fromkeys(got))

    keep = {"ticks": timedelta(days=1)} if is_kept else None
    stage = Stage(kinds=lambda _: [Ticker], config=ClusterConfig(), extensions=lambda _: [Topics(keep=keep)])
    for seed in range(12):
        assert Simulation(stage, seed=seed).run(scenario) == list(range(60)), f"seed {seed}"


def test_unknown_log_error_loses_no_message():
    store = MemorySubscriberStore()

    async def append_and_raise(*arguments):
        del store.log.append
        await store.log.append(*arguments)
        raise OSError("connection reset")

    async def work(cluster):
        publisher = cluster.publisher()
        await publisher.publish("orders", "tea")
        store.log.append = append_and_raise
        with pytest.raises(DbgrainsError):
            await publisher.publish("orders", "milk")
        await publisher.publish("orders", "bread")
        messages = cluster.messages("orders", start="first")
        async with asyncio.timeout(5):
            return [(await anext(messages)).value for _ in range(3)]

    async def scenario(sim):
        await sim.open_database()
        member = await sim.add_member("a")
        return await member.process.run(work(member.cluster))

    stage = Stage(kinds=lambda _: [], extensions=lambda _: [Topics(store, keep={"orders": timedelta(days=1)})])
    assert Simulation(stage).run(scenario) == ["tea", "milk", "bread"]
