"""The counters and the workflow in DBOS. An increment is a workflow whose one transaction runs the upsert."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import anyio.to_thread
import uvloop
from dbos import DBOS, SetWorkflowID, SQLAlchemyDatasource
from fastapi import FastAPI, Request
from sqlalchemy import text

from benchmarks.fixtures import counter
from benchmarks.http.durable_http.service import (
    EXPIRING,
    READY_S,
    RETENTION_S,
    STEPS,
    TRANSFER_PATHS,
    WORKFLOW_PATH,
    Service,
    Setup,
    payee_of,
    serve,
    serve_and_sweep,
    workers_of,
)
from benchmarks.http.durable_http.upsert import TRANSFER, balances, create_accounts, query

UPSERT: Final = text("INSERT INTO tally VALUES (:id, 1) ON CONFLICT (id) DO UPDATE SET n = tally.n + 1 RETURNING n")

MOVE: Final = text(TRANSFER.replace("$1", ":payer").replace("$2", ":payee"))

THREADS: Final = 6
"""The fastest of 1 to 40, for all workers together. Fewer leave the core idle during fsync."""

DISTANT_THREADS: Final = 16


@asynccontextmanager
async def start(setup: Setup) -> AsyncIterator[Service]:
    await query(setup.postgres, "CREATE TABLE tally (id int PRIMARY KEY, n bigint NOT NULL)")
    await create_accounts(setup.postgres)
    threads = DISTANT_THREADS if setup.delay_s else THREADS
    async with workers_of(setup, __name__, setup.postgres, str(threads // setup.workers)) as workers:
        stored_total = partial(query, setup.postgres, "SELECT sum(n) FROM tally")
        has_retained = partial(query, setup.postgres, "SELECT 1 FROM dbos.workflow_status LIMIT 1")
        port, totals = workers[0].announcement["port"], partial(balances, setup.postgres)
        yield Service(port, "/workflows/%d/increment", stored_total, has_retained, totals, paths=TRANSFER_PATHS)


def _add_approvals(app: FastAPI) -> None:
    """Add the workflow that waits for a signal. It is async, because a synchronous one holds a thread as it waits."""
    add_one = DBOS.step()(counter.add_one)

    @DBOS.workflow()
    async def count_if_approved() -> int:
        value: int = await add_one(0)
        await DBOS.recv_async("approval", READY_S)
        for _ in range(STEPS - 1):
            value = await add_one(value)
        return value

    @app.post("/approvals/{key}")
    async def start_run(key: str) -> None:
        with SetWorkflowID(key):
            await DBOS.start_workflow_async(count_if_approved)

    @app.post("/approvals/{key}/approve")
    async def approve(key: str) -> None:
        await DBOS.send_async(key, True, "approval")

    @app.get("/approvals/{key}")
    async def result(key: str) -> int:
        run = await DBOS.retrieve_workflow_async(key, existing_workflow=False)
        return int(await run.get_result(polling_interval_sec=0.1))  # the default would add up to a second


async def _sweep() -> None:
    cutoff = (datetime.now(UTC) - timedelta(seconds=RETENTION_S)).isoformat()
    if expired := await DBOS.list_workflows_async(completed_before=cutoff, load_input=False, load_output=False):
        await DBOS.delete_workflows_async([run.workflow_id for run in expired])


async def _serve(app: FastAPI, threads: int) -> None:
    anyio.to_thread.current_default_thread_limiter().total_tokens = threads  # for the synchronous routes
    await (serve_and_sweep(app, _sweep) if EXPIRING in sys.argv else serve(app))


def main() -> None:
    url = sys.argv[1].replace("@/", "@localhost/")  # DBOS requires a host; the socket in the query takes precedence
    threads = int(sys.argv[2])
    DBOS(config={"name": "counters", "system_database_url": url, "log_level": "ERROR"})
    database = SQLAlchemyDatasource.create(url, {"pool_size": threads})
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

    @database.transaction(isolation_level="READ COMMITTED")
    def move(payer: int, payee: int) -> None:
        database.sql_session().execute(MOVE, {"payer": payer, "payee": payee})

    @app.post("/accounts/{payer}/{request}")
    @DBOS.workflow()
    def pay(payer: int, request: str) -> None:
        move(payer, payee_of(payer, request))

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

    _add_approvals(app)
    DBOS.launch()
    try:
        uvloop.run(_serve(app, threads))
    finally:
        DBOS.destroy()


if __name__ == "__main__":
    main()
