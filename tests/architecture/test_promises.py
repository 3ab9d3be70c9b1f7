"""Each guarantee in docs/explanation/guarantees.md is covered by tests, which promises.toml names."""

from __future__ import annotations

import re
import tomllib
from collections import Counter
from pathlib import Path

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
    named = {test for promises in (*PROMISES.values(), DELIVERY) for tests in promises.values() for test in tests}

    assert named
    assert {name: defined[name] for name in named if defined[name] != 1} == {}, "each needs exactly one definition"
