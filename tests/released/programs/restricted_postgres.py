"""A role may not read `pg_database`, and a job's query exceeds the server's shared memory."""

import asyncio
import sys

import asyncpg
import structlog

from dbgrains import Cluster, Grain, State, transaction
from dbgrains.testing.postgres_server import PostgresServer

SETUP = """
CREATE ROLE shop LOGIN; GRANT ALL ON SCHEMA public TO shop; REVOKE SELECT ON pg_database FROM PUBLIC
"""

TOO_LARGE = """
DO $$ BEGIN RAISE SQLSTATE '53100' USING MESSAGE =
    'could not resize shared memory segment "/PostgreSQL.2753" to 8388608 bytes: No space left on device'; END $$
"""


class Report(Grain):
    total = State(int, default=0)

    async def build(self) -> None:
        print("attempt")
        async with transaction(self) as tx:
            await (await tx.connection()).execute(TOO_LARGE)


async def main(dsn):
    admin = await asyncpg.connect(dsn)
    await admin.execute(SETUP)
    await admin.close()
    async with Cluster("shop", kinds=[Report], postgres=dsn.replace("postgres@", "shop@")) as cluster:
        job = await cluster.outbox.options(attempts=2).call(cluster.grain(Report, "2026").build)
        async with asyncio.timeout(30):
            while (status := await cluster.outbox.status(job)) != "failed":
                await asyncio.sleep(0.1)
        print(status)


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with PostgresServer() as server:
    asyncio.run(main(server.dsn))
