"""A decorator that has no effect is logged."""

from abc import ABC, abstractmethod

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    cancellable,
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


@pytest.mark.parametrize("decorator", [cancellable, idempotent, internal, oneway, readonly, reentrant])
def test_a_decorator_on_a_class_is_rejected(decorator):
    class Feed(Grain):
        pass

    with pytest.raises(ConfigError, match="has no effect on a class"):
        decorator(Feed)


@pytest.mark.parametrize("decorator", [transaction, workflow])
def test_a_wrapping_decorator_rejects_a_class(decorator):
    class Feed(Grain, transactional=True):
        pass

    with pytest.raises((ConfigError, TypeError), match=r"transaction|workflow"):
        decorator(Feed)


def test_hooks_private_methods_and_workflows_are_logged_once(logs):
    class Feed(Grain):
        @reentrant
        async def on_receive(self, message: object) -> None: ...

        @readonly
        async def _helper(self) -> None: ...

        @oneway
        @workflow
        async def publish(self) -> None: ...

        @reentrant
        async def _load(self) -> None: ...

        load = _load

    class Derived(Feed):
        async def load(self) -> None: ...

    assert ignored(logs) == [
        ("@reentrant", "Feed.on_receive"),
        ("@readonly", "Feed._helper"),
        ("@oneway", "Feed.publish"),
    ]


@pytest.mark.parametrize(
    ("declared", "implemented", "expected"),
    [
        (reentrant, plain, ["@reentrant"]),
        (plain, readonly, ["@readonly"]),
        (plain, workflow, ["@workflow"]),
        (workflow, plain, ["@workflow"]),
        (workflow, workflow, []),
        (oneway, oneway, []),
        (plain, cancellable, []),
    ],
)
def test_an_implementation_is_compared_with_its_base_class(logs, declared, implemented, expected):
    class Interface(Grain, ABC):
        @declared
        @abstractmethod
        async def load(self) -> None: ...

    class Feed(Interface):
        @implemented
        async def load(self) -> None: ...

    assert ignored(logs) == [(one, "Feed.load") for one in expected]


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


async def test_a_class_under_another_contract_is_logged(logs):
    class Fake(Shop):
        @reentrant
        async def stock(self) -> int:
            return 2

    async with Cluster("test", kinds=[Shop.kind(Fake)]):
        assert ignored(logs) == [("@reentrant", "Fake.stock")]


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
