"""Heavy steps: a member with 512 MB resumes 5,000 runs whose steps hold 1 MB each.

All runs are due, and each step takes five seconds. The member is killed and restarted whenever its resident memory
exceeds the limit, which is checked every 20 ms. A client makes calls as in `backlog`. Each scenario is watched to its
end, or for ten minutes.
"""

from dataclasses import replace
from typing import Final

from benchmarks.fixtures.seeding import STORES, installed_stores
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.workflows.backlog_drain import MB, Scenario, drain
from benchmarks.workflows.backlog_member import STEPS_MAX

RUNS: Final = 5_000
WATCH_S: Final = 600.0


async def rows(effort: Effort) -> list[Row]:
    """The results of each store, with and without `steps_max`."""
    scenarios = [
        Scenario(store, effort.operations(RUNS), watch_s=WATCH_S, has_steps_max=has_steps_max)
        for store in installed_stores()
        for has_steps_max in (True, False)
    ]
    return [row for scenario in scenarios for row in await measure(scenario)]


async def measure(scenario: Scenario) -> list[Row]:
    """Kills and completed runs of a scenario, with heavy steps and a memory limit."""
    outcome = await drain(replace(scenario, held_bytes=MB, step_s=5.0, memory_max_mb=512))
    name = f"{STORES[scenario.store]}, {f'steps_max={STEPS_MAX}' if scenario.has_steps_max else 'defaults'}"
    kills_target = Target(at_most=0 if scenario.has_steps_max else None)
    note = f"in {outcome.seconds:.0f} s; {outcome.lapses} lease lapses; {outcome.failures_text}"
    return [
        Row.of(f"{name}: kills", outcome.kills, "kills", kills_target, note=f"peak {outcome.peak_mb:.0f} MB"),
        Row.of(f"{name}: completed", outcome.done, "runs", Target(at_least=scenario.runs), note=note),
    ]
