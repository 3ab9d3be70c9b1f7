"""The counters and the workflow in DBOS. An increment is a workflow whose one transaction runs the upsert."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Final

import uvloop
from dbos import DBOS, SetWorkflowID, SQLAlchemyDatasource
from fastapi import FastAPI, Request
from sqlalchemy import text

from benchmarks.durable_http.service import READY_S, STEPS, WORKFLOW_PATH, Databases, Service, serve
from benchmarks.durable_http.upsert import query
from dbgrains.testing.member_process import MemberProcess

UPSERT: Final = text("INSERT INTO tally VALUES (:id, 1) ON CONFLICT (id) DO UPDATE SET n = tally.n + 1 RETURNING n")


@asynccontextmanager
async def start(databases: Databases) -> AsyncIterator[Service]:
    await query(databases.postgres, "CREATE TABLE tally (id int PRIMARY KEY, n bigint NOT NULL)")
    async with await MemberProcess.start(__name__, databases.postgres, ready_timeout_s=READY_S) as process:
        stored_total = partial(query, databases.postgres, "SELECT sum(n) FROM tally")
        yield Service(process.announcement["port"], "/workflows/%d/increment", stored_total)


def main() -> None:
    url = sys.argv[1].replace("@/", "@localhost/")  # DBOS requires a host; the socket in the query takes precedence
    DBOS(config={"name": "counters", "system_database_url": url, "log_level": "ERROR"})
    database = SQLAlchemyDatasource.create(url)
    app = FastAPI()

    @database.transaction(isolation_level="READ COMMITTED")
    def upsert(number: int) -> int:
        return int(database.sql_session().execute(UPSERT, {"id": number}).scalar_one())

    @DBOS.workflow()
    def increment(number: int) -> int:
        return int(upsert(number))

    @app.post("/workflows/{number}/increment")
    def increment_once(number: int, request: Request) -> int:
        key = request.headers.get("idempotency-key")
        with nullcontext() if key is None else SetWorkflowID(key):
            return int(increment(number))

    @DBOS.step()
    def add_one(value: int) -> int:
        return value + 1

    @app.post(WORKFLOW_PATH)
    @DBOS.workflow()
    def run() -> int:
        value = 0
        for _ in range(STEPS):
            value = add_one(value)
        return value

    DBOS.launch()
    try:
        uvloop.run(serve(app))
    finally:
        DBOS.destroy()


if __name__ == "__main__":
    main()
