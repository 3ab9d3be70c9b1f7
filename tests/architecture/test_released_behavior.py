"""Each row of tests/released/behavior.md has a program, which prints what it did before unless the row says why not."""

import functools
import os
import re
import subprocess
import sys
from contextlib import nullcontext

import pytest

from dbgrains.testing.postgres_server import binaries
from tests.released.changes import CHECKOUT, PROGRAMS, Outcome, changes_in, check
from tests.released.packages import PREVIOUS, ROOT, environment_of, unpack

NOTES = (ROOT / "tests/released/behavior.md").read_text(encoding="utf-8")
CHANGES = list(dict.fromkeys(changes_in(NOTES)))


@pytest.fixture(scope="session")
def run(tmp_path_factory):
    @functools.cache
    def tree_of(version):
        return ROOT if version == CHECKOUT else unpack(version, tmp_path_factory.mktemp("released"))

    def run(program, version):
        done = subprocess.run(
            [sys.executable, program],
            env=os.environ | environment_of(tree_of(version)), cwd=tmp_path_factory.mktemp("program"),
            capture_output=True, text=True, timeout=55, check=False,
        )  # fmt: skip
        return Outcome(done.stdout, done.stderr if done.returncode else None)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES, ids=[change.program.stem for change in CHANGES])
def test_program_behaves_as_its_row_says(change, run):
    if binaries() is None and re.search("PostgresServer|django_on_postgres", change.program.read_text("utf-8")):
        pytest.skip("PostgreSQL is not installed")

    check(change, functools.partial(run, change.program))


def test_rows_and_files_match():
    assert {change.program for change in CHANGES} == set(PROGRAMS.glob("[!_]*.py"))
    assert {change.program.with_suffix(".txt") for change in CHANGES if change.mark} == set(PROGRAMS.glob("*.txt"))


def test_each_release_has_upgrade_notes():
    pages = ("UPGRADING.md", "docs/reference/older-upgrades.md")
    notes = "".join((ROOT / page).read_text(encoding="utf-8") for page in pages)
    released = re.findall(r"^## \[([\d.]+)\]", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)

    assert set(released[1:]) | {PREVIOUS} <= set(re.findall(r"^## From (.*)", notes, re.MULTILINE))


@pytest.mark.slow
def test_program_runs_on_the_requested_release(run, tmp_path):
    program = tmp_path / "version.py"
    program.write_text("import dbgrains; print(dbgrains.__version__); raise SystemExit('failed')")

    assert run(program, PREVIOUS) == Outcome(f"{PREVIOUS}\n", "failed\n")


RIGHT, WRONG, CRASH = Outcome("right"), Outcome("wrong"), Outcome("right", "Traceback")


@pytest.mark.parametrize(
    ("cell", "older", "previous", "now", "failure"),
    [
        ("`a.py`", None, RIGHT, RIGHT, None),
        ("`a.py`", None, RIGHT, WRONG, "differs from"),
        ("`a.py`", None, CRASH, CRASH, "fails on the checkout"),
        ("`a.py`", None, CRASH, RIGHT, f"fails on {PREVIOUS}"),
        ("`a.py`", None, Outcome(""), Outcome(""), "prints nothing"),
        ("", None, RIGHT, RIGHT, "names no program"),
        ("`a.py`, improvement", None, WRONG, RIGHT, "unknown mark"),
        ("`a.py`, security fix", None, WRONG, RIGHT, None),
        ("`a.py`, corrected result", None, CRASH, RIGHT, None),
        ("`a.py`, corrected result", None, RIGHT, WRONG, "differs from a.txt"),
        ("`a.py`, corrected result", None, RIGHT, RIGHT, "does not show the change"),
        ("`a.py`, restores 0.5.0", RIGHT, WRONG, RIGHT, None),
        ("`a.py`, restores 0.5.0", WRONG, WRONG, RIGHT, "differs from 0.5.0"),
    ],
)
def test_rules_for_a_row(cell, older, previous, now, failure, tmp_path):
    notes = NOTES.replace(f"## From {PREVIOUS}\n", f"## From {PREVIOUS}\n| Call | It differs. | {cell} |\n")
    (tmp_path / "a.txt").write_text("right")

    with pytest.raises(AssertionError, match=failure) if failure else nullcontext():
        [change] = [change for change in changes_in(notes, tmp_path) if change.program.stem == "a"]
        check(change, {"0.5.0": older, PREVIOUS: previous, CHECKOUT: now}.__getitem__)
