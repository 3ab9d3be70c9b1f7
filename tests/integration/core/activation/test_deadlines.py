"""Nested calls inherit the deadline of their caller."""

import asyncio
from typing import Any

import pytest

from dbgrains import ClusterConfig, Grain, GrainError, RequestTimeoutError, oneway
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of
from tests.integration.support.clusters import LEASE
from tests.support.waiting import until

pytestmark = pytest.mark.slow

go_on = asyncio.Event()
done: list[Any] = []
errors: list[RequestTimeoutError] = []


class Warehouse(Grain):
    async def busy(self) -> None:
        done.append("busy")
        await go_on.wait()

    async def reserve(self, what: str) -> str:
        done.append(what)
        return what

    @oneway
    async def note(self, what: str) -> None:
        done.append(what)


class Order(Grain):
    async def place(self, what: str, timeout: float | None = None) -> str:
        try:
            return await self.context.grain(Warehouse, "w", timeout=timeout).reserve(what)
        except RequestTimeoutError as error:
            errors.append(error)
            raise

    async def place_late(self, what: str) -> None:
        await go_on.wait()
        await self.context.grain(Warehouse, "w").note(f"{what} was late")
        await self.place(what)


class Shop(Grain):
    async def on_started(self) -> None:
        self.stock = "unknown"
        try:
            self.stock = await self.context.grain(Warehouse, "w").reserve("stock")
        except RequestTimeoutError as error:
            errors.append(error)

    async def look(self) -> str:
        return self.stock


@pytest.fixture(params=[1, 2])
async def fixture(request: pytest.FixtureRequest):
    global go_on
    go_on = asyncio.Event()
    done.clear()
    errors.clear()
    async with cluster_of(0, config=ClusterConfig(lease=LEASE)) as fixture:
        for kinds in [[Order, Shop, Warehouse]] if request.param == 1 else [[Order, Shop], [Warehouse]]:
            await fixture.add_member(kinds)
        await fixture.agreed()
        await fixture.members[0].grain(Order, "1", timeout=20.0).place("first")
        done.clear()
        yield fixture


async def _occupied(fixture: ClusterFixture) -> asyncio.Task[None]:
    busy = asyncio.create_task(fixture.members[0].grain(Warehouse, "w", timeout=30.0).busy())
    await until(lambda: done == ["busy"])
    return busy


async def test_nested_call_inherits_deadline(fixture: ClusterFixture):
    busy = await _occupied(fixture)

    with pytest.raises((RequestTimeoutError, GrainError)):  # of the order, or of the warehouse, which ends with it
        await fixture.members[0].grain(Order, "1", timeout=0.5).place("tea")
    await until(lambda: len(errors) == 1)
    go_on.set()
    await busy
    answer = await fixture.members[0].grain(Order, "1").place("milk")

    assert answer == "milk"
    assert done == ["busy", "milk"]
    assert "limited by the deadline of the caller" in errors[0].__notes__[-1]


async def test_shorter_explicit_timeout_wins(fixture: ClusterFixture):
    busy = await _occupied(fixture)

    with pytest.raises(GrainError, match="RequestTimeoutError"):
        await fixture.members[0].grain(Order, "1", timeout=20.0).place("tea", 0.1)
    go_on.set()
    await busy

    assert not hasattr(errors[0], "__notes__")


@pytest.mark.parametrize("gives_up", ["in time", "by cancelling"])
async def test_abandoned_method_finishes_its_calls(fixture: ClusterFixture, gives_up: str):
    order = fixture.members[-1].grain(Order, "1", timeout=0.5 if gives_up == "in time" else 20.0)

    call = asyncio.create_task(order.place_late("tea"))
    await asyncio.wait((call,), timeout=0.7)
    call.cancel()
    await asyncio.wait((call,))
    await asyncio.sleep(0.1)  # the cancellation is in flight
    go_on.set()

    await until(lambda: done == ["tea was late", "tea"])
    assert not errors


async def test_timed_out_activation_is_retried(fixture: ClusterFixture):
    busy = await _occupied(fixture)

    with pytest.raises(RequestTimeoutError):
        await fixture.members[0].grain(Shop, "1", timeout=1.0).look()
    patient = asyncio.create_task(fixture.members[0].grain(Shop, "1", timeout=20.0).look())
    await until(lambda: len(errors) == 1)
    go_on.set()
    await busy

    assert await patient == "stock"
    assert done == ["busy", "stock"]
