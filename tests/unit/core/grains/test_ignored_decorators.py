"""A decorator that has no effect is rejected. One that may have an effect is logged."""

from abc import ABC, abstractmethod

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    GrainError,
    State,
    cancellable,
    group_commit,
    idempotent,
    internal,
    oneway,
    readonly,
    reentrant,
    transaction,
    workflow,
)
from dbgrains.testing import Simulation
from tests.support.simulation import plain_stage, start_with_client


@pytest.fixture
def logs():
    with capture_logs() as logs:
        yield logs


def ignored(logs):
    return [(one["decorator"], one["on"].rpartition(">.")[2]) for one in logs if one["event"] == "decorator is ignored"]


def plain(method):
    return method


@pytest.mark.parametrize(
    "decorator", [cancellable, group_commit, idempotent, internal, oneway, readonly, reentrant, transaction]
)
def test_a_decorator_on_a_class_is_rejected(decorator):
    class Feed(Grain):
        pass

    with pytest.raises(
        ConfigError, match=f"Feed: @{decorator.__name__} has no effect on a class; decorate each method"
    ):
        decorator(Feed)


def test_workflow_rejects_a_class():
    class Feed(Grain, transactional=True):
        pass

    with pytest.raises((ConfigError, TypeError), match="workflow"):
        workflow(Feed)


@pytest.mark.parametrize("decorator", [cancellable, oneway, readonly, reentrant])
@pytest.mark.parametrize(
    ("name", "fix"),
    [("on_receive", "move the work to a method"), ("on_started", "move the work"), ("_load", "decorate the public")],
)
def test_a_decorator_on_a_hook_or_private_method_is_rejected(decorator, name, fix):
    async def method(self, message: object = None) -> None: ...

    with pytest.raises(ConfigError, match=rf"\.py:\d+: Feed.{name}: @{decorator.__name__} has no effect here: .*{fix}"):
        type("Feed", (Grain,), {name: decorator(method)})


def test_a_decorator_on_a_workflow_is_rejected():
    with pytest.raises(ConfigError, match=r"Feed.publish: @oneway has no effect here: .*the methods that it calls"):

        class Feed(Grain):
            @oneway
            @workflow
            async def publish(self) -> None: ...


async def test_a_hook_or_private_method_may_be_public_under_another_name(logs):
    class Feed(Grain, transactional=False):
        loads = State(int, default=0)

        @reentrant
        async def _load(self) -> int:
            self.loads.value += 1
            return self.loads.value

        load = transaction(_load)

        @reentrant
        async def refresh(self) -> None:
            await self.load()

        on_started = refresh

    async with Cluster("test", kinds=[Feed]) as cluster:
        assert await cluster.grain(Feed, "a").load() == 2

    assert ignored(logs) == []


async def test_on_receive_can_be_exempted_from_the_transaction(logs):
    class Meter(Grain, transactional=True):
        draft = State(int, default=0)

        @reentrant
        async def on_receive(self, message: object) -> None:
            self.draft.value = 7
            await self.draft.save()
            raise GrainError("after the save")

        async def read(self) -> int:
            return self.draft.value

    async with Cluster("test", kinds=[Meter]) as cluster:
        with pytest.raises(GrainError, match="after the save"):
            await cluster.request("a", "meter", "tick")

        assert await cluster.grain(Meter, "a").read() == 7

    assert ignored(logs) == [("@reentrant", "Meter.on_receive")]


def implement(declared, implemented, kind):
    class Interface(Grain, ABC, kind="feed"):
        @declared
        @abstractmethod
        async def load(self) -> None: ...

    class Feed(Interface, kind=kind):
        @implemented
        async def load(self) -> None: ...


DIFFERENCES = [
    (reentrant, plain, "@reentrant"),
    (plain, readonly, "@readonly"),
    (plain, workflow, "@workflow"),
    (workflow, plain, "@workflow"),
]


@pytest.mark.parametrize(("declared", "implemented", "decorator"), DIFFERENCES)
def test_an_implementation_that_differs_from_its_interface_is_rejected(declared, implemented, decorator):
    with pytest.raises(ConfigError, match=f"Feed.load: it differs from .*Interface in {decorator}; declare it on both"):
        implement(declared, implemented, kind="feed")


@pytest.mark.parametrize(("declared", "implemented", "decorator"), DIFFERENCES)
def test_a_subclass_of_another_kind_may_differ(logs, declared, implemented, decorator):
    implement(declared, implemented, kind="news")

    assert ignored(logs) == [(decorator, "Feed.load")]


@pytest.mark.parametrize(("declared", "implemented"), [(workflow, workflow), (oneway, oneway), (plain, cancellable)])
def test_an_implementation_may_repeat_its_interface(logs, declared, implemented):
    implement(declared, implemented, kind="feed")

    assert ignored(logs) == []


class Shop(Grain):
    @readonly
    async def stock(self) -> int:
        return 1

    @workflow
    async def ship(self) -> None: ...


class ShopInterface(Grain, ABC, kind="shop"):
    @abstractmethod
    async def stock(self) -> int: ...


class ShippingInterface(Grain, ABC, kind="shop"):
    @idempotent
    @abstractmethod
    async def stock(self) -> int: ...

    @abstractmethod
    async def ship(self) -> None: ...


def test_a_class_under_another_contract_is_rejected():
    class Fake(Shop):
        @reentrant
        async def stock(self) -> int:
            return 2

    with pytest.raises(ConfigError, match=r"Fake.stock: @reentrant has no effect here: declare it on both"):
        Cluster("test", kinds=[Shop.kind(Fake)])


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize(
    ("interface", "difference"),
    [
        (ShopInterface, "shop.stock: is @readonly or @idempotent there only"),
        (ShippingInterface, "shop.ship: is @workflow there only"),
    ],
)
def test_a_separate_interface_is_compared_with_its_host(logs, interface, difference, is_remote):
    async def scenario(sim):
        client = await start_with_client(sim, "a")
        caller = client if is_remote else sim.members[0]

        async def call():
            return await caller.cluster.grain(interface, "tea").stock()

        assert await caller.process.run(call()) == 1
        await sim.sleep(5)

    Simulation(plain_stage(Shop), seed=0).run(scenario)

    assert [one["differences"] for one in logs if one["event"] == "kinds differ"] == [[difference]]
