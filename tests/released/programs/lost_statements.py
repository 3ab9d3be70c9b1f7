"""PostgreSQL ends a connection between a keyed method's last statement and its commit. The caller retries."""

import asyncio
import sys

import asyncpg
import structlog

from dbgrains import Cluster, Grain, GrainError, SingleNodeIdentityLookup, State, transaction
from dbgrains.testing.postgres_server import PostgresServer

runs = []
admins = []


class Hall(Grain, transactional=True):
    count = State(int, default=0)

    async def register(self) -> int:
        runs.append(1)
        self.count.value += 1
        async with transaction(self) as block:
            connection = await block.connection()
            await connection.execute("INSERT INTO guests VALUES ('ada')")
            if len(runs) == 1:
                await admins[0].execute("SELECT pg_terminate_backend($1)", connection.get_server_pid())
                await asyncio.sleep(0.5)
        return self.count.value


async def main(dsn):
    admins.append(await asyncpg.connect(dsn))
    await admins[0].execute("CREATE TABLE guests (name text)")
    async with Cluster("hall", kinds=[Hall], postgres=dsn, lookup=SingleNodeIdentityLookup()) as cluster:
        hall = cluster.grain(Hall, "one", idempotency_key="ada")
        try:
            print(await hall.register())
        except GrainError as error:
            print(error.outcome.name, error.retryable)
        print("runs:", len(runs))
        print(await hall.register(), await admins[0].fetchval("SELECT count(*) FROM guests"))
    await admins[0].close()


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with PostgresServer() as server:
    asyncio.run(main(server.dsn))
