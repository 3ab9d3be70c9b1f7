"""By default, an idle grain leaves memory after 15 minutes only if that can lose nothing."""

import asyncio
import gc
from contextlib import suppress
from datetime import timedelta

import pytest

from dbgrains import ActorSystem, Cluster, Grain, GrainError, State, StateList, StateMap
from dbgrains.testing import virtual_clock
from dbgrains.testing.virtual_clock import VirtualClock

HOLDERS = []


class Cart(Grain, transactional=True):
    items = State(list[str], default=[])
    prices = StateMap(str, int)
    history = StateList(str, maxlen=3)

    async def add(self) -> int:
        self.items.value.append("tea")
        return len(self.items.value)


class Stateless(Grain):
    async def add(self) -> None: ...


class Inspected(Cart):
    async def on_started(self) -> None:
        vars(self)


class Rejecting(Cart):
    async def add(self) -> int:
        raise GrainError("no", code="no")


class WithAttribute(Cart):
    async def on_started(self) -> None:
        self.coupon = None


class WithSlot(Cart):
    __slots__ = ("coupon",)

    async def on_started(self) -> None:
        self.coupon = 1


class WithTimer(Cart):
    async def on_started(self) -> None:
        self.timers.set("add", self.add, after=86_400)


class WithHook(Cart):
    async def on_stopping(self) -> None: ...


class WithTask(Cart):
    async def on_started(self) -> None:
        HOLDERS.append(asyncio.create_task(self._wait()))

    async def _wait(self) -> None:
        await asyncio.sleep(2_000)


class Registered(Cart):
    async def on_started(self) -> None:
        HOLDERS.append(self.add)


class Subscribed(Cart):
    async def on_started(self) -> None:
        await self.context.cluster.subscribe("prices", self.context.self)


def active_after(kind, cls, *minutes):
    async def scenario():
        counts = []
        async with Cluster("shop", kinds=[kind], system=ActorSystem(clock=VirtualClock())) as cluster:
            with suppress(GrainError):
                await cluster.grain(cls, "ada").add()
            for wait in minutes:
                await asyncio.sleep(60 * wait)
                counts.append(sum(one.identity == "ada" for one in cluster.activations()))
        return counts

    gc.disable()  # as in an idle process
    try:
        return virtual_clock.run(scenario())
    finally:
        gc.enable()
        HOLDERS.clear()


@pytest.mark.parametrize("cls", [Cart, Stateless, Inspected, Rejecting])
def test_grain_with_nothing_but_state_leaves(cls):
    assert active_after(cls, cls, 14.9, 5) == [1, 0]


@pytest.mark.parametrize("cls", [WithAttribute, WithSlot, WithTimer, WithHook, WithTask, Registered, Subscribed])
def test_grain_that_would_lose_something_stays(cls):
    assert active_after(cls, cls, 20) == [1]


@pytest.mark.parametrize("options", [{"idle_timeout_s": None}, {"stays": True}, {"always": ["ada"]}])
def test_kind_may_keep_its_grains(options):
    assert active_after(Cart.kind(**options), Cart, 20) == [1]


def test_explicit_timeout_of_the_same_length_applies_to_every_grain():
    assert active_after(WithAttribute.kind(idle_timeout_s=900.0), WithAttribute, 20) == [0]


@pytest.mark.parametrize(("cls", "warns"), [(Cart, False), (WithAttribute, True)])
def test_grain_that_forget_after_cannot_delete_is_reported(cls, warns, caplog):
    active_after(cls.kind(forget_after=timedelta(days=30)), cls, 20)

    assert ("forget_after does not delete them" in caplog.text) is warns
