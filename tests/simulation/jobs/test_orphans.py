"""A failover loses a job while its request is waiting. The jobs that survive must still take effect, once."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import ClusterConfig, Grain, Reminders, StateList, StorageUnavailableError, Topics, readonly
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet

OUTAGE_S = 3

pytestmark = pytest.mark.parametrize(
    ("is_lossy", "expected"), [(True, ["replicated"]), (False, ["replicated", "unreplicated"])], ids=["lossy", "clean"]
)


class Ledger(Grain, transactional=True):
    entries = StateList(str, maxlen=10)

    async def add(self, entry: str) -> None:
        await self.entries.append(entry)

    async def on_receive(self, entry: str) -> None:
        await self.entries.append(entry)

    async def stall(self) -> None:
        await asyncio.sleep(OUTAGE_S)

    @readonly
    async def read(self) -> list[str]:
        return sorted(self.entries)


def entries_after(scenario):
    async def run(sim):
        await sim.open_database()
        member = await sim.add_member("one", offset_s=0)
        ledger = member.cluster.grain(Ledger, "a")
        await member.process.run(member.cluster.subscribe("entries", ledger, guarantee="at_least_once"))
        await scenario(sim, member, ledger)
        await sim.sleep(20)
        return await member.process.run(ledger.read())

    stage = Stage(
        kinds=lambda _: [Ledger],
        extensions=lambda _: [Reminders(), Topics(keep={"entries": timedelta(days=1)})],
        config=ClusterConfig(),
    )
    with quiet():
        return Simulation(stage, seed=0).run(run)


def test_job_waiting_in_mailbox(is_lossy, expected):
    async def scenario(sim, member, ledger):
        outbox, run = member.cluster.outbox, member.process.run
        await run(outbox.call(ledger.add, "replicated"))
        await sim.sleep(1)
        member.spawn(ledger.stall())
        replica = sim.primary.snapshot()
        await run(outbox.call(ledger.add, "unreplicated"))
        await sim.sleep(1)

        sim.primary.restart(lose_after=replica if is_lossy else None)

    assert entries_after(scenario) == expected


@pytest.mark.parametrize("was_sent", [True, False])
@pytest.mark.parametrize("is_queued", [True, False], ids=["queued", "being_written"])
def test_publish_waiting_in_topic(is_lossy, expected, was_sent, is_queued, monkeypatch):
    async def fail(*_):
        error = StorageUnavailableError("the primary has crashed")
        error.was_sent = was_sent
        raise error

    async def scenario(sim, member, ledger):
        outbox, run = member.cluster.outbox, member.process.run
        with monkeypatch.context() as outage:
            if is_queued:  # behind the write of the first message
                outage.setattr(sim.topics.log, "append", fail)
            await run(outbox.publish("entries", "replicated"))
            await sim.sleep(1)
            outage.setattr(sim.topics.log, "append", fail)
            replica = sim.primary.snapshot()
            await run(outbox.publish("entries", "unreplicated"))
            await sim.sleep(OUTAGE_S)

            sim.primary.restart(lose_after=replica if is_lossy else None)

    assert entries_after(scenario) == expected
