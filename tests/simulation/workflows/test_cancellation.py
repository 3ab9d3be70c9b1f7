"""Generated workflows finish their cleanup, and journals under the rule of 0.4.0 replay alike on both releases."""

import os
import subprocess
import sys

import msgspec
import pytest

from tests.released.packages import environment_of, unpack
from tests.simulation.workflows.cancellation import CancelledRun, violation_of
from tests.simulation.workflows.offline_run import Result
from tests.support.parameters import thorough_after_first

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("first", thorough_after_first(range(0, 100, 25)))
def test_cleanup_finishes(first):
    for seed in range(first, first + 25):
        violation = violation_of(seed)
        assert not violation, violation


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("mechanism", "finds", "violation"),
    [
        ("task.cleanup_depth", 0, "cleanup skipped"),
        ("task.WorkflowTask._joins_shielded_tasks", False, "cleanup skipped"),
        ("cpython.timeout_of", None, "never ends"),
    ],
)
def test_check_fails_without_its_mechanism(mechanism, finds, violation, monkeypatch):
    monkeypatch.setattr(f"dbgrains.workflows.{mechanism}", lambda *_: finds)

    assert any(str(violation_of(seed)).startswith(violation) for seed in range(500))


CONTINUE_RUNS = """
import sys, msgspec
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.workflows.cancellation import CancelledRun
journals = msgspec.json.decode(sys.stdin.read(), type=list[list[bytes]])
with quiet():
    results = [CancelledRun(seed).execute(one, inputs=0 if one else 60) for seed, one in enumerate(journals)]
sys.stdout.buffer.write(msgspec.json.encode(results))
"""
PROGRAMS = 100


def on_0_4_0(journals, folder):
    """Replay each journal there. An empty one starts a new run."""
    environment = os.environ | environment_of(unpack("0.4.0", folder))
    command = [sys.executable, "-c", CONTINUE_RUNS]
    output = subprocess.check_output(command, input=msgspec.json.encode(journals), env=environment)
    return msgspec.json.decode(output, type=list[Result])


def course_of(result):
    return result.problem, result.outcomes, result.has_ended


@pytest.mark.thorough
def test_journals_of_0_4_0_replay_under_its_rule(tmp_path):
    results = on_0_4_0([[]] * PROGRAMS, tmp_path)

    assert any("CancelledError" in str(old.outcomes) for old in results)
    for seed, old in enumerate(results):
        assert course_of(CancelledRun(seed).execute(old.journal)) == course_of(old), seed


@pytest.mark.thorough
def test_0_4_0_replays_upgrade_journals(tmp_path):
    results = [CancelledRun(seed, may_scope=False).execute(inputs=60) for seed in range(PROGRAMS)]

    for seed, old in enumerate(on_0_4_0([new.journal for new in results], tmp_path)):
        assert course_of(old) == course_of(results[seed]), seed
