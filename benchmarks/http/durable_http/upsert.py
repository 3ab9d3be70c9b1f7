"""The counters as rows: a FastAPI route that runs one upsert through an asyncpg pool."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, Literal

import asyncpg
import uvloop
from fastapi import FastAPI, Request

from benchmarks.fixtures.order import Order, PlaceOrder
from benchmarks.http.durable_http.service import (
    EXPIRING,
    READY_S,
    RETENTION_S,
    Databases,
    RequestName,
    Service,
    serve,
    serve_and_sweep,
)
from dbgrains.testing.member_process import MemberProcess

UPSERT: Final = "INSERT INTO counters VALUES ($1, 1) ON CONFLICT (id) DO UPDATE SET n = counters.n + 1 RETURNING n"

KEYED_UPSERT: Final = f"WITH counter AS ({UPSERT}) INSERT INTO keys SELECT $2, n FROM counter RETURNING n"
"""A duplicate key fails the whole statement, which rolls back the increment."""

ORDER_UPSERT: Final = (
    "INSERT INTO counters VALUES ($1, 1, $2) ON CONFLICT (id) DO UPDATE SET n = counters.n + 1, body = $2 RETURNING n"
)

ORDER_UPDATE: Final = "UPDATE counters SET n = n + 1, body = $3 WHERE id = $1 AND n = $2 RETURNING n"
"""An optimistic update needs two round trips, where `SELECT FOR UPDATE` in a transaction needs four."""

PATHS: Final[dict[RequestName, str]] = {
    "place": "/carts/%d/place",
    "change": "/carts/%d/change",
    "read": "/carts/%d/revision",
}

SWEEP: Final = f"DELETE FROM keys WHERE created < now() - interval '{RETENTION_S} s'"


@asynccontextmanager
async def start(pool: Literal["default", "tuned", "large"], databases: Databases) -> AsyncIterator[Service]:
    url = f"{databases.postgres}&search_path={pool}_pool"
    await query(url, f"CREATE SCHEMA {pool}_pool")
    await query(url, "CREATE TABLE counters (id int PRIMARY KEY, n bigint NOT NULL, body text)")
    await query(url, "CREATE TABLE keys (key text PRIMARY KEY, n bigint NOT NULL)")
    if databases.expiring:
        await query(url, "ALTER TABLE keys ADD created timestamptz NOT NULL DEFAULT now()")
        await query(url, "CREATE INDEX ON keys (created)")
    async with await MemberProcess.start(__name__, url, pool, *databases.flags, ready_timeout_s=READY_S) as process:
        stored_total = partial(query, url, "SELECT sum(n) FROM counters")
        has_retained = partial(query, url, "SELECT 1 FROM keys LIMIT 1")
        port = process.announcement["port"]
        yield Service(port, "/counters/%d/increment", stored_total, has_retained, paths=PATHS)


async def query(url: str, statement: str) -> int:
    """Run one statement on a new connection. Returns its numeric result, or 0 if it has none."""
    connection = await asyncpg.connect(url)
    try:
        return int(await connection.fetchval(statement) or 0)
    finally:
        await connection.close()


async def _skip_reset(_: object) -> None:
    """Save the round trip with which a pool resets each released connection."""


async def main() -> None:
    app = FastAPI()
    reset = None if sys.argv[2] == "default" else _skip_reset
    async with asyncpg.create_pool(sys.argv[1], reset=reset, max_size=64 if sys.argv[2] == "large" else 10) as pool:

        @app.post("/counters/{number}/increment")
        async def increment(number: int, request: Request) -> int:
            if (key := request.headers.get("idempotency-key")) is None:
                return int(await pool.fetchval(UPSERT, number))
            try:
                return int(await pool.fetchval(KEYED_UPSERT, number, key))
            except asyncpg.UniqueViolationError:
                return int(await pool.fetchval("SELECT n FROM keys WHERE key = $1", key))

        @app.post("/carts/{number}/place")
        async def place(number: int, request: Request) -> int:
            order = PlaceOrder.model_validate_json(await request.body()).order
            return int(await pool.fetchval(ORDER_UPSERT, number, order.model_dump_json()))

        @app.post("/carts/{number}/change")
        async def change(number: int) -> int:
            while True:
                [(revision, body)] = await pool.fetch("SELECT n, body FROM counters WHERE id = $1", number)
                order = Order.model_validate_json(body)
                order.lines[0].quantity += 1
                if changed := await pool.fetchval(ORDER_UPDATE, number, revision, order.model_dump_json()):
                    return int(changed)

        @app.post("/carts/{number}/revision")
        async def read(number: int) -> int:
            return int(await pool.fetchval("SELECT n FROM counters WHERE id = $1", number))

        await (serve_and_sweep(app, partial(pool.execute, SWEEP)) if EXPIRING in sys.argv else serve(app))


if __name__ == "__main__":
    uvloop.run(main())
