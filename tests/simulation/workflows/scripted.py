"""Applies the checks of `generated` to one given program, which injects its own faults."""

from functools import partial
from textwrap import dedent, indent

from dbgrains.testing.simulation.simulation import Simulation
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.random_faults import insist
from tests.simulation.workflows.generated import STAGE, Ledger, Program, Runner, programs, retry_failures

NAME = "scripted"


class Faults:
    """Available to the program as `faults`. Each fault happens only once, so that a replay or retry gets past it."""

    def __init__(self, member):
        self._member = member
        self._has_failed = self.is_crash_due = False

    def crash(self):
        """Crash the member before it records the result that the program has just received."""
        if not self.is_crash_due:
            self.is_crash_due = True
            self._member.link.losing = {"write"}

    async def fail(self):
        if not self._has_failed:
            self._has_failed = True
            raise ConnectionError("the first attempt fails")


def violations_in(body: str) -> list[str]:
    """Run the statements in `body` as a workflow. They can start the function `part` as a child."""
    source = f"async def part(run): pass\nasync def main(run):\n{indent(dedent(body), '    ')}"
    with quiet():
        return Simulation(STAGE, seed=0).run(partial(_story, source))


async def _story(source, sim):
    await sim.open_database()
    member, client = await sim.add_member("a"), await sim.add_client("client")
    member.link.lag_s = 0.04
    program = programs[NAME] = Program(sim, NAME, source)
    faults = program.functions["faults"] = Faults(member)
    start = partial(client.cluster.grain(Runner, NAME).execute.start, "main", client.cluster.grain(Ledger, NAME))
    run = await client.process.run(insist(start))
    if "faults.crash()" in source:
        while not faults.is_crash_due:
            await sim.sleep(0.01)
        member.crash()
        await sim.add_member("b")
    await client.process.run(retry_failures(run, []))
    return await client.process.run(program.check(client.cluster, NAME))
