"""A call fails if it mutates its copy of a map entry or a list item, and neither stores nor returns that."""

import tracemalloc
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field, replace

import pytest

from dbgrains import Cluster, Grain, GrainError, State, StateList, StateMap, readonly, reentrant, transaction
from dbgrains.core.activation.methods.call_checks import FIRST_CALLS
from dbgrains.state.tracking import copies

BODIES = []

LOST = r"mutated an entry of Hall\.seats of hall/main, but neither put nor returned it"


@dataclass
class Booking:
    paid: bool = False
    notes: list[str] = field(default_factory=list)


class Hall(Grain, transactional=False):
    takings = State(int, default=0)
    seats = StateMap(int, Booking)
    archive = StateMap(int, Booking)
    history = StateList(Booking, maxlen=5)

    async def plain(self, number: int) -> list[Booking] | None:
        return await BODIES[number](self)

    @reentrant
    async def interleaved(self, number: int) -> list[Booking] | None:
        return await BODIES[number](self)

    @transaction
    async def whole_transaction(self, number: int) -> list[Booking] | None:
        return await BODIES[number](self)

    @transaction
    async def take_money(self) -> None:
        self.takings.value += 10

    @readonly
    async def reader(self, number: int) -> list[Booking] | None:
        return await BODIES[number](self)

    async def stream(self, number: int) -> AsyncIterator[int]:
        await BODIES[number](self)
        yield 1

    async def on_receive(self, number: int) -> None:
        await BODIES[number](self)

    @readonly
    async def read(self) -> tuple[int, bool, bool]:
        return self.takings.value, (await self.seats.get(1, Booking())).paid, self.history[0].paid


class LiveHall(Hall, transactional=True, kind="live"):
    pass


def body(function):
    BODIES.append(function)
    return len(BODIES) - 1


async def fill(self):
    await self.seats.put_many({1: Booking(), 2: Booking()})
    await self.history.append(Booking())


async def pay(self):
    booking = await self.seats.get(1)
    booking.paid = True
    return booking


async def pay_without_put(self):
    await pay(self)


@pytest.fixture
async def cluster():
    async with Cluster("shop", kinds=[Hall, LiveHall]) as cluster:
        for cls in (Hall, LiveHall):
            await cluster.grain(cls, "main").plain(body(fill))
        yield cluster


@pytest.fixture
def hall(cluster):
    return cluster.grain(Hall, "main")


@pytest.fixture(params=["plain", "interleaved", "whole_transaction"])
def call(hall, request):
    return lambda function: getattr(hall, request.param)(body(function))


async def test_a_lost_mutation_fails_every_call(call):
    for _ in range(FIRST_CALLS + 2):
        with pytest.raises(GrainError, match=LOST):
            await call(pay_without_put)


async def test_a_transaction_with_a_lost_mutation_commits_nothing(hall):
    async def pay_and_take_money(self):
        await pay(self)
        await self.take_money()

    with pytest.raises(GrainError, match=LOST):
        await hall.whole_transaction(body(pay_and_take_money))

    assert await hall.read() == (0, False, False)


async def test_a_lost_mutation_fails_on_receive(cluster):
    with pytest.raises(GrainError, match=LOST):
        await cluster.request("main", "hall", body(pay_without_put))


async def put_other_key(self, _):
    await self.seats.put(2, Booking())


async def put_and_mutate_again(self, booking):
    await self.seats.put(1, booking)
    booking.notes.append("late")


async def return_another(self, _):
    return [await self.seats.get(1)]


@pytest.mark.parametrize("then", [put_other_key, put_and_mutate_again, return_another])
async def test_storing_or_returning_something_else_is_not_enough(call, then):
    async def run(self):
        return await then(self, await pay(self))

    with pytest.raises(GrainError, match=LOST):
        await call(run)


@pytest.mark.parametrize(
    "store",
    [
        lambda self, booking: self.seats.put(1, booking),
        lambda self, booking: self.seats.put(1, replace(booking, notes=["copy"])),
        lambda self, booking: self.archive.put(7, booking),
        lambda self, booking: self.history.append(booking),
        lambda self, _: self.seats.remove(1),
        lambda self, _: self.seats.clear(),
    ],
)
async def test_a_mutated_entry_may_be_stored_or_removed(call, store):
    async def run(self):
        booking = await pay(self)
        await self.take_money()  # this transaction ends before the entry is stored
        await store(self, booking)

    assert await call(run) is None


async def test_mutated_copies_may_be_returned(hall, call):
    async def run(self):
        self.history[0].paid, item = False, self.history[0]
        item.paid = True
        return [await pay(self), item]

    assert await call(run) == [Booking(paid=True)] * 2
    assert await hall.read() == (0, False, False)


async def test_readers_and_streams_may_change_their_copies(hall):
    await hall.reader(body(pay_without_put))

    assert [item async for item in hall.stream(body(pay_without_put))] == [1]
    assert await hall.read() == (0, False, False)


@pytest.mark.parametrize("cls", [Hall, LiveHall])
async def test_an_item_that_a_reader_or_a_stream_mutates_stays_as_it_was(cluster, cls):
    async def run(self):
        items = list(self.history)
        items[0].paid = True
        return items

    hall = cluster.grain(cls, "main")

    assert await hall.reader(body(run)) == [Booking(paid=True)]
    assert [item async for item in hall.stream(body(run))] == [1]
    assert await hall.read() == (0, False, False)


async def test_a_mutation_before_a_rollback_is_no_mistake(hall):
    async def run(self):
        with suppress(GrainError):
            async with transaction(self):
                await pay(self)
                raise GrainError("declined")

    assert await hall.plain(body(run)) is None


@pytest.mark.parametrize("cls", [Hall, LiveHall])
async def test_a_mutated_default_fails_the_call(cluster, cls):
    async def run(self):
        (await self.seats.get(9, Booking())).notes.append("first")

    with pytest.raises(GrainError, match="neither put nor returned"):
        await cluster.grain(cls, "main").plain(body(run))


async def test_a_live_entry_is_a_copy_after_its_block(cluster):
    async def run(self):
        async with transaction(self):
            booking = await pay(self)
        booking.notes.append("late")

    hall = cluster.grain(LiveHall, "main")
    with pytest.raises(GrainError, match="neither put nor returned"):
        await hall.interleaved(body(run))

    assert await hall.read() == (0, True, False)


@pytest.mark.parametrize("read", [iter, reversed, lambda items: items[-2:], lambda items: [items[-1]]])
async def test_a_mutated_item_fails_the_call_and_stays_as_it_was(hall, call, read):
    async def run(self):
        next(iter(read(self.history))).paid = True

    with pytest.raises(GrainError, match=r"an item of Hall\.history of hall/main, but a StateList is append-only"):
        await call(run)

    assert await hall.read() == (0, False, False)


async def test_a_list_may_be_rewritten(hall, call):
    async def run(self):
        items = list(self.history)
        items[0].paid = True
        await self.history.clear()
        await self.history.extend(items)

    await call(run)

    assert await hall.read() == (0, False, True)


@pytest.fixture
async def large_hall(hall, monkeypatch):
    monkeypatch.setattr(copies, "EVICTION_BYTES", 20_000)
    await hall.plain(body(lambda self: self.seats.put_many({key: Booking(notes=["x" * 1000]) for key in range(1000)})))
    return hall


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_mutation_in_a_long_scan_is_found(large_hall, is_late):
    async def run(self):
        async for key, booking in self.seats.items():
            if key == 3:
                notes = booking.notes
                notes += [] if is_late else ["early"]
        notes += ["late"] if is_late else []

    with pytest.raises(GrainError, match=LOST):
        await large_hall.plain(body(run))


@pytest.mark.gate
async def test_a_scan_needs_bounded_memory(large_hall):
    async def scan(self):
        async for _ in self.seats.items():
            pass

    for _ in range(FIRST_CALLS):
        await large_hall.plain(body(lambda self: self.take_money()))
    tracemalloc.start()
    try:
        await large_hall.plain(body(scan))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 500_000  # the entries and their snapshots have over 2 MB
