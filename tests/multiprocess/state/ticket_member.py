"""A member with indexed tickets, for any release since 0.2.0.

python -m tests.multiprocess.state.ticket_member MODE URL [DSN]

`store` saves tickets without the upgrade function, searches them, and exits. `serve` hosts tickets with the upgrade
function. It searches them all the time, and prints each failure.
"""

import asyncio
import sys
from collections.abc import Sequence

import structlog

from dbgrains import Cluster, ClusterConfig, DbgrainsError, Grain, PostgresStateStore, State
from dbgrains.testing.member_process import announce, parent_gone
from tests.released.class_options import NOT_TRANSACTIONAL

COUNT = 12


class FirstTicket(Grain, kind="ticket", **NOT_TRANSACTIONAL):
    status = State(str, default="new", index=True)
    number = State(int, default=0, index=True)

    async def fill(self, status: str, number: int) -> None:
        await self.status.save(status)
        await self.number.save(number)


class Ticket(Grain, **NOT_TRANSACTIONAL):
    status = State(str, default="new", index=True, upgrade=lambda old: "pending" if old == "open" else old)
    number = State(int, default=0, index=True)

    async def fill(self, status: str, number: int) -> None:
        await self.status.save(status)
        await self.number.save(number)


def tickets(kinds: Sequence[type[Grain]], redis_url: str, postgres_dsn: str = "") -> Cluster:
    extensions = [PostgresStateStore(postgres_dsn)] if postgres_dsn and kinds else []
    config = ClusterConfig(request_timeout_s=30)
    return Cluster("tickets", kinds=kinds, redis=redis_url, extensions=extensions, config=config, client=not kinds)


async def search(cluster: Cluster, cls: type[Ticket | FirstTicket]) -> None:
    for condition in (cls.status >= "", cls.number >= 0):
        assert len([ticket async for ticket in cluster.find(cls, condition)]) >= COUNT


async def main(mode: str, *urls: str) -> None:
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    async with tickets([FirstTicket if mode == "store" else Ticket], *urls) as cluster:
        if mode == "store":
            await asyncio.gather(*(cluster.grain(FirstTicket, str(n)).fill("open", n) for n in range(COUNT)))
            await search(cluster, FirstTicket)
            return
        await search(cluster, Ticket)
        announce()
        gone = asyncio.create_task(parent_gone())
        while not (await asyncio.wait([gone], timeout=0.05))[0]:
            try:
                await search(cluster, Ticket)
            except (DbgrainsError, AssertionError) as error:
                structlog.get_logger().error("search failed", error=repr(error))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
