"""The shop sells each seat once, frees unpaid seats, and mails tickets first."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest
from tickets import HELD_FOR, KINDS, SEATS_MAX, Cart, Event, Seat, Wallet

from dbgrains import Cluster, GrainError
from dbgrains.testing import Simulation, Stage

STAGE = Stage(kinds=lambda sim: KINDS)
SECOND = timedelta(seconds=1)


@pytest.fixture(autouse=True)
def mails(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    sent: list[str] = []

    async def send_mail(user: str, subject: str, idempotency_key: str) -> None:
        sent.append(f"{user}: {subject}")

    monkeypatch.setattr("tickets.send_mail", send_mail)
    return sent


@pytest.fixture
async def shop() -> AsyncIterator[Cluster]:
    async with Cluster("test", kinds=KINDS) as cluster:
        await fill_cart(cluster)
        yield cluster


async def fill_cart(cluster: Cluster) -> None:
    """Ada has 100 cents, and holds seats 1 and 2 for 40 each."""
    await cluster.grain(Event, "jazz").put_on_sale(seats=20, price=40)
    await cluster.grain(Wallet, "ada").deposit(100)
    for number in (1, 2):
        await cluster.grain(Cart, "ada").add("jazz", number)


async def statuses(cluster: Cluster, *numbers: int) -> set[str]:
    return {await cluster.grain(Seat, f"jazz:{number}").status() for number in numbers}


async def test_duplicate_checkouts_buy_and_mail_once(shop: Cluster, mails: list[str]):
    cart = shop.grain(Cart, "ada", idempotency_key="order-1")

    bought = await asyncio.gather(cart.check_out(), cart.check_out())
    await shop.pass_time(2 * HELD_FOR)

    assert bought == [["jazz:1", "jazz:2"]] * 2
    assert await statuses(shop, 1, 2) == {"sold to ada"}
    assert await shop.grain(Wallet, "ada").balance() == 20
    assert mails == ["ada: Your tickets: jazz:1, jazz:2"]


async def test_declined_checkout_changes_nothing(shop: Cluster, mails: list[str]):
    cart = shop.grain(Cart, "ada")
    await cart.add("jazz", 3)

    with pytest.raises(GrainError, match="20 cents are missing"):
        await cart.check_out()
    await shop.pass_time(SECOND)

    assert await statuses(shop, 1, 2, 3) == {"held for ada"}
    assert (await shop.grain(Wallet, "ada").balance(), mails) == (100, [])


async def test_one_of_many_buyers_gets_a_seat(shop: Cluster):
    adds = (shop.grain(Cart, str(user)).add("jazz", 20) for user in range(5))

    results = await asyncio.gather(*adds, return_exceptions=True)

    assert [error.code for error in results if isinstance(error, GrainError)] == ["taken"] * 4
    assert await statuses(shop, 20) == {f"held for {results.index(None)}"}


async def test_cart_rejects_unknown_and_too_many_seats(shop: Cluster):
    cart = shop.grain(Cart, "ada")
    with pytest.raises(GrainError, match="no seat 21"):
        await cart.add("jazz", 21)

    for number in range(3, SEATS_MAX + 1):
        await cart.add("jazz", number)

    with pytest.raises(GrainError, match="at most"):
        await cart.add("jazz", 20)


async def test_hold_expires_after_the_first_seat(shop: Cluster):
    cart = shop.grain(Cart, "ada")
    await shop.pass_time(HELD_FOR / 2)
    await cart.add("jazz", 3)
    assert await statuses(shop, 1, 2, 3) == {"held for ada"}

    await shop.pass_time(HELD_FOR / 2 + SECOND)

    assert await statuses(shop, 1, 2, 3) == {"free"}
    with pytest.raises(GrainError, match="expired"):
        await cart.check_out()


def test_hold_expires_after_a_crash():
    async def crash(sim: Simulation) -> set[str]:
        await sim.open_database()
        first = await sim.add_member("one")
        await first.process.run(fill_cart(first.cluster))
        first.crash()
        await sim.sleep(HELD_FOR.total_seconds())
        second = await sim.add_member("two")
        await sim.sleep(10)
        return await second.process.run(statuses(second.cluster, 1, 2))

    assert Simulation(STAGE).run(crash) == {"free"}


def test_tickets_overtake_announcements(monkeypatch: pytest.MonkeyPatch):
    started: list[str] = []

    async def slow_mail(user: str, subject: str, idempotency_key: str) -> None:
        started.append(subject)
        await asyncio.sleep(0.2)

    async def buy_during_backlog(cluster: Cluster) -> int:
        await fill_cart(cluster)
        for event in range(20):  # senders take turns, so an ordinary job would wait for each of these
            await cluster.grain(Event, str(event)).announce("News", [f"fan-{event}-{fan}" for fan in range(3)])
        await cluster.grain(Cart, "ada").check_out()
        return len(started)

    async def scenario(sim: Simulation) -> int:
        await sim.open_database()
        member = await sim.add_member("one")
        before = await member.process.run(buy_during_backlog(member.cluster))
        await sim.sleep(10)
        return before

    monkeypatch.setattr("tickets.send_mail", slow_mail)

    before = Simulation(STAGE).run(scenario)

    assert before < 10
    assert "Your tickets: jazz:1, jazz:2" in started[before : before + 2]
    assert started.count("News") == 60
