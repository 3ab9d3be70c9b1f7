"""The short chaos scenarios, which must pass even on a busy machine. `make chaos` runs all scenarios."""

import pytest

from tests.long.chaos.experiment import ROWS, experiments
from tests.long.chaos.row import Finding

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(480)]

SHORT = ("1", "11", "18", "48", "38")
"""Killed, stood still, cut off, replies lost, flushed. A row after the flush would need new processes."""


def is_promised(finding: Finding) -> bool:
    """Whether it must hold however slow the machine is: all but durations and calls that took too long."""
    return (finding.required == "0" and not finding.what.startswith("failed calls")) or finding.what == "could be run"


async def test_short_scenarios_pass():
    """Goal: no fault causes concurrent activations of one identity, a lost acknowledged write or a leak.

    Method: five member and three client processes run under load on a real Redis, with one fault after another. Each
    process writes a trace. Recovery times are measured by `make chaos`, because here the machine may be busy.
    """
    chosen = [row for number in SHORT for row in ROWS if row.number == number]

    outcomes = {row.name: outcome async for row, outcome in experiments(chosen, "default")}

    broken = {
        name: [finding for finding in outcome.findings if is_promised(finding) and not finding.holds]
        for name, outcome in outcomes.items()
    }
    assert len(outcomes) == len(SHORT)
    assert not any(broken.values()), broken
