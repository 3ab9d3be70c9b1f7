"""A pytest plugin that runs your grains in the deterministic simulation, once per seed.

    # conftest.py
    pytest_plugins = ["dbgrains.testing.pytest_plugin"]

    # test_carts.py
    @pytest.mark.simulation(seeds=50)
    def test_a_cart_loses_nothing(simulation):
        simulation.storm(Storm(stage=Stage(kinds=kinds, messages=[Add, Total]), load=shoppers, probe=read_carts))

`simulation.storm` runs a randomized fault test. A failure reports the seed, the fault schedule, a minimal schedule that
reproduces it, and the preceding events. `simulation.run(stage, story)` runs a scripted scenario.

`--simulation-seed 17` runs only that seed, and `--simulation-seeds 1000` sets the number of seeds. Both override the
marker.
"""

from collections.abc import Callable, Coroutine
from typing import Any, Final

import pytest

from dbgrains.testing.simulation.checkers import PROTOCOL, Checker
from dbgrains.testing.simulation.history import Violation
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import Storm, StormReport, explain, quiet, run_storm, window

SEEDS: Final = 20
"""Default number of seeds per test."""


class SeededSimulation:
    """The value of the `simulation` fixture. Everything that it runs is determined by `seed`."""

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def storm(self, storm: Storm) -> StormReport:
        """Run `storm` with this seed, and fail the test if an invariant is violated."""
        report = run_storm(storm, self.seed)
        if report.violations:
            pytest.fail(explain(storm, report), pytrace=False)
        return report

    def run[T](
        self, stage: Stage, story: Callable[[Simulation], Coroutine[Any, Any, T]], *, checks: tuple[Checker, ...] = ()
    ) -> T:
        """Run the scenario `story` and return its result. Fail the test if `checks` or the standard checks fail."""
        sim = Simulation(stage, seed=self.seed)
        with quiet():
            result = sim.run(story)
        violations = [
            *sim.history.violations,
            *(found for check in (*PROTOCOL, *checks) for found in check(sim.history)),
        ]
        if violations:
            pytest.fail(
                _failure_report(self.seed, sim, min(violations, key=lambda violation: violation.at)), pytrace=False
            )
        return result


def _failure_report(seed: int, sim: Simulation, first: Violation) -> str:
    return "\n".join([f"seed {seed}: {first}", *window(sim.history, first.at)])


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the command-line options that override the marker's seeds."""
    group = parser.getgroup("dbgrains simulation")
    group.addoption("--simulation-seed", type=int, default=None, help="run simulations with this seed only")
    group.addoption("--simulation-seeds", type=int, default=None, help="how many seeds each simulation runs")


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, for `--strict-markers`, and reject a seed count below 1."""
    seed_count = config.getoption("--simulation-seeds")
    if seed_count is not None and seed_count < 1:
        raise pytest.UsageError(f"--simulation-seeds: got {seed_count}; expected 1 or more")
    config.addinivalue_line("markers", "simulation(seeds): a test that uses `simulation`, run once for each seed")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize each simulation test by seed."""
    if "simulation" not in metafunc.fixturenames:
        return
    marker = metafunc.definition.get_closest_marker("simulation")
    only_seed = metafunc.config.getoption("--simulation-seed")
    seed_count = metafunc.config.getoption("--simulation-seeds")
    if not seed_count:
        seed_count = SEEDS if marker is None else _seeds_of(marker)
    seeds = [only_seed] if only_seed is not None else list(range(seed_count))
    metafunc.parametrize("simulation", seeds, indirect=True, ids=[f"seed {seed}" for seed in seeds])


def _seeds_of(marker: pytest.Mark) -> int:
    """Return the marker's seed count. Reject invalid arguments, so that a typo cannot silently reduce the count."""
    given = [*marker.args, *marker.kwargs.values()] or [SEEDS]
    if len(given) > 1 or marker.kwargs.keys() - {"seeds"} or not isinstance(given[0], int) or given[0] < 1:
        said = ", ".join([*map(repr, marker.args), *(f"{name}={value!r}" for name, value in marker.kwargs.items())])
        raise pytest.Collector.CollectError(
            f"@pytest.mark.simulation({said}): expected a number of seeds, such as seeds=100"
        )
    return given[0]


@pytest.fixture
def simulation(request: pytest.FixtureRequest) -> SeededSimulation:
    """Provide a simulation for the seed of this test."""
    return SeededSimulation(request.param)
