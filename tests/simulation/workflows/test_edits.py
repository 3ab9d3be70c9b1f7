"""The guide's table of edits holds for generated workflows, and their released journals replay as they did there."""

import os
import subprocess
import sys
from random import Random

import msgspec
import pytest

from dbgrains.workflows.replay.loop import WorkflowLoop
from dbgrains.workflows.replay.waits import WaitMatcher
from tests.released.packages import environment_of, releases_since, unpack
from tests.simulation.workflows.editable_programs import add_required_field, change_all_durations
from tests.simulation.workflows.edits import BLOCKING, SAFE, violation_of
from tests.simulation.workflows.offline_run import Result, execute


@pytest.mark.slow
@pytest.mark.parametrize("edit", BLOCKING + SAFE)  # the gate runs the first, which must be a real edit
def test_edits_preserve_recorded_history(edit):
    for seed in range(8):
        violation = violation_of(edit, seed)
        assert not violation, violation


def test_check_fails_if_clock_fires_timers(monkeypatch):
    set_timers = WorkflowLoop.set_timers
    monkeypatch.setattr(WorkflowLoop, "set_timers", lambda loop, _recorded, fired: set_timers(loop, None, fired))

    assert any(violation_of(change_all_durations, seed).startswith("rewritten") for seed in range(100))


def test_check_fails_if_waits_are_not_compared(monkeypatch):
    monkeypatch.setattr(WaitMatcher, "check", lambda *_: True)

    assert any(violation_of(add_required_field, seed).startswith("rewritten") for seed in range(100))


@pytest.mark.thorough
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("release", "programs"), [("0.4.0", "300"), *((release, "100") for release in releases_since("0.5.0"))]
)
def test_released_journals_replay_as_they_did(release, programs, tmp_path):
    command = [sys.executable, "-m", "tests.simulation.workflows.released_journals", programs]
    output = subprocess.check_output(command, env=os.environ | environment_of(unpack(release, tmp_path)))
    replays = msgspec.json.decode(output, type=list[tuple[str, Result]])

    assert sum(not old.problem for _, old in replays) > len(replays) / 2
    for seed, (source, old) in enumerate(replays):
        assert (b"is_exact" in old.journal[0]) == (release != "0.4.0")
        if not old.problem:
            new = execute(source, Random(seed), old.journal)
            assert (new.problem, new.outcomes, new.has_ended) == ("", old.outcomes, old.has_ended), f"{seed}\n{source}"
