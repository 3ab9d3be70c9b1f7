"""A transaction commits or rolls back the changes through a part of a value that an attribute holds."""

import asyncio
from dataclasses import dataclass, field

import pytest

from dbgrains import Cluster, Grain, GrainError, State, group_commit, idempotent, readonly, reentrant


@dataclass
class Data:
    lines: list[str] = field(default_factory=list)
    count: int = 0


class Order(Grain, transactional=True):
    data = State(Data, default_factory=Data)
    notes = State(list[str], default=[])

    async def on_started(self) -> None:
        self.lines = self.data.value.lines
        self.calls = 0

    def _add(self, sku: str, reads: str) -> None:
        if reads == "before":
            self.data.value.count += 1
        self.lines.append(sku)
        if reads == "after":
            assert self.data.value.count == 0
        if sku == "sold out":
            raise GrainError("sold out")

    async def add(self, sku: str, reads: str) -> None:
        self._add(sku, reads)

    @group_commit
    async def add_in_group(self, sku: str, reads: str) -> None:
        self._add(sku, reads)

    @reentrant
    async def add_and_save(self, sku: str, _: str) -> None:
        self.lines.append(None if sku == "sold out" else sku)
        await self.data.save()

    async def reject_note(self) -> None:
        self.calls += 1
        self.notes.value.append("no")
        raise GrainError("rejected")

    async def read_beside_another_call(self) -> None:
        assert self.data.value.count == 0
        await self.context.grain(Order, "17").peek()

    async def wait_for_another_call(self, sku: str) -> None:
        await self.context.grain(Order, "17").add_for_later(sku)
        raise GrainError("rejected")

    @idempotent
    @reentrant
    async def add_for_later(self, sku: str) -> None:
        self.lines.append(sku)
        self.data.save_later(within=60)

    @reentrant
    async def peek(self) -> tuple[list[str], int]:
        return self.data.value.lines, self.calls

    @readonly
    async def leave(self) -> None:
        self.context.deactivate()


@pytest.fixture
async def order():
    async with Cluster("shop", kinds=[Order]) as cluster:
        yield cluster.grain(Order, "17")


async def stored_lines(order):
    in_memory, _ = await order.peek()
    await order.leave()
    stored, _ = await order.peek()
    assert stored == in_memory
    return stored


@pytest.mark.parametrize("reads", ["before", "after", "never"])
@pytest.mark.parametrize("method", ["add", "add_in_group"])
async def test_exactly_the_successful_calls_are_stored(order, method, reads):
    add = getattr(order, method)
    await add("milk", reads)

    results = await asyncio.gather(
        *(add(sku, reads) for sku in ("tea", "sold out", "cake", "jam")), return_exceptions=True
    )

    assert [result is None for result in results] == [True, False, True, True]
    assert await stored_lines(order) == ["milk", "tea", "cake", "jam"]


async def test_a_change_after_a_failed_save_is_stored(order):
    with pytest.raises(GrainError):
        await order.add_and_save("sold out", "")
    await order.add_and_save("cake", "")

    assert await stored_lines(order) == ["cake"]


async def test_a_change_after_a_concurrent_read_is_stored(order):
    await order.read_beside_another_call()
    await order.add("tea", "never")

    assert await stored_lines(order) == ["tea"]


async def test_the_rollback_of_another_value_keeps_the_grain(order):
    with pytest.raises(GrainError):
        await order.reject_note()

    assert await order.peek() == ([], 1)


async def test_a_rollback_keeps_what_another_call_has_saved_through_the_attribute(order):
    with pytest.raises(GrainError, match="rejected"):
        await order.wait_for_another_call("tea")

    assert await stored_lines(order) == ["tea"]
