"""Messages to a starting grain wait for its activation, and a failed activation is reported immediately."""

import asyncio
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from dbgrains import (
    ActivationFailedError,
    CallCycleError,
    Cluster,
    ClusterConfig,
    ClusterKind,
    Grain,
    GrainError,
    PoisonPill,
    Props,
    SingleNodeIdentityLookup,
    StorageUnavailableError,
    Terminated,
)
from dbgrains.testing.cluster_fixture import cluster_of
from tests.integration.support.clusters import LEASE
from tests.support.waiting import until


def alone(*kinds: Any) -> Cluster:
    """A cluster of this process alone."""
    return Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=kinds)


async def test_messages_wait_for_activation():
    go_on = asyncio.Event()
    handled: list[str] = []

    class Room(Grain):
        async def on_started(self) -> None:
            context = self.context
            gone = context.system.root.spawn(Props.from_function(lambda context: None))
            await context.system.root.stop_and_wait(gone)
            context.watch(gone)
            context.send(context.self, "sent")
            context.timers.send_once(0, context.self, "timer")
            await go_on.wait()
            handled.append("started")

        async def enter(self) -> None:
            handled.append("call")

        async def on_receive(self, message: object) -> None:
            handled.append("gone" if isinstance(message, Terminated) else str(message))

    async with alone(Room) as cluster:
        call = asyncio.create_task(cluster.grain(Room, "lobby").enter())
        await until(lambda: cluster.system.registry.get("@grain/room/lobby") is not None)
        cluster.system.root.send(cluster.system.pid_of("@grain/room/lobby"), "from outside")
        await asyncio.sleep(0.02)  # the timer is due
        assert handled == []
        go_on.set()
        await call
        await until(lambda: len(handled) == 6)

    assert handled[:2] == ["started", "gone"]
    assert handled[-1] == "call"
    assert set(handled) == {"started", "gone", "sent", "timer", "from outside", "call"}


def _deactivates(context: Any) -> None:
    context.deactivate()


def _stops_itself(context: Any) -> None:
    context.stop(context.self)


def _takes_poison(context: Any) -> None:
    context.poison(context.self)


def _is_ended_by_its_first_message(context: Any) -> None:
    context.send(context.self, "end")


def _fails(context: Any) -> None:
    raise ValueError("no such order")


def _finds_its_storage_away(context: Any) -> None:
    raise StorageUnavailableError("no connection")


@pytest.mark.parametrize(
    ("ending", "error", "why"),
    [
        (_deactivates, ActivationFailedError, "deactivated itself while starting"),
        (_stops_itself, ActivationFailedError, "deactivated itself while starting"),
        (_takes_poison, ActivationFailedError, "deactivated itself while starting"),
        (_is_ended_by_its_first_message, ActivationFailedError, "deactivated repeatedly before it could run"),
        (_fails, ActivationFailedError, "no such order"),
        (_finds_its_storage_away, StorageUnavailableError, "no connection"),
    ],
)
async def test_deactivation_in_start_fails_and_backs_off(
    ending: Callable[[Any], None], error: type[Exception], why: str
):
    starts: Counter[str] = Counter()

    class Order(Grain):
        async def on_started(self) -> None:
            starts[self.context.identity] += 1
            await asyncio.sleep(0)
            if self.context.identity != "good":
                ending(self.context)

        async def look(self) -> str:
            return "good"

        async def on_receive(self, message: object) -> None:
            self.context.deactivate()

    async with alone(Order) as cluster:
        async with asyncio.timeout(5):
            for _ in range(300):
                with pytest.raises(error, match=why):
                    await cluster.grain(Order, "bad").look()
        others = await cluster.grain(Order, "good").look()

    assert others == "good"
    assert starts["good"] == 1
    assert starts["bad"] < 60


class Mute(Exception):
    """An error whose text can't be had: it was made without what `__str__` needs."""

    def __str__(self) -> str:
        raise AttributeError("response")

    __repr__ = __str__


def fail(*_: object) -> Any:
    raise Mute


async def fail_later(*_: object) -> Any:
    await asyncio.sleep(0)
    raise Mute


@pytest.mark.parametrize("function", [fail, fail_later])
@pytest.mark.parametrize("place", ["factory", "can_spawn", "on_started"])
async def test_empty_start_error_fails_fast(place: str, function: Callable[..., Any]):
    class Session(Grain):
        on_started = function if place == "on_started" else Grain.on_started

        async def visit(self) -> int:
            return 1

    kind = Session.kind() if place == "on_started" else Session.kind(**{place: function})

    async with alone(kind) as cluster:
        with pytest.raises(ActivationFailedError, match="Mute"):
            await cluster.grain(Session, "ada", timeout=5).visit()


@pytest.mark.gate
async def test_backoff_grows_and_resets():
    is_broken = True
    starts: list[float] = []

    class Order(Grain):
        async def on_started(self) -> None:
            starts.append(asyncio.get_running_loop().time())
            if is_broken:
                self.context.deactivate()

        async def look(self) -> None:
            return None

    async with alone(Order) as cluster:

        async def is_there() -> bool:
            try:
                await cluster.grain(Order, "1").look()
            except ActivationFailedError:
                return False
            return True

        while len(starts) < 3:
            assert not await is_there()
            await asyncio.sleep(0.005)
        is_broken = False
        await until(is_there)
        hosted = cluster._hosted["order"]

        pauses = [round(after - before, 3) for before, after in pairwise(starts)]  # the clock counts milliseconds
        assert pauses[0] >= 0.2
        assert pauses[1] >= 0.4
        assert not hosted.failures


async def test_deactivating_after_each_call_loses_none():
    class Ticket(Grain):
        async def take(self, number: int) -> int:
            await asyncio.sleep(0)
            self.context.deactivate()
            return number

    async with alone(Ticket) as cluster:
        ticket = cluster.grain(Ticket, "1")

        taken = await asyncio.gather(*(ticket.take(number) for number in range(100)))

    assert taken == list(range(100))


class Customer(Grain):
    async def on_started(self) -> None:
        self.discount = await self.context.grain(Account, self.context.identity).discount()

    async def name(self) -> str:
        return "Smallhold Ltd"


class Account(Grain):
    async def on_started(self) -> None:
        self.owner = await self.context.grain(Customer, self.context.identity).name()

    async def discount(self) -> int:
        return 5


class Basket(Grain):
    def __init__(self, context: Any, price: int) -> None:
        super().__init__(context)
        self.unit = price

    async def price(self) -> int:
        return self.unit


class Shelf(Grain):
    async def unit(self) -> int:
        return await self.context.grain(Basket, self.context.identity).price()


async def _filled(context: Any) -> Basket:
    return Basket(context, await context.grain(Shelf, context.identity).unit())


@pytest.mark.parametrize("members", [1, 2])
async def test_activation_cycle_fails_fast(members: int):
    kinds = [[Customer, Basket.kind(_filled)], [Account, Shelf]]
    async with cluster_of(0, config=ClusterConfig(lease=LEASE)) as fixture:
        for some in kinds if members == 2 else [[*kinds[0], *kinds[1]]]:
            await fixture.add_member(some)
        await fixture.agreed()
        caller = fixture.members[0]

        async with asyncio.timeout(5):  # half of the time that a call has
            with pytest.raises(ActivationFailedError, match=r"customer/7.*account/7") as through_hooks:
                await caller.grain(Customer, "7").name()
            with pytest.raises(ActivationFailedError, match=r"basket/tea.*shelf/tea"):
                await caller.grain(Basket, "tea").price()

    assert "CallCycleError" in str(through_hooks.value)


async def test_stopping_grain_cannot_await_successor():
    errors: list[BaseException] = []

    class Session(Grain):
        async def look(self) -> str:
            return "here"

        async def leave(self) -> None:
            self.context.deactivate()
            try:
                await self.context.grain(Mirror, "m").look_at(self.context.identity)
            except GrainError as error:
                errors.append(error)

    class Mirror(Grain):
        async def look_at(self, session: str) -> str:
            return await self.context.grain(Session, session).look()

    async with alone(Session, Mirror) as cluster:
        async with asyncio.timeout(5):
            await cluster.grain(Session, "1").leave()
        again = await cluster.grain(Session, "1").look()

    assert "CallCycleError" in str(errors[0])
    assert again == "here"


async def test_actor_start_cycle_fails_fast():
    errors: list[BaseException] = []

    async def receive(context: Any) -> object:
        if context.identity == "a" and isinstance(context.message, str):
            return "answer"
        if type(context.message).__name__ == "Started":
            try:
                await context.cluster.get("b" if context.identity == "a" else "a", "actor")
            except CallCycleError as error:
                errors.append(error)
        return None

    async with alone(ClusterKind("actor", Props.from_function(receive))) as cluster:
        async with asyncio.timeout(5):
            assert await cluster.request("a", "actor", "hello") == "answer"

    assert len(errors) == 1


async def test_poisoned_grain_reactivates_immediately():
    class Cart(Grain):
        async def look(self) -> int:
            return self.context.token

    async with alone(Cart) as cluster:
        first = await cluster.grain(Cart, "1").look()
        cluster.system.root.send(await cluster.get("1", "cart"), PoisonPill())
        second = await cluster.grain(Cart, "1").look()

    assert second > first
