"""A member with workflows, for 0.5.0 and later: python -m tests.multiprocess.workflows.travel_member DATABASE URL"""

import asyncio
import sys
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal

from pydantic import BaseModel

import dbgrains
from dbgrains import Cluster, ClusterConfig, Grain, State, readonly, run, transaction, workflow
from dbgrains.testing.member_process import announce, parent_gone

DAY = timedelta(days=1)
MOMENT = timedelta(milliseconds=50)


class Leg(BaseModel):
    city: str
    day: date
    price: Decimal
    extras: frozenset[str] = frozenset({"meal", "seat", "bag"})


async def release() -> str:
    return dbgrains.__version__


async def insurer(broken_in: str) -> str:
    if dbgrains.__version__ in broken_in.split():
        raise ConnectionError("the insurer is down")
    return "insured"


class Trip(Grain, transactional=False):
    effects = State(list[str], default=[])

    @transaction
    async def note(self, effect: str) -> None:
        self.effects.value.append(effect)

    @readonly
    async def noted(self) -> list[str]:
        return self.effects.value

    @workflow
    async def book(self, legs: list[Leg]) -> tuple[list[Leg], list[str]]:
        """Return the results of the children, and the releases that ran the first and the last step."""
        first = await workflow.step("open", release)
        quotes = [await self.quote.start(leg) for leg in legs]
        with suppress(TimeoutError):
            await self.note(await workflow.wait("coupon", str, timeout=MOMENT))
        try:
            async with asyncio.timeout(DAY.total_seconds()), asyncio.TaskGroup() as group:
                for leg in legs:
                    group.create_task(self.hold.options(key=leg.city)(leg))
        except asyncio.CancelledError:
            await self.note("refund")
            await self.note(await workflow.wait("apology", str, timeout=DAY))
            raise
        return [await quote.result() for quote in quotes], [first, await workflow.step("close", release)]

    @workflow
    async def quote(self, leg: Leg) -> Leg:
        await asyncio.sleep(MOMENT.total_seconds())
        return leg

    @workflow
    async def hold(self, leg: Leg) -> None:
        try:
            await self.note(f"hold {leg.city}")
            await self.note(await workflow.wait("ticket", str, timeout=DAY))
        finally:
            await self.note(f"free {leg.city}")

    @workflow
    async def track(self) -> list[str]:
        """Poll until a signal comes, so that a timer is always pending. Return the release that ran each poll."""
        releases = []
        while True:
            await asyncio.sleep(0.5)
            releases.append(await workflow.step("poll", release))
            await self.note(releases[-1])
            with suppress(TimeoutError):
                await workflow.wait("landed", bool, timeout=10 * MOMENT)
                return releases

    @workflow
    async def renew(self) -> str:
        """Start a child that expires before its result is read."""
        child = await self.price.options(key="current").start()
        await workflow.wait("read", bool)
        return await child.result()

    @workflow
    async def insure(self, broken_in: str) -> str:
        await self.note("paid")
        return await workflow.options(attempts=2).step("insure", insurer, broken_in)

    @workflow(keep=timedelta(seconds=1))
    async def price(self) -> str:
        await self.note("asked")
        return await workflow.wait("price", str)


def agency(database, url, *, client=False):
    config = ClusterConfig(request_timeout_s=60)
    return Cluster("travel", kinds=[] if client else [Trip], config=config, client=client, **{database: url})


async def serve(_):
    announce(release=dbgrains.__version__)
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(agency(*sys.argv[1:]), until=serve))
