"""The check before a deployment agrees with the driver, for each kind of edit."""

import pytest

from tests.simulation.workflows.check import EDITS, agreed_outcomes


@pytest.mark.thorough
def test_check_agrees_with_driver():
    outcomes = {outcome for seed in range(3 * len(EDITS)) for outcome in agreed_outcomes(seed)}

    assert outcomes >= {"continues", "blocks", "resumes"}
