"""`pass_time` reports the work that it waits for."""

import asyncio

from dbgrains import Cluster, Grain, workflow
from dbgrains.testing import virtual_clock


class Parcel(Grain):
    @workflow
    async def ship(self) -> None:
        await workflow.step("book", asyncio.sleep, 12)

    async def weigh(self) -> None:
        await asyncio.sleep(12)


def test_a_long_wait_names_the_run_and_the_job(caplog):
    async def scenario():
        async with Cluster("post", kinds=[Parcel]) as cluster:
            run = await cluster.grain(Parcel, "17").ship.start()
            await cluster.outbox.call(cluster.grain(Parcel, "18").weigh)
            await cluster.outbox.call_later(3600, cluster.grain(Parcel, "19").weigh)
            await cluster.pass_time(60)
            return run.id

    run_id = virtual_clock.run(scenario())

    (record,) = [record for record in caplog.records if "pass_time is waiting" in record.message]
    assert sorted(record.dbgrains["work"]) == [f"{run_id}: advance", "parcel/18: weigh"]
