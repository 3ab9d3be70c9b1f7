"""The counters as rows: a route that runs one upsert through an asyncpg pool.

The routes are plain Starlette ones in a FastAPI app. Like the gateway of dbgrains, they skip FastAPI's parameters.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import cache, partial
from typing import Any, Final

import asyncpg
import uvloop
from fastapi import FastAPI, Request, Response

from benchmarks.fixtures.order import Order, PlaceOrder
from benchmarks.http.durable_http.service import (
    COUNTERS,
    EXPIRING,
    RETENTION_S,
    TRANSFER_PATHS,
    RequestName,
    Service,
    Setup,
    payee_of,
    serve,
    serve_and_sweep,
    workers_of,
)

UPSERT: Final = "INSERT INTO counters VALUES ($1, 1) ON CONFLICT (id) DO UPDATE SET n = counters.n + 1 RETURNING n"

BATCH_UPSERT: Final = (
    "INSERT INTO counters VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET n = counters.n + $2 RETURNING n"
)

KEYED_UPSERT: Final = f"WITH counter AS ({UPSERT}) INSERT INTO keys SELECT $2, n FROM counter RETURNING n"
"""A duplicate key fails the whole statement, which rolls back the increment."""

ORDER_UPSERT: Final = (
    "INSERT INTO counters VALUES ($1, 1, $2) ON CONFLICT (id) DO UPDATE SET n = counters.n + 1, body = $2 RETURNING n"
)

ORDER_UPDATE: Final = "UPDATE counters SET n = n + 1, body = $3 WHERE id = $1 AND n = $2 RETURNING n"
"""An optimistic update needs two round trips, where `SELECT FOR UPDATE` in a transaction needs four."""

TRANSFER: Final = "UPDATE accounts SET n = n + CASE id WHEN $1 THEN -1 ELSE 1 END WHERE id IN ($1, $2) RETURNING n"

INCREMENT_PATH: Final = "/counters/%d/increment"
PATHS: Final[dict[RequestName, str]] = {
    "hot": "/hot/%d/increment",
    "group": "/batched/%d/increment",
    "place": "/carts/%d/place",
    "change": "/carts/%d/change",
    "read": "/carts/%d/revision",
    **TRANSFER_PATHS,
}

SWEEP: Final = f"DELETE FROM keys WHERE created < now() - interval '{RETENTION_S} s'"


POOL_SIZES: Final = (16, 2)
"""The fastest of 1 to 32 connections: for many rows, and for one hot row, whose lock more connections only wait for."""

DISTANT_POOL_SIZES: Final = (64, 16)


@asynccontextmanager
async def start(setup: Setup) -> AsyncIterator[Service]:
    url = f"{setup.postgres}&search_path=upsert"
    await query(url, "CREATE SCHEMA upsert")
    await query(url, "CREATE TABLE counters (id int PRIMARY KEY, n bigint NOT NULL, body text)")
    await query(url, "CREATE TABLE keys (key text PRIMARY KEY, n bigint NOT NULL)")
    await create_accounts(url)
    if setup.expiring:
        await query(url, "ALTER TABLE keys ADD created timestamptz NOT NULL DEFAULT now()")
        await query(url, "CREATE INDEX ON keys (created)")
    sizes = DISTANT_POOL_SIZES if setup.delay_s else POOL_SIZES
    async with workers_of(setup, __name__, url, *map(str, sizes)) as workers:
        stored_total = partial(query, url, "SELECT sum(n) FROM counters")
        has_retained = partial(query, url, "SELECT 1 FROM keys LIMIT 1")
        port = workers[0].announcement["port"]
        yield Service(port, INCREMENT_PATH, stored_total, has_retained, partial(balances, url), paths=PATHS)


async def create_accounts(url: str) -> None:
    await query(url, "CREATE TABLE accounts (id int PRIMARY KEY, n bigint NOT NULL)")
    await query(url, f"INSERT INTO accounts SELECT generate_series(0, {2 * COUNTERS - 1}), 0")


async def balances(url: str) -> tuple[int, int]:
    payers = await query(url, f"SELECT sum(n) FROM accounts WHERE id < {COUNTERS}")
    return payers, await query(url, f"SELECT sum(n) FROM accounts WHERE id >= {COUNTERS}")


async def query(url: str, statement: str) -> int:
    """Run one statement on a new connection. Returns its numeric result, or 0 if it has none."""
    connection = await asyncpg.connect(url)
    try:
        return int(await connection.fetchval(statement) or 0)
    finally:
        await connection.close()


async def _skip_reset(_: object) -> None:
    """Save the round trip with which a pool resets each released connection."""


class BatchedCounter:
    """Adds up the increments that arrive during a commit, and writes them with the next one."""

    def __init__(self, pool: Any, number: int) -> None:
        self._pool, self._number = pool, number
        self._queued: list[asyncio.Future[int]] = []
        self._writer: asyncio.Task[None] | None = None

    def increment(self) -> asyncio.Future[int]:
        self._queued.append(asyncio.get_running_loop().create_future())
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write())
        return self._queued[-1]

    async def _write(self) -> None:
        while batch := self._queued:
            self._queued = []
            total = await self._pool.fetchval(BATCH_UPSERT, self._number, len(batch))
            for value, reply in enumerate(batch, start=total - len(batch) + 1):
                reply.set_result(value)


def _route(app: FastAPI, path: str, handler: Callable[[int, Request], Awaitable[object]]) -> None:
    async def endpoint(request: Request) -> Response:
        return Response(str(await handler(request.path_params["number"], request)), media_type="application/json")

    app.add_route(path.replace("%d", "{number:int}"), endpoint, methods=["POST"])


async def main() -> None:
    app, (size, hot_size) = FastAPI(), map(int, sys.argv[2:4])
    create_pool = partial(asyncpg.create_pool, sys.argv[1], reset=_skip_reset)
    async with (
        create_pool(min_size=size, max_size=size) as pool,
        create_pool(min_size=hot_size, max_size=hot_size) as hot_pool,
    ):

        async def increment(number: int, request: Request) -> object:
            if (key := request.headers.get("idempotency-key")) is None:
                return await pool.fetchval(UPSERT, number)
            try:
                return await pool.fetchval(KEYED_UPSERT, number, key)
            except asyncpg.UniqueViolationError:
                return await pool.fetchval("SELECT n FROM keys WHERE key = $1", key)

        async def place(number: int, request: Request) -> object:
            order = PlaceOrder.model_validate_json(await request.body()).order
            return await pool.fetchval(ORDER_UPSERT, number, order.model_dump_json())

        async def change(number: int, _: Request) -> object:
            while True:
                [(revision, body)] = await pool.fetch("SELECT n, body FROM counters WHERE id = $1", number)
                order = Order.model_validate_json(body)
                order.lines[0].quantity += 1
                if changed := await pool.fetchval(ORDER_UPDATE, number, revision, order.model_dump_json()):
                    return changed

        async def read(number: int, _: Request) -> object:
            return await pool.fetchval("SELECT n FROM counters WHERE id = $1", number)

        _route(app, INCREMENT_PATH, increment)
        _route(app, PATHS["hot"], lambda number, _: hot_pool.fetchval(UPSERT, number))
        batched = cache(partial(BatchedCounter, hot_pool))
        _route(app, PATHS["group"], lambda number, _: batched(number).increment())
        _route(app, PATHS["place"], place)
        _route(app, PATHS["change"], change)
        _route(app, PATHS["read"], read)
        _route(app, PATHS["transfer"], lambda payer, _: pool.fetchval(TRANSFER, payer, payee_of(payer, "transfer")))
        _route(app, PATHS["donate"], lambda payer, _: hot_pool.fetchval(TRANSFER, payer, payee_of(payer, "donate")))
        await (serve_and_sweep(app, partial(pool.execute, SWEEP)) if EXPIRING in sys.argv else serve(app))


if __name__ == "__main__":
    uvloop.run(main())
