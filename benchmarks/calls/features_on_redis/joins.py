"""Transactions across grains whose participants join at their first call."""

import asyncio
from collections.abc import AsyncGenerator
from functools import partial
from typing import Final

from redis.asyncio import Redis

from benchmarks.harness.pairs import Pair
from dbgrains import Cluster, Grain, State, readonly, transaction

SIZES: Final = (6, 60)


class Seat(Grain, transactional=True):
    """A participant."""

    bookings = State(int, default=0)

    async def book(self) -> None:
        self.bookings.value += 1

    @readonly
    async def count(self) -> int:
        return self.bookings.value


class Basket(Grain, transactional=True):
    """Knows its seats only from its state."""

    seats = State(list[Seat], default_factory=list)
    total = State(int, default=0)

    async def fill(self, seats: list[Seat]) -> None:
        self.seats.value = seats

    @transaction(across=True)
    async def book(self) -> None:
        for seat in self.seats.value:
            await seat.book()

    @transaction(across=True)
    async def book_concurrently(self) -> None:
        await asyncio.gather(*(seat.book() for seat in self.seats.value))

    @transaction(across=True)
    async def add_up(self) -> None:
        self.total.value += 1 + sum([await seat.count() for seat in self.seats.value])


async def pairs(redis_url: str) -> AsyncGenerator[Pair]:
    async def write(size: int) -> None:
        async with redis.pipeline() as pipeline:
            for number in range(size):
                pipeline.incr(f"seat {number}")
            await pipeline.execute()

    async def read(size: int) -> None:
        await redis.mget([f"seat {number}" for number in range(size)])
        await redis.incr("total")

    async def basket_of(cluster: Cluster, size: int) -> Basket:
        basket = cluster.grain(Basket, str(size))
        await basket.fill([cluster.grain(Seat, str(number)) for number in range(size)])
        return basket

    async with (
        Redis.from_url(redis_url) as redis,
        Cluster("together", kinds=[Basket, Seat], redis=redis_url) as together,
        Cluster("apart", kinds=[Basket], redis=redis_url) as apart,
        Cluster("apart", kinds=[Seat], redis=redis_url),
    ):
        for title, cluster, method, plain in (
            ("join {} grains", together, "book", write),
            ("join {} grains as a reader", together, "add_up", read),
            ("join {} grains on another member", apart, "book", write),
            ("join {} grains on another member, concurrently", apart, "book_concurrently", write),
        ):
            for size in SIZES:
                yield Pair(title.format(size), getattr(await basket_of(cluster, size), method), partial(plain, size))
