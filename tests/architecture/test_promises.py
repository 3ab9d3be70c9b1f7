"""Each guarantee in docs/explanation/guarantees.md is covered by tests, which promises.toml names."""

import re
import subprocess
import sys
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from tests import gate
from tests.architecture.source import ROOT

PROMISES = tomllib.loads(Path(__file__).with_name("promises.toml").read_text(encoding="utf-8"))
DELIVERY = PROMISES.pop("Delivery guarantees")


def test_each_guarantee_has_its_tests():
    page = (ROOT / "docs" / "explanation" / "guarantees.md").read_text(encoding="utf-8")
    sections = (section.partition("\n") for section in page.split("\n## ")[1:])
    stated = {heading: re.findall(r"^- (?:\*\*(.+?)\.\*\*)?", text, re.MULTILINE) for heading, _, text in sections}

    assert {heading: titles for heading, titles in stated.items() if titles} == {
        heading: list(tests) for heading, tests in PROMISES.items()
    }


def test_each_delivery_guarantee_has_tests():
    page = (ROOT / "docs" / "guides" / "pubsub.md").read_text(encoding="utf-8")
    section = page.partition("\n## Delivery guarantees\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| ([^|]+?) \|", section, re.MULTILINE)

    assert set(DELIVERY) <= set(rows)


def test_each_named_test_exists_once():
    """A namesake would hide that the test of a guarantee was deleted."""
    sources = [*(ROOT / "tests").rglob("*.py"), *(ROOT / "dbgrains" / "testing").rglob("*.py")]
    defined = Counter(name for path in sources for name in re.findall(r"def (test_\w+)\(", path.read_text("utf-8")))
    named = gate.promised_tests()

    assert named
    assert {name: defined[name] for name in named if defined[name] != 1} == {}, "each needs exactly one definition"


@pytest.mark.slow
def test_gate_has_the_tests_of_every_guarantee():
    """Ask pytest what `make test` and `make test-gate` run, so that a test that it does not collect is missed too."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "in_gate or not thorough", *gate.files()]
    listed = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    names = set(re.findall(r"::(test_\w+)", listed))

    missing = {
        title: [test for test in tests if test not in names]
        for promises in (*PROMISES.values(), DELIVERY)
        for title, tests in promises.items()
        if not tests or not names.issuperset(tests)
    }
    assert missing == {}


def test_gate_names_existing_files():
    assert [prefix for prefix in gate.ALWAYS if not (ROOT / prefix.partition("::")[0]).exists()] == []


def test_gate_has_the_first_day_of_the_readme():
    [row] = re.findall(r"^\| \*\*First day.*", (ROOT / "README.md").read_text(encoding="utf-8"), re.MULTILINE)

    assert tuple(re.findall(r"\]\((.+?)\)", row)) == gate.FIRST_DAY
