"""A simulated cluster that runs jobs."""

from dbgrains import Reminders
from dbgrains.testing.simulation.simulation import Simulation, Stage


def simulate(scenario, kinds, *, seed=1, shards=1, members=3, **options):
    async def start(sim: Simulation) -> None:
        await sim.open_database()
        for number in range(members):
            await sim.add_member(f"member-{number}")
        await scenario(sim, await sim.add_client("client"))

    stage = Stage(kinds=lambda _: kinds, extensions=lambda _: [Reminders(**options)], shards=shards)
    Simulation(stage, seed=seed).run(start)


def entries(sim: Simulation):
    return sim.primary.reminders("simulated").entries
