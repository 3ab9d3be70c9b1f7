"""A seed reproduces its run in any process, and a failure reports how to replay it."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from dbgrains.testing.simulation.faults import ALL_FAULTS, Fault
from dbgrains.testing.simulation.storm import explain, run_storm, smallest_schedule
from tests.simulation.support import ablations
from tests.simulation.support.workload import STORM, storm_of

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
SEEDS = range(2)

PRINT_FINGERPRINTS = f"""
from dbgrains.testing.simulation.storm import run_storm
from tests.simulation.support.workload import storm_of
for seed in {list(SEEDS)}:
    print(run_storm(storm_of(seed), seed).fingerprint)
"""

PRINT_LOOKUP_STORMS = """
from tests.simulation.lookups.random_faults import storm
for seed in range(12):
    run = storm(seed)
    print(run.answers, run.schedule)
"""


def _printed(program: str, hashes: str) -> str:
    """The output of a program, run in a separate process."""
    environment = {**os.environ, "PYTHONHASHSEED": hashes}
    return subprocess.run(
        [sys.executable, "-c", program],
        env=environment, cwd=ROOT, capture_output=True, text=True, check=True, timeout=170,
    ).stdout  # fmt: skip


@pytest.mark.thorough
def test_seed_replays_with_any_hash_seed():
    here = [run_storm(storm_of(seed), seed).fingerprint for seed in SEEDS]

    for hashes in ("0", "4711"):
        assert _printed(PRINT_FINGERPRINTS, hashes).split() == here


@pytest.mark.thorough
def test_lookup_storm_replays_with_any_hash_seed():
    assert _printed(PRINT_LOOKUP_STORMS, "1") == _printed(PRINT_LOOKUP_STORMS, "2")


def test_seeds_differ():
    assert len({run_storm(STORM, seed).fingerprint for seed in SEEDS}) == len(SEEDS)


def test_schedules_cover_every_fault():
    faults = [fault for seed in range(200) for fault in STORM.schedule(seed)]

    assert {fault.kind for fault in faults} == set(ALL_FAULTS)
    assert all(fault.kind in str(fault) for fault in faults)


def test_omitting_fault_preserves_others():
    schedule = STORM.schedule(3)

    assert run_storm(STORM, 3, schedule).fingerprint == run_storm(STORM, 3).fingerprint
    assert run_storm(STORM, 3, schedule[1:]).schedule == schedule[1:]


CUT = Fault(0.5, "cut", 0, 1.5)
CRASH = Fault(1.0, "crash", 1, 0.3)
STALL = Fault(0.2, "stall", seconds=0.2)
ISOLATE = Fault(0.5, "isolate", 0, 1.5)


@pytest.mark.thorough
def test_failure_reports_seed_and_minimal_faults(monkeypatch: pytest.MonkeyPatch):
    ablations.no_soft_fence(monkeypatch)
    storm = replace(STORM, storm_s=2.5)
    schedules = [[STALL, *sorted([CUT, ISOLATE], key=lambda fault: fault.who), CRASH]] * 6
    reports = [run_storm(storm, seed, schedule) for seed, schedule in enumerate(schedules)]
    broken = next(report for report in reports if report.violations)

    smallest = smallest_schedule(storm, broken)
    text = explain(storm, broken)

    assert 0 < len(smallest.schedule) < len(broken.schedule)
    assert f"seed {broken.seed}:" in text
    assert all(str(fault) in text for fault in broken.schedule)
    assert "smallest schedule that still breaks it" in text
    assert "fault" in text.partition("s before:")[2]
    assert "acts" in text.partition("s before:")[2]


def test_report_is_reproducible():
    report = run_storm(STORM, 5)

    assert run_storm(STORM, report.seed, report.schedule).fingerprint == report.fingerprint
