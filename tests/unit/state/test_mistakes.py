"""Mistakes with state fields raise an error or log a warning."""

from dataclasses import dataclass

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, ConfigError, Grain, GrainError, State, StateList, StateMap, transaction


@dataclass
class Booking:
    paid: bool = False


async def warnings_of(body):
    """Run `body` in a transaction of two grains, and return the state fields that warnings name."""

    class Hall(Grain, transactional=False):
        status = State(str, default="")
        wanted = State(str, default="")
        seats = StateMap(str, Booking)
        history = StateList(Booking, maxlen=500)

        async def run(self) -> None:
            await self.seats.put_many({"A1": Booking(), "A2": Booking()})
            await self.history.extend([Booking()] * 150)
            async with transaction(self):
                await body(self)

    with capture_logs() as logs:
        async with Cluster("shop", kinds=[Hall]) as cluster:
            await cluster.grain(Hall, "east").run()
            await cluster.grain(Hall, "west").run()
    return [line["state"].rpartition(".")[2] for line in logs if line["log_level"] == "warning"]


@pytest.mark.parametrize("use", [bool, lambda it: it == "a", lambda it: it != "a", lambda it: it in ("a", "b")])
async def test_condition_without_value_raises(use):
    async def body(hall):
        use(hall.status)

    with pytest.raises(GrainError, match=r"Use `self\.status\.value`"):
        await warnings_of(body)


async def test_comparing_two_fields_warns():
    async def body(hall):
        assert hall.status != hall.wanted

    assert await warnings_of(body) == ["status"]


@pytest.mark.parametrize(
    ("then", "expected"),
    [
        (lambda seats, booking: seats.get("A1"), ["seats"]),
        (lambda seats, booking: seats.put("A2", Booking()), ["seats"]),
        (lambda seats, booking: seats.put("A1", booking), []),
        (lambda seats, booking: seats.remove("A1"), []),
        (lambda seats, booking: seats.clear(), []),
    ],
)
async def test_unsaved_entry_mutation_warns_once(then, expected):
    async def body(hall):
        booking = await hall.seats.get("A1")
        booking.paid = True
        await then(hall.seats, booking)

    assert await warnings_of(body) == expected


async def test_mutation_in_nested_transaction_warns():
    async def body(hall):
        async with transaction(hall):
            async for _, booking in hall.seats.items():
                booking.paid = True

    assert await warnings_of(body) == ["seats"]


@pytest.mark.parametrize("read", [iter, reversed, lambda items: items[-2:], lambda items: [items[-1]]])
async def test_mutated_item_warns_once(read):
    async def body(hall):
        next(iter(read(hall.history))).paid = True

    assert await warnings_of(body) == ["history"]


async def test_read_and_rewrite_do_not_warn():
    async def body(hall):
        await hall.seats.get("A1")
        items = list(hall.history)
        items[0].paid = True
        await hall.history.clear()
        await hall.history.extend(items)

    assert await warnings_of(body) == []


async def test_stateless_transaction_is_rejected():
    class Announcer(Grain):
        @transaction
        async def announce(self) -> None:
            await self.outbox.publish("news", "paid")

    class Counting(Announcer, transactional=False):
        count = State(int, default=0)

    class Transactional(Announcer, transactional=True):
        pass

    kinds = [Announcer.kind(lambda context: Counting()), Counting, Transactional]
    async with Cluster("shop", kinds=kinds) as cluster:
        for cls in (Announcer, Counting, Transactional):
            await cluster.grain(cls, "a").announce()

    with pytest.raises(ConfigError, match=r"Announcer.announce: .* declares no state; add a State"):
        Cluster("shop", kinds=[Announcer])
