"""`outbox.publish` in a simulated cluster whose members and database fail."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from dbgrains import DbgrainsError, Reminders, Topics
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.simulation.support.random_faults import strike
from tests.support.parameters import thorough_after_first
from tests.support.publishing_grain import Hall, published
from tests.support.simulation import start_with_client

STAGE = Stage(kinds=lambda sim: [Hall], extensions=lambda sim: [Reminders(), Topics(keep={"bookings": timedelta(1)})])


def jobs(sim):
    return sim.primary.reminders("simulated").entries


@pytest.mark.gate
@pytest.mark.parametrize("seed", thorough_after_first(range(6)))
def test_commits_publish_once_under_faults(seed):
    async def scenario(sim):
        draw = sim.random("faults")
        client = await start_with_client(sim, ("one", "two"))
        hall = client.cluster.grain(Hall, "main", timeout=60)

        for first in range(0, 60, 10):
            with suppress(DbgrainsError):
                await client.process.run(hall.book(list(range(first, first + 10))))
            await sim.sleep(draw.uniform(0, 0.01))
            await strike(sim, draw, ["crash", "pause", "leave", "stall", "lost replies"])
        await sim.until(lambda: not jobs(sim), timeout_s=300)

        committed = await client.process.run(hall.numbers())
        assert len(committed) >= 20
        assert sorted(await client.process.run(published(client.cluster))) == sorted(committed)

    Simulation(STAGE, seed=seed).run(scenario)


@pytest.mark.parametrize(("first_s", "second_s"), [(0, 0), (0, 900), (-900, 0), (900, -900), (0, 2 * 86_400)])
def test_backlog_publishes_in_order_after_outage(first_s, second_s):
    """The member crashes after it has published a message, and before it has deleted that message's job.

    The members' clocks are ahead of the database's by `first_s` and `second_s`.
    """
    numbers = list(range(200))

    async def scenario(sim):
        await sim.open_database()
        member = await sim.add_member("one", offset_s=first_s)
        member.cluster.reminders.store.change = lambda *_: asyncio.Event().wait()  # never reaches the database
        await member.process.run(member.cluster.grain(Hall, "main").book(numbers))
        await member.process.run(anext(member.cluster.messages("bookings", start="first")))
        member.crash()
        await sim.sleep(600)
        assert len(jobs(sim)) == len(numbers)

        member = await sim.add_member("two", offset_s=second_s)
        await sim.until(lambda: not jobs(sim), timeout_s=300)

        assert await member.process.run(published(member.cluster)) == numbers

    Simulation(STAGE, seed=0).run(scenario)
