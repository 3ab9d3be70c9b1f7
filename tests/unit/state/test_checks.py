"""The warnings about changes that a method loses or may repeat."""

import asyncio
import logging
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import timedelta
from functools import wraps

import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    State,
    StateList,
    StateMap,
    idempotent,
    readonly,
    reentrant,
    transaction,
)
from dbgrains.state.checks import mistakes
from dbgrains.testing import cluster_of, virtual_clock

BODIES = []


class Wallet(Grain, transactional=False):
    balance = State(int, default=0)
    tags = State(list[str], default=[])
    cards = StateMap(str, list[int])
    history = StateList(list[int], maxlen=5)

    async def on_started(self) -> None:
        self.cached = self.tags.value
        await self.cards.put("a", [])
        await self.history.append([])

    async def run(self, number: int) -> None:
        await BODIES[number](self)

    @reentrant
    async def run_interleaved(self, number: int) -> None:
        await BODIES[number](self)

    @idempotent
    async def run_idempotent(self, number: int) -> None:
        await BODIES[number](self)

    @transaction
    async def run_transaction(self, number: int) -> None:
        await BODIES[number](self)

    async def top_up(self, amount: int) -> None:
        self.balance.value += amount
        await self.balance.save()

    @readonly
    async def run_readonly(self, number: int) -> None:
        await BODIES[number](self)

    @readonly
    async def read(self) -> int:
        return self.balance.value


def body(function):
    BODIES.append(function)
    return len(BODIES) - 1


@pytest.fixture
def reported(caplog):
    def so_far():
        fields = [record.dbgrains for record in caplog.records if record.name.startswith("dbgrains.checks.")]
        return [(one["method"], one["event"]) for one in fields]

    return so_far


@pytest.fixture
async def cluster():
    async with Cluster("bank", kinds=[Wallet.kind(keep_keys=timedelta(days=1))]) as cluster:
        yield cluster


async def assign(self):
    self.balance.value += 1


async def mutate_item(self):
    self.history[0].append(1)


async def mutate_cached(self):
    self.cached.append("a")


async def save(self):
    await assign(self)
    await self.balance.save()


async def save_later(self):
    await assign(self)
    self.balance.save_later(within=60)


async def save_later_in_loop(self):
    for _ in range(200):
        await save_later(self)


async def mutate_cached_beside_catalog(self):
    self.catalog = {number: [] for number in range(5000)}
    await mutate_cached(self)


async def commit(self):
    async with transaction(self):
        await assign(self)


async def acknowledge(self):
    async with transaction(self):
        await assign(self)
        await self.reminders.acknowledge()


async def fail(self):
    raise GrainError("no")


def then_roll_back(action):
    async def run(self):
        with suppress(GrainError):
            async with transaction(self):
                await action(self)
                await fail(self)

    return run


def bob(self):
    return self.context.grain(Wallet, "bob")


@pytest.mark.parametrize(
    ("action", "mistake"),
    [
        (mutate_cached, mistakes.CACHED_OBJECT),
        (then_roll_back(lambda self: bob(self).read()), None),
        (then_roll_back(lambda self: bob(self).run(body(fail))), None),
        (then_roll_back(lambda self: self.outbox.call(bob(self).top_up, 1)), None),
        (save_later_in_loop, mistakes.SAVE_LATER_IN_LOOP),
        (mutate_cached_beside_catalog, mistakes.CACHED_OBJECT),
        (save, None),
        (save_later, None),
        (commit, None),
    ],
)
async def test_a_mistake_is_reported_once_with_its_method(cluster, reported, action, mistake):
    for identity in ("ada", "eve"):
        await cluster.grain(Wallet, identity).run(body(action))
        await cluster.grain(Wallet, identity).read()

    assert reported() == ([] if mistake is None else [("Wallet.run", mistake.event)])


@pytest.mark.parametrize("write", [save, commit])
@pytest.mark.parametrize("method", ["run", "run_idempotent", "run_transaction"])
async def test_a_write_that_a_retry_would_repeat_is_reported(cluster, reported, method, write):
    await getattr(cluster.grain(Wallet, "ada", idempotency_key="a"), method)(body(write))
    await cluster.outbox.call(getattr(cluster.grain(Wallet, "ada"), method), body(write))
    await cluster.pass_time(1)

    assert reported() == ([("Wallet.run", mistakes.REPEATED_JOB.event)] if method == "run" else [])


async def test_a_keyed_call_that_saves_and_raises_is_reported(cluster, reported):
    async def save_and_fail(self):
        await save(self)
        await fail(self)

    with pytest.raises(GrainError):
        await cluster.grain(Wallet, "ada", idempotency_key="a").run(body(save_and_fail))

    assert reported() == [("Wallet.run", mistakes.UNSTORED_KEY.event)]


async def test_an_acknowledged_job_is_not_reported(cluster, reported):
    await cluster.outbox.call(cluster.grain(Wallet, "ada").run, body(acknowledge))
    await cluster.pass_time(1)

    assert (await cluster.grain(Wallet, "ada").read(), reported()) == (1, [])


async def test_code_that_a_transactional_class_does_not_wrap_is_checked(reported):
    class Counter(Grain, transactional=True):
        count = State(int, default=0)

        async def on_started(self) -> None:
            await self.late()

        async def on_stopping(self) -> None:
            await self.late()

        @reentrant
        async def late(self) -> None:
            for _ in range(200):
                self.count.save_later(within=60)

        async def stream(self) -> AsyncIterator[int]:
            await self.late()
            yield 1

    async with Cluster("bank", kinds=[Counter]) as cluster:
        counter = cluster.grain(Counter, "a")
        await counter.late()
        assert [one async for one in counter.stream()] == [1]

    names = ["on_started", "late", "on_stopping"]  # a stream may save as often as it likes
    assert [method for method, _ in reported()] == [f"Counter.{name}" for name in names]


async def test_an_entry_in_an_attribute_is_reported(reported):
    class Deck(Grain, transactional=True):
        cards = StateMap(str, list[int])

        async def cache(self) -> None:
            self.card = []
            await self.cards.put("a", self.card)

        async def mutate_cached(self) -> None:
            self.card.append(1)

    async with Cluster("bank", kinds=[Deck]) as cluster:
        deck = cluster.grain(Deck, "a")
        await deck.cache()
        await deck.mutate_cached()

    assert reported() == [("Deck.mutate_cached", mistakes.CACHED_ENTRY.event)]


def test_a_decorator_that_repeats_the_body_is_reported(reported):
    def retry(method):
        @wraps(method)
        async def run(self):
            with suppress(ConnectionError):
                return await method(self)
            return await method(self)

        return run

    class Payer(Grain, transactional=True):
        @retry
        async def wrong(self) -> None: ...

        @retry
        @transaction
        async def right(self) -> None: ...

    assert reported() == [("Payer.wrong", mistakes.RETRY_IN_TRANSACTION.event)]


@pytest.mark.parametrize("loop", ["poll", "_poll"])
def test_a_public_background_loop_is_reported(reported, loop):
    class Feed(Grain, transactional=True):
        count = State(int, default=0)

        async def start(self) -> None:
            self.task = asyncio.create_task(getattr(self, loop)())

        async def poll(self) -> None:
            await self._poll()

        async def _poll(self) -> None:
            for _ in range(5):
                await self.add()
                await asyncio.sleep(1)

        async def add(self) -> None:
            self.count.value += 1

    async def scenario():
        async with Cluster("news", kinds=[Feed]) as cluster:
            await cluster.grain(Feed, "a").start()
            await asyncio.sleep(6)

    virtual_clock.run(scenario())

    assert reported() == ([("Feed.poll", mistakes.BACKGROUND_TRANSACTION.event)] if loop == "poll" else [])


async def test_on_receive_is_checked(reported):
    class Subscriber(Wallet):
        async def on_receive(self, amount: int) -> None:
            await mutate_cached(self)

    async with Cluster("bank", kinds=[Subscriber]) as cluster:
        await cluster.subscribe("sales", cluster.grain(Subscriber, "a"), guarantee="at_most_once")
        await cluster.publisher().publish("sales", 1, wait_for="delivered")

    assert reported() == [("Subscriber.on_receive", mistakes.CACHED_OBJECT.event)]


async def test_only_a_test_cluster_checks_later_calls(reported):
    kinds = [Wallet.kind()]

    async def fail_late(cluster):
        for action in [save] * 20 + [mutate_cached]:
            await cluster.grain(Wallet, "ada").run(body(action))

    async with Cluster("bank", kinds=kinds) as cluster:
        await fail_late(cluster)
    assert reported() == []

    async with cluster_of(1, kinds=kinds) as fixture:
        await fail_late(fixture.members[0])
    assert reported() == [("Wallet.run", mistakes.CACHED_OBJECT.event)]


async def test_a_deliberate_use_is_silenced_by_its_logger(caplog):
    caplog.set_level(logging.ERROR, "dbgrains.checks.Wallet.run_interleaved")
    caplog.handler.setLevel(logging.WARNING)

    async with Cluster("bank", kinds=[Wallet]) as cluster:
        await cluster.grain(Wallet, "ada").run_interleaved(body(mutate_cached))
        await cluster.grain(Wallet, "ada").run(body(mutate_cached))

    assert [record.name for record in caplog.records] == ["dbgrains.checks.Wallet.run"]


@pytest.mark.parametrize("key", [None, "monthly"])
async def test_a_job_of_on_started_needs_a_key(reported, key):
    class Plan(Grain):
        async def on_started(self) -> None:
            await self.outbox.options(key=key).call_later(60, self.bill)

        async def bill(self) -> None:
            await self.outbox.call_later(60, self.bill)

    async with Cluster("bank", kinds=[Plan]) as cluster:
        for identity in ("ada", "eve"):
            await cluster.grain(Plan, identity).bill()

    assert reported() == ([] if key else [("Plan.on_started", mistakes.JOB_AT_EACH_ACTIVATION.event)])


@pytest.mark.parametrize(("width", "depth"), [(50_000, 1), (40, 3)])
async def test_checks_do_not_walk_all_of_a_large_attribute(cluster, width, depth):
    def catalog_of(depth):
        return [catalog_of(depth - 1) for _ in range(width)] if depth else []

    async def inject(self):
        self.catalog = catalog_of(depth)

    wallet = cluster.grain(Wallet, "ada", timeout=60)
    await wallet.run(body(inject))

    tracemalloc.start()
    try:
        for _ in range(3):
            await wallet.run(body(lambda self: self.cards.get("a")))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 1_000_000
