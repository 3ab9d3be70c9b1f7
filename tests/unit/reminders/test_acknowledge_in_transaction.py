"""`reminders.acknowledge` in a transaction block."""

from __future__ import annotations

from datetime import timedelta

from dbgrains import Cluster, Grain, State, transaction


class Membership(Grain):
    fees = State(int, default=0)

    async def open(self) -> None:
        await self.reminders.set("fee", self.charge, every=timedelta(days=1))

    async def charge(self) -> None:
        async with transaction(self):
            self.fees.value += 1
            await self.reminders.acknowledge()
        raise ConnectionError("failed to send the receipt")

    async def count(self) -> int:
        return self.fees.value


async def test_later_failure_is_not_retried():
    async with Cluster("club", kinds=[Membership]) as cluster:
        membership = cluster.grain(Membership, "ada")
        await membership.open()

        await cluster.reminders.pass_time(timedelta(days=3, hours=1))

        assert await membership.count() == 3
