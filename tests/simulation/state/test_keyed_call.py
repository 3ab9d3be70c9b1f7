"""Keyed transactions pass the checks of `keyed_calls`, which find the bugs of 0.4.0."""

import gc
import os
import subprocess
import sys

import pytest

from tests.released.packages import environment_of, unpack
from tests.simulation.state.keyed_calls import simulate
from tests.support.parameters import thorough_after_first

pytestmark = pytest.mark.slow

SEARCH = """
import sys
from tests.simulation.state.keyed_calls import simulate

way, violation = sys.argv[1:]
print(next(found for seed in range(200) for found in simulate(seed, [way])[1] if found.startswith(violation)))
"""


@pytest.mark.parametrize("seed", thorough_after_first(range(30), 5))
def test_keyed_transactions_are_applied_once(seed):
    answered, violations = simulate(seed)
    gc.collect()  # unwinds the turns of crashed members

    assert not violations
    assert answered


@pytest.mark.thorough
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("way", "violation"),
    [("reference", "applied twice"), ("request", "applied twice"), ("http", "stored result hidden")],
)
def test_checks_fail_on_0_4_0(way, violation, tmp_path):
    environment = os.environ | environment_of(unpack("0.4.0", tmp_path))

    done = subprocess.run(
        [sys.executable, "-c", SEARCH, way, violation], env=environment, capture_output=True, text=True, check=False
    )

    assert done.stdout.startswith(violation), done.stderr
