"""The README's chart and figures come from the manual's pages."""

from __future__ import annotations

import re
from xml.etree import ElementTree

from benchmarks.harness import chart, page
from benchmarks.harness.figure import Figure
from benchmarks.harness.report import Row, Target


def test_chart_shows_each_system_of_a_measured_row():
    rounds = {
        "1 connection: DBOS": [1, 1],
        "64 connections: dbgrains on Redis": [900, 1100],
        "64 connections: A & B": [19_000, 21_000],
    }
    rows = [Row.of(name, Figure(values), "/s", Target()) for name, values in rounds.items()]

    svg = ElementTree.fromstring(chart.draw(page.render({"workflows": rows}, {})))

    texts = [one.text for one in svg.findall(".//{*}text")]
    ours, theirs = (float(one.get("width")) for one in svg.findall(".//{*}rect"))
    assert texts == ["Workflows of three steps", "dbgrains on Redis", "1,000 /s", "A & B", "20 k/s"]
    assert round(theirs / ours) == 20


def test_chart_shows_delays():
    scenario = "`outbox.publish`, 2 members, idle"
    rows = [
        Row.of(f"{scenario}: dbgrains on Redis", 2.0, "ms", Target(), floor=0.25, detail="p99 9 ms"),
        Row.of(f"{scenario}: Redis pub/sub", 0.25, "ms", Target()),
    ]

    bars = chart.bars_in(page.render({"delays": rows}, {})["Delays"], scenario)

    assert [(bar.value, bar.label) for bar in bars] == [(0.002, "2 ms"), (0.00025, "0.25 ms")]


def test_committed_chart_matches_the_page():
    svg = chart.CHART.read_text("utf-8")

    assert svg == chart.draw(page.read()), "run: python -m benchmarks.harness.chart"
    assert svg.count("<g ") == len(chart.PANELS)


def test_grains_per_member_match_sizing_page():
    readme = (page.ROOT / "README.md").read_text("utf-8")
    [row] = [paragraph for paragraph in readme.split("\n\n") if "#grains-per-member)" in paragraph]
    sizing = (page.ROOT / "docs" / "operations" / "sizing.md").read_text("utf-8")

    figures = re.findall(r"\d[\d,]*\d(?: MB)?", row)

    assert figures
    assert [figure for figure in figures if figure not in sizing] == []
