"""The README's figures are copied from the benchmark page."""

from __future__ import annotations

import re

from benchmarks.harness import page, readme
from benchmarks.harness.figure import Figure
from benchmarks.harness.report import Row, Target


def test_only_measured_row_is_replaced():
    rounds = {
        "1 connection: Restate": [1, 1],
        "64 connections: dbgrains on Redis": [90, 110],
        "64 connections: Restate": [19_000, 21_000],
    }
    rows = [Row.of(name, Figure(values), "/s", Target()) for name, values in rounds.items()]
    before = readme.README.read_text(encoding="utf-8")

    after = readme.update(before, page.render({"workflows": rows}, {}))

    changed = [new for old, new in zip(before.splitlines(), after.splitlines(), strict=True) if old != new]
    assert changed == ["| Three-step workflows per second, with fsync | 100 ±10% on Redis | 20 k ±5% Restate |"]


def test_grains_per_member_match_sizing_page():
    [row] = [line for line in readme.README.read_text("utf-8").splitlines() if "#grains-per-member) |" in line]
    sizing = (page.ROOT / "docs" / "operations" / "sizing.md").read_text("utf-8")

    figures = re.findall(r"\d[\d,]*\d(?: MB)?", row)

    assert figures
    assert [figure for figure in figures if figure not in sizing] == []
