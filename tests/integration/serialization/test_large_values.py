"""Large arguments and results are processed in chunks, so that other tasks can run."""

import asyncio
from dataclasses import dataclass, replace

import msgspec
import pytest

from dbgrains import ClusterConfig, Grain, LeaseConfig, MessageError
from dbgrains.testing.cluster_fixture import cluster_of


@dataclass(frozen=True)
class Line:
    sku: str
    count: int


@dataclass(frozen=True)
class Delivery:
    number: int
    lines: list[Line]
    sizes: dict[str, int] | None = None


class Report(msgspec.Struct, rename="camel", frozen=True):
    """A message that is no call of a method."""

    all_lines: tuple[Line, ...]
    title: str = "today"


class Warehouse(Grain):
    """Keeps what it gets."""

    def __init__(self) -> None:
        self.lines: list[Line] = []

    async def put(self, lines: list[Line], by_sku: dict[str, Line], names: set[str], sizes: tuple[int, ...]) -> int:
        assert [type(value) for value in (lines, by_sku, names, sizes)] == [list, dict, set, tuple]
        assert by_sku == {line.sku: line for line in lines}
        assert names == by_sku.keys()
        assert sizes == tuple(line.count for line in lines)
        self.lines.extend(lines)
        lines.clear()
        return len(self.lines)

    async def deliver(self, delivery: Delivery) -> Delivery:
        return delivery

    async def sort(self, shelves: dict[str, list[Line]]) -> list[list[Line]]:
        return list(shelves.values())

    async def on_receive(self, message: object) -> Report:
        assert isinstance(message, Report)
        return message

    async def content(self) -> list[Line]:
        await asyncio.sleep(0)
        return self.lines

    async def count(self, lines: list[int]) -> int:
        return len(lines)


LINES = [Line(f"sku {number}", number) for number in range(40_000)]

STEADY = replace(ClusterConfig.for_tests(), lease=LeaseConfig())
"""Comparing so many lines holds the event loop for as long as a short lease allows."""


@pytest.mark.slow
async def test_collections_round_trip():
    async with cluster_of(1, kinds=[Warehouse], client=True, config=STEADY) as fixture:
        warehouse = fixture.client.grain(Warehouse, "north")

        by_sku = {line.sku: line for line in LINES}
        count = await warehouse.put(LINES, by_sku, set(by_sku), tuple(range(len(LINES))))
        content = await warehouse.content()

    assert count == len(LINES)
    assert content == LINES


@pytest.mark.gate
async def test_collection_in_object_round_trips():
    delivery = Delivery(7, LINES, {line.sku: line.count for line in LINES})
    report = Report(tuple(LINES))
    async with cluster_of(1, kinds=[Warehouse], messages=[Report], client=True, config=STEADY) as fixture:
        warehouse = fixture.client.grain(Warehouse, "north")

        answers = [
            await warehouse.deliver(delivery),
            await warehouse.deliver(Delivery(8, LINES)),
            await fixture.client.request("north", "warehouse", report),
        ]

    assert answers == [delivery, Delivery(8, LINES), report]


@pytest.mark.gate
async def test_nested_collections_round_trip():
    shelves = {"small": LINES[:2], "large": LINES, "empty": []}
    async with cluster_of(1, kinds=[Warehouse], client=True, config=STEADY) as fixture:
        assert await fixture.client.grain(Warehouse, "north").sort(shelves) == list(shelves.values())


@pytest.mark.slow
async def test_large_calls_queue_at_busy_grain():
    async with cluster_of(1, kinds=[Warehouse], client=True, config=STEADY) as fixture:
        warehouse = fixture.client.grain(Warehouse, "north")

        counts = await asyncio.gather(*(warehouse.count(list(range(100_000 + number))) for number in range(12)))

    assert counts == [100_000 + number for number in range(12)]


async def test_invalid_item_is_named():
    async with cluster_of(1, kinds=[Warehouse], client=True, config=STEADY) as fixture:
        warehouse = fixture.client.grain(Warehouse, "north")

        with pytest.raises(MessageError, match=r"argument 'lines' at `\[150000\]`: Expected `int`, got `str`"):
            await warehouse.count([*range(150_000), "many"])


async def test_decoding_does_not_block_loop():
    count = Warehouse.kind().contract.methods["count"]
    rounds = 0

    async def count_rounds() -> None:
        nonlocal rounds
        while True:
            rounds += 1
            await asyncio.sleep(0)

    others = asyncio.create_task(count_rounds())
    call = await count.bytes_call.decode_in_parts(count.call((list(range(500_000)),)).payload)
    others.cancel()

    assert call.arguments == (list(range(500_000)),)
    assert rounds > 10
