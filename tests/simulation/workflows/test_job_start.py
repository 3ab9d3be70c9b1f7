"""Jobs that were stored before their method became a workflow."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Grain, Reminders, State, transaction, workflow
from dbgrains.testing import Simulation, Stage
from tests.simulation.jobs.cluster import entries
from tests.support.old_steps import fail_after_a_step

SEEN = []
LATER = timedelta(seconds=20)


@pytest.fixture(autouse=True)
def _clear_seen():
    SEEN.clear()


async def note(event: str) -> None:
    SEEN.append(event)


class Order(Grain, transactional=False):
    status = State(str, default="")

    async def place(self, way: str, delay: timedelta, key: str | None = None) -> None:
        await self.outbox.options(key=key, attempts=2, on_failure=self.give_up).call_later(delay, self.ship, way)

    async def ship(self, way: str) -> None:
        SEEN.append(f"method {way}")
        if way == "step":
            await note("label")
            await fail_after_a_step(self)
        elif way == "successor":
            await self.place("next", LATER, "ship")
            raise ConnectionError
        elif way == "slow":
            await asyncio.sleep(0.5)

    async def send_bill(self) -> None:
        await self.outbox.call_later(LATER, self.context.grain(Order, "18").bill)

    @transaction
    async def bill(self) -> None:
        self.status.value = "billed"

    async def give_up(self) -> None:
        SEEN.append("gave up")


class NewOrder(Grain, kind="order"):
    """It has lost its state too, which must not hide the records of its jobs."""

    @workflow
    async def ship(self, way: str) -> None:
        await workflow.step("ship", note, f"run {way}")

    @workflow
    async def bill(self) -> None:
        await workflow.step("bill", note, "run bill")

    async def give_up(self) -> None:
        SEEN.append("gave up")


def simulate(scenario):
    async def start(sim):
        await sim.open_database()
        old = await sim.add_member("old")
        kinds[:] = [NewOrder]
        await scenario(sim, old, old.cluster.grain(Order, "17"))

    kinds = [Order]
    Simulation(Stage(kinds=lambda _: kinds, extensions=lambda _: [Reminders()])).run(start)


def jobs(sim):
    return [one for one in entries(sim).values() if one.grain == "order/17" and one.read()[0].call]


@pytest.mark.gate
@pytest.mark.parametrize("key", [None, "ship"])
def test_starts_a_run(key):
    async def scenario(sim, old, order):
        await old.process.run(order.place("express", LATER, key))
        await old.leave()

        await sim.add_member("new")
        await sim.sleep(25)

        assert (SEEN, jobs(sim)) == (["run express"], [])

    simulate(scenario)


@pytest.mark.parametrize("fault", ["crash", "lost completion"])
def test_a_retry_starts_no_second_run(fault):
    async def scenario(sim, old, order):
        await old.process.run(order.place("express", timedelta(seconds=5), "ship"))
        await old.leave()
        new = await sim.add_member("new")
        new.link.losing.add("change reminders")
        await sim.until(lambda: SEEN)
        await sim.sleep(0.5)
        assert jobs(sim)

        if fault == "crash":
            new.crash()
            await sim.add_member("newer")
        else:
            new.link.losing.clear()
        await sim.until(lambda: not jobs(sim))
        await sim.sleep(5)

        assert SEEN == ["run express"]

    simulate(scenario)


@pytest.mark.gate
def test_a_successor_starts_its_own_run():
    async def scenario(sim, old, order):
        await old.process.run(order.place("successor", timedelta(0), "ship"))
        await sim.until(lambda: jobs(sim)[0].read()[1].failures)
        await old.leave()

        await sim.add_member("new")
        await sim.until(lambda: not jobs(sim))
        await sim.sleep(1)

        assert SEEN == ["method successor", "run successor", "run next"]

    simulate(scenario)


@pytest.mark.gate
def test_a_job_with_a_step_stays_stored():
    async def scenario(sim, old, order):
        await old.process.run(order.place("step", timedelta(0)))
        await sim.sleep(1)
        await old.leave()

        await sim.add_member("new")
        await sim.sleep(30)

        [job] = jobs(sim)
        assert "half-way through `outbox.step`" in job.read()[1].error
        assert SEEN == ["method step", "label"]

    simulate(scenario)


@pytest.mark.gate
def test_a_committed_job_stays_stored():
    async def scenario(sim, old, order):
        old.link.losing.add("change reminders")
        await old.process.run(order.send_bill())
        await sim.sleep(LATER.total_seconds() + 1)
        old.crash()

        await sim.add_member("new")
        await sim.sleep(10)

        [job] = jobs(sim)
        assert "already committed" in job.read()[1].error
        assert not SEEN

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("how", ["stays", "leaves"])
def test_a_rolling_upgrade_runs_each_job_once(how):
    async def scenario(sim, old, _):
        for number in range(20):
            delay = timedelta(seconds=2 + number / 10)
            await old.process.run(old.cluster.grain(Order, str(number)).place("slow", delay))
        await sim.add_member("new")

        await sim.until(lambda: len(SEEN) >= 8)
        if how == "leaves":
            await old.leave()
        await sim.sleep(20)

        assert len(SEEN) == 20
        assert set(SEEN) == ({"method slow"} if how == "stays" else {"method slow", "run slow"})

    simulate(scenario)
