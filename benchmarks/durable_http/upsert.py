"""The counters as rows: a FastAPI route that runs one upsert through an asyncpg pool."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import asyncpg
import uvloop
from fastapi import FastAPI

from benchmarks.durable_http.service import READY_S, Databases, Service, serve
from dbgrains.testing.member_process import MemberProcess

UPSERT: Final = "INSERT INTO counters VALUES ($1, 1) ON CONFLICT (id) DO UPDATE SET n = counters.n + 1 RETURNING n"


@asynccontextmanager
async def start(databases: Databases) -> AsyncIterator[Service]:
    await query(databases.postgres, "CREATE TABLE counters (id int PRIMARY KEY, n bigint NOT NULL)")
    async with await MemberProcess.start(__name__, databases.postgres, ready_timeout_s=READY_S) as process:
        stored_total = partial(query, databases.postgres, "SELECT sum(n) FROM counters")
        yield Service(process.announcement["port"], "/counters/%d/increment", stored_total)


async def query(url: str, statement: str) -> int:
    """Run one statement on a new connection. Returns its numeric result, or 0 if it has none."""
    connection = await asyncpg.connect(url)
    try:
        return int(await connection.fetchval(statement) or 0)
    finally:
        await connection.close()


async def main() -> None:
    app = FastAPI()
    async with asyncpg.create_pool(sys.argv[1]) as pool:

        @app.post("/counters/{number}/increment")
        async def increment(number: int) -> int:
            value: int = await pool.fetchval(UPSERT, number)
            return value

        await serve(app)


if __name__ == "__main__":
    uvloop.run(main())
