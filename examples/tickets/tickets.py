"""A ticket shop: a cart holds seats for ten minutes, and its checkout buys all of them or none.

Start reading at `Cart`. README.md has the commands.
"""

import asyncio
import os
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from dbgrains import Cluster, Grain, GrainError, State, internal, readonly, transaction

HELD_FOR = timedelta(minutes=10)

SEATS_MAX = 10
"""Per cart. A transaction covers at most 64 grains."""


@dataclass(frozen=True)
class Offer:
    """Seats 1 to `seats` of an event, each for `price` cents."""

    seats: int
    price: int


class Event(Grain, transactional=True):
    """A concert. Carts only read it, so their transactions share it instead of waiting for each other."""

    offer = State(Offer)

    async def put_on_sale(self, seats: int, price: int) -> None:
        self.offer.value = Offer(seats, price)

    @readonly
    async def price_of(self, number: int) -> int:
        offer = self.offer.value
        if offer is None or not 1 <= number <= offer.seats:
            raise GrainError(f"{self.context.identity} has no seat {number}", code="unknown_seat")
        return offer.price

    async def announce(self, subject: str, users: list[str]) -> None:
        for user in users:
            await self.outbox.call(self.context.grain(Mailer, user).send, subject)


class Seat(Grain, transactional=True):
    """One seat. Its identity is `event:number`."""

    user = State(str)
    is_sold = State(bool, default=False)

    @internal
    async def hold(self, user: str) -> None:
        if self.user.value is not None:
            raise GrainError(f"{self.context.identity} is taken", code="taken")
        self.user.value = user

    @internal
    async def sell(self) -> None:
        self.is_sold.value = True

    @internal
    async def release(self) -> None:
        await self.forget()

    @readonly
    async def status(self) -> str:
        if self.user.value is None:
            return "free"
        return f"sold to {self.user.value}" if self.is_sold.value else f"held for {self.user.value}"


class Wallet(Grain, transactional=True):
    """The credit of one user."""

    cents = State(int, default=0)

    async def deposit(self, cents: int) -> None:
        self.cents.value += cents

    @internal
    async def charge(self, cents: int) -> None:
        if cents > self.cents.value:
            raise GrainError(f"{cents - self.cents.value} cents are missing", code="insufficient_funds")
        self.cents.value -= cents

    @readonly
    async def balance(self) -> int:
        return self.cents.value


class Cart(Grain, transactional=True):
    """The seats that one user holds. Each method changes the cart and its seats in one transaction."""

    prices = State(dict[str, int], default={})  # by seat

    @transaction(across=True)
    async def add(self, event: str, number: int) -> None:
        """Hold a seat at today's price. The hold starts with the first seat, so further ones cannot prolong it."""
        if len(self.prices.value) >= SEATS_MAX:
            raise GrainError(f"a cart holds at most {SEATS_MAX} seats", code="cart_full")
        price, seat = await self.context.grain(Event, event).price_of(number), f"{event}:{number}"
        await self.context.grain(Seat, seat).hold(self.context.identity)
        if not self.prices.value:
            await self.reminders.set("hold", self.release, after=HELD_FOR)
        self.prices.value[seat] = price

    @transaction(across=True)
    async def check_out(self) -> list[str]:
        """Buy the held seats, and return them."""
        user, seats = self.context.identity, list(self.prices.value)
        if not seats:
            raise GrainError("the cart is empty, or its hold has expired", code="cart_empty")
        for seat in seats:
            await self.context.grain(Seat, seat).sell()
        await self.context.grain(Wallet, user).charge(sum(self.prices.value.values()))  # if this raises, none is sold
        mailer = self.context.grain(Mailer, user)
        await self.outbox.options(urgent=True).call(mailer.send, f"Your tickets: {', '.join(seats)}")
        await self.reminders.cancel("hold")
        self.prices.value = {}
        return seats

    @internal
    @transaction(across=True)
    async def release(self) -> None:
        """Free the held seats. The reminder calls this."""
        for seat in self.prices.value:
            await self.context.grain(Seat, seat).release()
        self.prices.value = {}


async def send_mail(user: str, subject: str, idempotency_key: str) -> None:
    """Stands for a slow mail service, which sends one mail per idempotency key."""
    await asyncio.sleep(0.2)
    print(f"mail to {user}: {subject}", flush=True)


class Mailer(Grain):
    """Sends the mail of one user."""

    @internal
    async def send(self, subject: str) -> None:
        await send_mail(self.context.identity, subject, self.outbox.call_id)


KINDS = [Event, Seat, Wallet, Cart, Mailer.kind(jobs_max=2)]  # the mail service allows a member two connections


def new_cluster() -> Cluster:
    # This example may run in memory. A service passes its URL in any case, so that a missing one stops it.
    given = {"redis": os.getenv("DBGRAINS_REDIS"), "postgres": os.getenv("DBGRAINS_POSTGRES")}
    urls: dict[str, Any] = {name: url for name, url in given.items() if url}
    return Cluster("tickets", kinds=KINDS, **urls)
