"""A method's context changes, exits and cancellations do not affect its caller, other grains or the process."""

import asyncio
import decimal
import functools
import sys
from collections.abc import AsyncIterator
from contextvars import ContextVar
from decimal import Decimal

import pytest
import pytest_asyncio

from dbgrains import Cluster, Grain, GrainError, SingleNodeIdentityLookup, State, reentrant, transaction

LANGUAGE: ContextVar[str] = ContextVar("LANGUAGE", default="en")


class Quick(Grain):
    """No method waits."""

    def __init__(self) -> None:
        self.calls = 0

    async def look(self) -> tuple[str, int]:
        self.calls += 1
        return LANGUAGE.get(), decimal.getcontext().prec

    async def counted(self) -> int:
        return self.calls

    async def change(self) -> str:
        decimal.getcontext().prec = 4
        LANGUAGE.set("de")
        return str(Decimal(1) / 3)

    async def leave(self, code: int) -> None:
        sys.exit(code)

    async def result_of_cancelled(self) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        future.cancel()
        future.result()

    async def collect(self, item: str, into: list[str] = []) -> list[str]:  # noqa: B006 - as people write it
        into.append(item)
        return into

    async def collect_by_name(self, item: str, *, into: list[str] = []) -> list[str]:  # noqa: B006
        into.append(item)
        return into


class Waiting(Grain):
    """All methods wait."""

    def __init__(self) -> None:
        self.calls = 0

    async def look(self) -> tuple[str, int]:
        self.calls += 1
        await asyncio.sleep(0)
        return LANGUAGE.get(), decimal.getcontext().prec

    async def counted(self) -> int:
        return self.calls

    async def change(self) -> str:
        decimal.getcontext().prec = 4
        LANGUAGE.set("de")
        await asyncio.sleep(0)
        return str(Decimal(1) / 3)

    async def leave(self, code: int) -> None:
        await asyncio.sleep(0)
        sys.exit(code)

    async def result_of_cancelled(self) -> None:
        task = asyncio.create_task(asyncio.sleep(10))
        task.cancel()
        await task

    async def cancel_itself(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(0)

    @reentrant
    async def cancelled_beside(self) -> None:
        await asyncio.sleep(0)
        await self.result_of_cancelled()

    async def items(self) -> AsyncIterator[int]:
        yield 1
        await self.result_of_cancelled()

    async def collect(self, item: str, into: list[str] = []) -> list[str]:  # noqa: B006
        await asyncio.sleep(0)
        into.append(item)
        return into

    async def collect_by_name(self, item: str, *, into: list[str] = []) -> list[str]:  # noqa: B006
        await asyncio.sleep(0)
        into.append(item)
        return into

    async def stop_all(self) -> str:
        await self.context.system.cluster.shutdown()
        return "goes on"

    async def stop_all_in_a_task(self) -> str:
        await asyncio.create_task(self.context.system.cluster.shutdown())
        return "goes on"


@pytest_asyncio.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[Quick, Waiting]) as cluster:
        yield cluster


@pytest.mark.parametrize("cls", [Quick, Waiting])
async def test_context_changes_do_not_leak(cluster: Cluster, cls: type[Quick] | type[Waiting]) -> None:
    before = decimal.getcontext().prec

    for identity in ("new", "known", "known"):
        assert await cluster.grain(cls, identity).change() == "0.3333"
        assert (LANGUAGE.get(), decimal.getcontext().prec) == ("en", before)
        assert await cluster.grain(Quick, identity).look() == ("en", before)
        assert await cluster.grain(Waiting, identity).look() == ("en", before)


@pytest.mark.parametrize("cls", [Quick, Waiting])
async def test_exit_or_cancellation_fails_only_call(cluster: Cluster, cls: type[Quick] | type[Waiting]) -> None:
    grain = cluster.grain(cls, "g")
    await grain.look()

    with pytest.raises(GrainError, match=r"leave.* failed: SystemExit: 2"):
        await grain.leave(2)
    with pytest.raises(GrainError, match="CancelledError: a task or future that it awaited was cancelled"):
        await grain.result_of_cancelled()
    await grain.look()

    assert await grain.counted() == 2


async def test_self_cancel_concurrent_and_stream_fail_alone(cluster: Cluster) -> None:
    grain = cluster.grain(Waiting, "g")
    await grain.look()

    with pytest.raises(GrainError, match="CancelledError"):
        await grain.cancel_itself()
    with pytest.raises(GrainError, match="CancelledError"):
        await grain.cancelled_beside()
    items = []
    with pytest.raises(GrainError, match="CancelledError"):
        async for item in grain.items():
            items.append(item)
    await grain.look()

    assert items == [1]
    assert await grain.counted() == 2


@pytest.mark.parametrize("cls", [Quick, Waiting])
async def test_default_arguments_are_not_shared(cluster: Cluster, cls: type[Quick] | type[Waiting]) -> None:
    for identity in ("a", "b", "b"):
        assert await cluster.grain(cls, identity).collect("tea") == ["tea"]
        assert await cluster.grain(cls, identity).collect_by_name("tea") == ["tea"]
        assert await cluster.grain(cls, identity).collect("tea", ["milk"]) == ["milk", "tea"]


async def test_defaults_of_transactions_are_fresh_and_injectable() -> None:
    def with_bag(method):
        @functools.wraps(method)
        async def wrapper(self, item):
            return await method(self, item, into=["bag"])

        return wrapper

    class Cart(Grain, transactional=False):
        count = State(int, default=0)

        @transaction
        async def collect(self, item: str, into: list[str] = []) -> list[str]:  # noqa: B006
            into.append(item)
            return into

        @with_bag
        @transaction
        async def pack(self, item: str, into: list[str] = []) -> list[str]:  # noqa: B006
            return [*into, item]

    async with Cluster("shop", kinds=[Cart]) as shop:
        assert [await shop.grain(Cart, name).collect(name) for name in ("ann", "bob")] == [["ann"], ["bob"]]
        assert await shop.grain(Cart, "ann").pack("tea") == ["bag", "tea"]


@pytest.mark.parametrize("method", ["stop_all", "stop_all_in_a_task"])
async def test_shutdown_from_method_does_not_block(method: str) -> None:
    cluster = Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[Waiting])
    await cluster.start_member()

    async with asyncio.timeout(3):
        assert await getattr(cluster.grain(Waiting, "w"), method)() == "goes on"
        await cluster.stopped


async def test_shutdown_from_callback_does_not_block() -> None:
    class Leaves:
        async def start(self, cluster: Cluster) -> None:
            self.cluster = cluster

        async def stop(self) -> None:
            await self.cluster.shutdown()

    cluster = Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[Waiting], extensions=[Leaves()])
    cluster.system.on_shutdown(cluster.shutdown)
    await cluster.start_member()
    await cluster.grain(Waiting, "w").look()

    async with asyncio.timeout(3):
        await cluster.shutdown()
        assert cluster.stopped.is_reached
        assert cluster.system.shutdown_event.is_set()
