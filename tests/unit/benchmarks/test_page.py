"""The benchmark page is generated from the results, and a failing benchmark does not lose the others."""

from __future__ import annotations

import json
import re

import pytest

from benchmarks import __main__ as command
from benchmarks.harness import page
from benchmarks.harness.catalog import NAMES, describe
from benchmarks.harness.report import Row, Target

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def temporary_pages(tmp_path, monkeypatch):
    monkeypatch.setattr(page, "PAGE", tmp_path / "page.md")
    monkeypatch.setattr(page, "DETAILS_PAGE", tmp_path / "details.md")


def published():
    return page.PAGE.read_text("utf-8") + page.DETAILS_PAGE.read_text("utf-8")


def test_each_section_is_on_one_page():
    rows = [Row.of("calls", 5, "/s", Target())]
    sections = page.render({"memory": rows, "gateway": rows}, {"CPU": "Z80"})

    page.write(sections)

    assert re.findall("## (.*)", page.PAGE.read_text("utf-8")) == ["Memory", "Environment"]
    assert re.findall("## (.*)", page.DETAILS_PAGE.read_text("utf-8")) == ["HTTP gateway"]
    assert page.read() == sections


def test_new_results_keep_the_notes_on_sizing():
    page.DETAILS_PAGE.write_text("# More\n\n## Gossip\n\nOld.\n\n## Sizing\n\nBy hand.\n", "utf-8")

    page.write(page.render({"gateway": [Row.of("calls", 5, "/s", Target())]}, {}))

    assert list(page.read()) == ["Environment", "HTTP gateway", "Sizing"]
    assert page.read()["Sizing"] == "By hand."


@pytest.mark.parametrize("name", NAMES)
def test_benchmarks_have_title_summary_and_method(name):
    about = describe(name)

    assert len(about.title.split()) <= 5
    assert about.summary.endswith(".")
    assert about.method


def test_page_shows_results_and_skipped_benchmarks():
    page.write(page.render({"memory": [Row.of("a grain", 5, "B", Target())], "durable_http": []}, {"CPU": "Z80"}))

    text = published()
    assert "| CPU | Z80 |" in text
    assert "| Scenario | Result |\n|---|--:|\n| a grain | 5 B |\n" in text
    assert "This benchmark was skipped" in text
    assert "\n- **Restate:** " in text


def test_comparison_has_a_column_for_each_system():
    rows = [
        Row.of("reads: dbgrains", 6, "/s", Target(), floor=3, detail="1 ms CPU"),
        Row.of("reads: SQL", 3, "/s", Target()),
        Row.of("writes: dbgrains", 1, "/s", Target(), floor=300),
    ]

    assert page.render({"workflows": rows}, {})["Workflows"].splitlines()[-4:] == [
        "| Scenario | dbgrains | SQL |",
        "|---|--:|--:|",
        "| reads | 6 /s<br>1 ms CPU<br>ratio 2.00 | 3 /s |",
        "| writes | 1 /s<br>ratio 0.0033 |  |",
    ]


def test_rows_without_a_system_follow_the_comparison():
    rows = [Row.of("reads: dbgrains", 6, "/s", Target()), Row.of("a grain", 5, "B", Target())]

    text = page.render({"workflows": rows}, {})["Workflows"]

    assert text.endswith("| reads | 6 /s |\n\n| Scenario | Result |\n|---|--:|\n| a grain | 5 B |")


def test_failure_keeps_other_results(tmp_path, monkeypatch):
    row = Row.of("calls", 5, "/s", Target())
    monkeypatch.setattr(command, "run_isolated", lambda name, *_: None if name == "gateway" else [row])

    code = command.main(["memory", "gateway", "states", "--page", "--json", str(tmp_path / "out.json")])

    assert code == 1
    assert [row["name"] for row in json.loads((tmp_path / "out.json").read_text())] == [
        "memory: calls",
        "states: calls",
    ]
    text = published()
    assert text.count("| calls | 5 /s |") == 2
    assert "## HTTP gateway" not in text


def test_update_replaces_only_sections_with_new_rows():
    old, new = [Row.of("old", 1, "B", Target())], [Row.of("new", 2, "B", Target())]
    before = page.render({"memory": old, "gateway": old, "states": None}, {"CPU": "Z80", "Commit": "a"})

    page.write(page.update(before, {"memory": new, "gateway": None, "gossip": new}, {"CPU": "Z80", "Commit": "b"}))

    after, changed = published(), dict(page.read().items() - before.items())
    assert set(changed) == {"Memory", describe("gossip").title}
    assert changed["Memory"].endswith("| new | 2 B |\n\nMeasured separately. Commit: b.")
    assert (after.count("| old |"), after.count("This benchmark failed")) == (1, 1)


def test_default_is_time_limited_overview(monkeypatch):
    limits = {}
    monkeypatch.setattr(command, "run_isolated", lambda name, _, limit_s: limits.update({name: limit_s}) or [])

    assert command.main([]) == 0
    assert tuple(limits) == command.OVERVIEW
    assert max(limits.values()) <= command.OVERVIEW_S


def test_page_retries_failed_benchmark(monkeypatch):
    first = iter([None])
    monkeypatch.setattr(command, "run_isolated", lambda *_: next(first, [Row.of("calls", 5, "/s", Target())]))

    assert command.main(["--page"]) == 0
    assert published().count("| calls | 5 /s |") == len(page.SELECTION)


def test_page_stops_at_time_limit(monkeypatch):
    results = iter([[Row.of("calls", 5, "/s", Target())], None])
    monkeypatch.setattr(command, "run_isolated", lambda *_: next(results))
    monkeypatch.setattr(page, "TOTAL_S", 0.0)

    command.main(["--page"])

    text = published()
    assert "| calls | 5 /s |" in text
    assert f"`{page.SELECTION[1]}`." not in text
