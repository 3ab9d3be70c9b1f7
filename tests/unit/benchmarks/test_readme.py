"""The README's figures are copied from the benchmark page."""

from __future__ import annotations

from benchmarks.harness import page, readme
from benchmarks.harness.figure import Figure
from benchmarks.harness.report import Row, Target


def test_only_table_is_replaced():
    rounds = {
        "1 connection: Restate": [1, 1],
        "64 connections: dbgrains on Redis": [90, 110],
        "64 connections: Restate": [19_000, 21_000],
    }
    rows = [Row.of(name, Figure(values), "/s", Target()) for name, values in rounds.items()]
    before = readme.README.read_text(encoding="utf-8")

    after = readme.update(before, page.render({"workflows": rows}, {}))

    (table,) = (new for old, new in zip(before.split("\n\n"), after.split("\n\n"), strict=True) if old != new)
    assert table.splitlines()[2:] == ["| Three-step workflows, 64 connections | 100 ±10% on Redis | 20 k ±5% Restate |"]
