"""Statements time out on a healthy server, which accepts no new logins. The member keeps its connections."""

import asyncio
import sys

import asyncpg
import structlog

from dbgrains import Cluster, Grain, SingleNodeIdentityLookup, State, transaction
from dbgrains.testing.postgres_server import PostgresServer
from tests.released.programs._one_member import outcome_of


class Report(Grain):
    total = State(int, default=0)

    async def query(self, seconds: float, timeout_s: float | None = None) -> int:
        async with transaction(self) as tx:
            await (await tx.connection()).execute("SELECT pg_sleep($1)", seconds, timeout=timeout_s)
            self.total.value += 1
        return self.total.value


async def main(dsn):
    admin = await asyncpg.connect(dsn)
    await admin.execute("CREATE ROLE shop SUPERUSER LOGIN")
    url, options = dsn.replace("postgres@", "shop@"), {"command_timeout": 2}
    lookup = SingleNodeIdentityLookup()
    async with Cluster("shop", kinds=[Report], postgres=url, postgres_options=options, lookup=lookup) as cluster:
        await asyncio.gather(*(cluster.grain(Report, str(number)).query(0.5) for number in range(8)))
        await admin.execute("ALTER ROLE shop NOLOGIN")
        report = cluster.grain(Report, "0")
        for arguments in [(60,), (0,), (60, 0.05), (0,)]:
            print(await outcome_of(report.query(*arguments)))
    await admin.close()


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with PostgresServer() as server:
    asyncio.run(main(server.dsn))
