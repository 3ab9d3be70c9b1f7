"""Starts the systems that `durable_http`, `workflows` and `steady_state` compare, and their databases."""

import importlib
import importlib.util
import shutil
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from benchmarks.harness.report import report_skipped
from benchmarks.http.durable_http.relay import relay_to
from benchmarks.http.durable_http.service import Service, Setup, Start
from dbgrains.testing import postgres_server
from dbgrains.testing.redis_server import EmbeddedRedis

ON_REDIS: Final = "dbgrains on Redis"
ON_POSTGRES: Final = "dbgrains on PostgreSQL"
RESTATE: Final = "Restate"
DBOS: Final = "DBOS"
ASYNCPG: Final = "asyncpg"


def available(*, peers: bool) -> dict[str, Start]:
    """The systems that can run here. Reports the others as skipped."""
    if shutil.which("wrk") is None or postgres_server.binaries() is None:
        report_skipped("HTTP load", "it needs wrk and PostgreSQL: apt-get install wrk postgresql")
        return {}
    from benchmarks.http.durable_http import gateway

    systems: dict[str, Start] = {ON_REDIS: gateway.on_redis, ON_POSTGRES: gateway.on_postgres}
    if not peers:
        return systems
    if all(map(importlib.util.find_spec, ("restate", "granian"))) and shutil.which("restate-server"):
        systems[RESTATE] = importlib.import_module("benchmarks.http.durable_http.restate").start
    else:
        report_skipped(RESTATE, "it needs restate-sdk and granian, and restate-server on PATH")
    if importlib.util.find_spec("dbos"):
        systems[DBOS] = importlib.import_module("benchmarks.http.durable_http.dbos").start
    else:
        report_skipped(DBOS, "dbos is not installed")
    return systems


@asynccontextmanager
async def running(
    systems: Mapping[str, Start], *, expiring: bool = False, delay_s: float = 0, workers: int = 1
) -> AsyncIterator[dict[str, Service]]:
    """Run the systems on new databases. These are in the temporary directory, so TMPDIR must be on a real disk."""
    async with AsyncExitStack() as stack:
        redis = EmbeddedRedis(persistent=True, options={"appendfsync": "always"}, skip_quarantine=True)
        postgres = postgres_server.PostgresServer(settings=("fsync=on", "max_connections=200", "shared_buffers=128MB"))
        await stack.enter_async_context(redis)
        setup = Setup(redis.url, stack.enter_context(postgres).dsn, expiring, workers)
        if delay_s:
            socket = f"{postgres.dsn.partition('host=')[2]}/.s.PGSQL.5432"
            redis_port, postgres_port = [
                await stack.enter_async_context(relay_to(one, delay_s)) for one in (redis.port, socket)
            ]
            postgres_url = f"postgresql://postgres@127.0.0.1:{postgres_port}/postgres?sslmode=disable"
            setup = Setup(f"redis://127.0.0.1:{redis_port}", postgres_url, expiring, workers, delay_s)
        yield {name: await stack.enter_async_context(start(setup)) for name, start in systems.items()}
