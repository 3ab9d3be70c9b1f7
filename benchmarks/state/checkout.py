"""Checkout: transactions per second that find their rows as they go, beside the same in asyncpg.

A checkout reads its cart, which names an event and a seat. It reads the event's price, sells the seat, and records the
payment in the cart. All checkouts read one event, and none changes it. There are 64 callers in the member's process,
and PostgreSQL does not fsync. The run fails unless each checkout has sold one ticket, and has paid for it.

- **dbgrains:** a method with `@transaction(across=True)`. The event and the seat join at their first call.
- **asyncpg:** a transaction of four statements, with `FOR UPDATE` on the cart and `FOR SHARE` on the event. Its pool
  has ten connections.
"""

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

import asyncpg

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target, report_skipped
from benchmarks.harness.runner import Case, Sample, callers, interleave, measured
from dbgrains import Cluster, Grain, State, readonly, transaction
from dbgrains.testing import postgres_server

CALLERS: Final = 64
CARTS: Final = 256
CONNECTIONS: Final = 10
PRICE: Final = 30
EVENT: Final = 1

_TABLES: Final = f"""
CREATE TABLE events AS SELECT {EVENT} AS id, {PRICE} AS price;
CREATE TABLE seats AS SELECT id, 0 AS sold FROM generate_series(0, {CARTS - 1}) AS id;
CREATE TABLE carts AS SELECT id, {EVENT} AS event, id AS seat, 0 AS paid FROM seats;
ALTER TABLE events ADD PRIMARY KEY (id);
ALTER TABLE seats ADD PRIMARY KEY (id);
ALTER TABLE carts ADD PRIMARY KEY (id);
"""


class Event(Grain, transactional=True):
    """Every checkout reads it."""

    price = State(int, default=0)

    async def announce(self, price: int) -> None:
        self.price.value = price

    @readonly
    async def get_price(self) -> int:
        return self.price.value


class Seat(Grain, transactional=True):
    """It can be sold any number of times, so that every round does the same work."""

    sold = State(int, default=0)

    async def sell(self) -> None:
        self.sold.value += 1

    @readonly
    async def get_sold(self) -> int:
        return self.sold.value


class Cart(Grain, transactional=True):
    """Only its state names the grains of its checkout."""

    event = State(int, default=0)
    seat = State(int, default=0)
    paid = State(int, default=0)

    async def choose(self, event: int, seat: int) -> None:
        self.event.value, self.seat.value = event, seat

    @transaction(across=True)
    async def check_out(self) -> None:
        price = await self.context.grain(Event, self.event.value).get_price()
        await self.context.grain(Seat, self.seat.value).sell()
        self.paid.value += price

    @readonly
    async def get_paid(self) -> int:
        return self.paid.value


async def rows(effort: Effort) -> list[Row]:
    """Checkouts per second."""
    if postgres_server.binaries() is None:
        report_skipped("checkout", "it needs PostgreSQL: apt-get install postgresql")
        return []
    operations = effort.operations(2000)
    with postgres_server.PostgresServer() as server:
        async with (
            Cluster("checkout", kinds=[Event, Seat, Cart], postgres=server.dsn) as cluster,
            asyncpg.create_pool(server.dsn, min_size=CONNECTIONS, max_size=CONNECTIONS) as pool,
        ):
            await pool.execute(_TABLES)
            await cluster.grain(Event, EVENT).announce(PRICE)
            carts = [cluster.grain(Cart, number, timeout=60) for number in range(CARTS)]
            for number, cart in enumerate(carts):
                await cart.choose(EVENT, number)
            cases = [
                Case("ours", partial(_round, operations, lambda cart: carts[cart].check_out())),
                Case("plain", partial(_round, operations, partial(_check_out_in_sql, pool))),
            ]
            ours, plain = (await interleave(cases, rounds=effort.rounds)).values()
            await _check_books(cluster, pool, checkouts=operations * (effort.rounds + 1))  # one round warms up
    return [Row.of("one event for all", ours.rate, "/s", Target(), floor=plain.rate)]


async def _round(operations: int, check_out: Callable[[int], Awaitable[None]]) -> Sample:
    async def caller(numbers: Iterator[int]) -> None:
        for number in numbers:
            await check_out(number % CARTS)

    return await measured(callers(CALLERS, operations, caller), operations)


async def _check_out_in_sql(pool: Any, cart: int) -> None:
    async with pool.acquire() as connection, connection.transaction():
        event, seat = await connection.fetchrow("SELECT event, seat FROM carts WHERE id = $1 FOR UPDATE", cart)
        price = await connection.fetchval("SELECT price FROM events WHERE id = $1 FOR SHARE", event)
        await connection.execute("UPDATE seats SET sold = sold + 1 WHERE id = $1", seat)
        await connection.execute("UPDATE carts SET paid = paid + $2 WHERE id = $1", cart, price)


async def _check_books(cluster: Cluster, pool: Any, *, checkouts: int) -> None:
    sold = sum([await cluster.grain(Seat, number).get_sold() for number in range(CARTS)])
    paid = sum([await cluster.grain(Cart, number).get_paid() for number in range(CARTS)])
    in_sql = await pool.fetchrow("SELECT (SELECT sum(sold) FROM seats), (SELECT sum(paid) FROM carts)")
    for name, found in {"dbgrains": (sold, paid), "asyncpg": tuple(in_sql)}.items():
        if found != (checkouts, checkouts * PRICE):
            raise RuntimeError(f"{name}: made {checkouts} checkouts, but its tickets and payments are {found}")
