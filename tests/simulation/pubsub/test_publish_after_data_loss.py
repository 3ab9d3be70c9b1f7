"""A failover keeps a job of `outbox.publish`, but loses its message while the subscriber is failing."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import ClusterConfig, Grain, Reminders, StateList, StorageUnavailableError, Topics, transaction
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet


@pytest.mark.parametrize("is_job_deleted", [True, False])
def test_lost_message_is_stored_and_applied_once(is_job_deleted):
    attempts, has_failed_over = [], False

    class Ledger(Grain, transactional=False):
        entries = StateList(str, maxlen=10)

        @transaction
        async def on_receive(self, entry: str) -> None:
            attempts.append(entry)
            if not has_failed_over:
                while not has_failed_over:
                    await asyncio.sleep(0.001)
                raise StorageUnavailableError("the primary has crashed")
            await self.entries.append(entry)

        async def read(self) -> list[str]:
            return list(self.entries)

    async def scenario(sim):
        nonlocal has_failed_over
        await sim.open_database()
        member = await sim.add_member("one", offset_s=0)
        cluster, run = member.cluster, member.process.run
        ledger = cluster.grain(Ledger, "a")
        await run(cluster.subscribe("entries", ledger, guarantee="at_least_once"))
        if not is_job_deleted:
            member.link.losing = {"change reminders"}
        await run(cluster.outbox.publish("entries", "deposit"))
        replica = sim.primary.snapshot()
        await sim.until(lambda: attempts)
        await sim.sleep(0.1)

        sim.primary.restart(lose_after=replica)
        sim.topics.log._batches("entries").clear()
        member.link.heal()
        has_failed_over = True
        await sim.sleep(15)

        assert await run(ledger.read()) == ["deposit"]
        assert len(sim.topics.log._batches("entries")) == 1

    stage = Stage(
        kinds=lambda _: [Ledger],
        extensions=lambda _: [Reminders(), Topics(keep={"entries": timedelta(days=1)})],
        config=ClusterConfig(),
    )
    with quiet():
        Simulation(stage, seed=0).run(scenario)
