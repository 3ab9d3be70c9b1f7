"""The pytest plugin with a user's grains: one test per seed, and reproducible failures."""

import pytest

pytest_plugins = ["pytester"]

GRAINS = """
import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest

from dbgrains import ClusterKind, DbgrainsError, Props, Started
from dbgrains.testing.simulation.simulation import Stage
from dbgrains.testing.simulation.storm import Storm

@dataclass
class Add:
    n: int

class Counter:
    def __init__(self, sim):
        self.sim = sim
        self.total = 0

    async def receive(self, context):
        if isinstance(context.message, Started):
            self.sim.history.turn(context)
            self.total = await self.sim.table.read(context.identity, context.token) or 0
        elif isinstance(context.message, Add):
            total = self.total + context.message.n
            await self.sim.table.write(context.identity, total, context.token)
            self.total = total
            return total

STAGE = Stage(kinds=lambda sim: [ClusterKind("counter", Props.from_producer(lambda: Counter(sim)))], messages=(Add,))

async def adding(client):
    while True:
        with suppress(DbgrainsError):
            await client.call("x", "counter", Add(1))
        await asyncio.sleep(0.1)

STORM = Storm(
    stage=STAGE,
    load=lambda sim, client: [adding(client)],
    probe=lambda sim, client: [lambda: client.call("x", "counter", Add(0))],
    storm_s=0.6,
    every_s=(0.2, 0.4),
    members=2,
)
"""


@pytest.fixture
def suite(pytester: pytest.Pytester) -> pytest.Pytester:
    pytester.makeini("[pytest]\nasyncio_mode = auto\nasyncio_default_fixture_loop_scope = function")
    pytester.makeconftest('pytest_plugins = ["dbgrains.testing.pytest_plugin"]')
    return pytester


@pytest.mark.thorough
def test_storm_runs_once_per_seed(suite: pytest.Pytester):
    suite.makepyfile(
        GRAINS
        + """
@pytest.mark.simulation(seeds=2)
def test_counting(simulation):
    assert simulation.storm(STORM).answered > 0
"""
    )

    suite.runpytest_inprocess("-v").assert_outcomes(passed=2)
    result = suite.runpytest_inprocess("-v", "--simulation-seed", "17")
    result.assert_outcomes(passed=1)
    result.stdout.fnmatch_lines(["*test_counting*seed 17*PASSED*"])
    suite.runpytest_inprocess("--simulation-seeds", "3").assert_outcomes(passed=3)


def test_zero_seeds_are_rejected(suite: pytest.Pytester):
    result = suite.runpytest_inprocess("--simulation-seeds", "-1")

    assert result.ret is pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*got -1; expected 1 or more*"])


@pytest.mark.gate
def test_violation_fails_test_with_report(suite: pytest.Pytester):
    suite.makepyfile(
        GRAINS
        + """
from dataclasses import replace
from dbgrains.testing.simulation.history import Violation

def never_more_than_three(history):
    if sum(call.is_answered for call in history.calls) > 3:
        yield Violation("more than three", "as it had to be", 1.0)

@pytest.mark.simulation(seeds=1)
def test_counting(simulation):
    simulation.storm(replace(STORM, checks=lambda sim: [never_more_than_three]))
"""
    )

    result = suite.runpytest_inprocess()

    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*seed 0: 1 violations*", "*more than three at 1.0000 s*", "*smallest schedule*"])


@pytest.mark.gate
def test_custom_scenario_is_checked(suite: pytest.Pytester):
    suite.makepyfile(
        GRAINS
        + """
@pytest.mark.simulation(seeds=1)
def test_a_crash(simulation):
    async def scenario(sim):
        await sim.open_database()
        one, two = await sim.add_member("one"), await sim.add_member("two")
        assert await one.request("x", "counter", Add(2)) == 2
        owner = sim.owner("x", "counter")
        other = two if owner is one else one
        owner.crash()
        while True:
            with suppress(DbgrainsError):
                return await other.request("x", "counter", Add(3))

    assert simulation.run(STAGE, scenario) == 5
"""
    )

    suite.runpytest_inprocess().assert_outcomes(passed=1)


@pytest.mark.thorough
def test_marker_sets_and_validates_seed_count(suite: pytest.Pytester):
    def outcomes(marker: str) -> dict[str, int]:
        suite.makepyfile(f"import pytest\n@pytest.mark.simulation({marker})\ndef test_nothing(simulation): ...\n")
        found = suite.runpytest_inprocess("-q").parseoutcomes()
        found.pop("warnings", None)
        return found

    assert outcomes("3") == outcomes("seeds=3") == {"passed": 3}
    assert outcomes("seed=3") == outcomes("0") == outcomes("3, seeds=4") == {"errors": 1}
