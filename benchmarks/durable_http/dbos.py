"""The counters in DBOS: a FastAPI route starts a workflow, whose one transaction runs the upsert."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import uvloop
from dbos import DBOS, SQLAlchemyDatasource
from fastapi import FastAPI
from sqlalchemy import text

from benchmarks.durable_http.service import READY_S, Databases, Service, serve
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

    @app.post("/workflows/{number}/increment")
    @DBOS.workflow()
    def increment(number: int) -> int:
        return int(upsert(number))

    DBOS.launch()
    try:
        uvloop.run(serve(app))
    finally:
        DBOS.destroy()


if __name__ == "__main__":
    main()
