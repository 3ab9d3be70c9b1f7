"""`--page` stores the results and generates the pages from them. A failing benchmark does not lose the others."""

import json
import re

import pytest

from benchmarks import __main__ as command
from benchmarks.harness import page, publish, results
from benchmarks.harness.catalog import NAMES, describe
from benchmarks.harness.figure import Figure
from benchmarks.harness.report import Extra, Row, Target
from benchmarks.harness.tables import tables

CALLS = [Row.of("calls", Figure([4, 5, 6]), "/s", Target(), floor=Figure([8, 10, 12]), note="not published")]


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(publish, "ROOT", tmp_path)
    monkeypatch.setattr(results, "RESULTS", tmp_path / "results.json")
    (tmp_path / publish.DETAILS_PAGE).parent.mkdir()
    (tmp_path / publish.DETAILS_PAGE).write_text("# More\n\n## Gossip\n\nOld.\n\n## Sizing\n\nBy hand.\n", "utf-8")
    return tmp_path


@pytest.fixture
def measure(root, monkeypatch):
    def measure(*arguments, rows=lambda _: CALLS, commit="a"):
        monkeypatch.setattr(command, "environment", lambda *_: {"CPU": "Z80", "Commit": commit})
        monkeypatch.setattr(command, "run_isolated", lambda name, *_: rows(name))
        return command.main([*arguments, "--page"])

    return measure


def sections(path):
    parts = (part.partition("\n") for part in path.read_text("utf-8").split("\n## ")[1:])
    return {title: body.strip() for title, _, body in parts}


def test_each_section_is_on_one_page(root, measure):
    assert measure("memory", "gateway") == 0

    manual, details = sections(root / publish.MANUAL_PAGE), sections(root / publish.DETAILS_PAGE)
    assert (list(manual), list(details)) == (["Memory", "Environment"], ["HTTP gateway", "Sizing"])
    assert "| calls | 5 /s | 10 /s | 0.50 |" in manual["Memory"]
    assert "| CPU | Z80 |" in manual["Environment"]
    assert details["Sizing"] == "By hand."


def test_results_keep_each_round(measure):
    rows = [Row.of("calls", Figure([1 / 3, 5]), "/s", Target(), floor=7, extras={"CPU": Extra(Figure([1, 2]), "µs")})]

    measure("memory", rows=lambda _: rows)

    stored = {"name": "calls", "unit": "/s", "rounds": [0.33333, 5], "baseline": [7]}
    stored["extras"] = {"CPU": {"unit": "µs", "rounds": [1, 2]}}
    run = {"environment": {"CPU": "Z80", "Commit": "a"}, "benchmarks": {"memory": [stored]}}
    assert json.loads(results.RESULTS.read_text("utf-8")) == {"runs": [run]}


@pytest.mark.gate
def test_later_run_replaces_only_what_it_has_measured(root, measure):
    measure("memory", "failover", "scaling")
    outcomes = {"memory": [Row.of("new", 2, "B", Target())], "failover": None, "scaling": []}

    code = measure(*outcomes, "--json", str(root / "out.json"), rows=outcomes.get, commit="b")

    manual = sections(root / publish.MANUAL_PAGE)
    assert code == 1
    assert manual["Memory"].endswith("| new | 2 B |\n\nMeasured separately. Commit: b.")
    assert [title for title, body in manual.items() if "| calls |" in body] == ["Failover", describe("scaling").title]
    assert "| Commit | a |" in manual["Environment"]
    assert [row["name"] for row in json.loads((root / "out.json").read_text())] == ["memory: new"]


@pytest.mark.gate
def test_run_that_loses_a_published_row_warns(measure, capsys):
    measure("memory", rows=lambda _: [*CALLS, Row.of("calls: peer", 1, "/s", Target())])
    assert "warning" not in capsys.readouterr().err

    measure("memory")

    assert "warning: memory loses 1 published rows, such as 'calls: peer'" in capsys.readouterr().err


@pytest.mark.gate
def test_published_results_serve_as_a_baseline(root, measure, capsys):
    measure("memory")

    measure("memory", "--baseline", str(results.RESULTS), rows=lambda _: [Row.of("calls", 10, "/s", Target())])

    assert "+100%" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        measure("memory", "--baseline", str(root / "missing.json"))
    assert "--baseline needs a file that --json has written" in capsys.readouterr().err


def test_selection_retries_a_failed_benchmark(measure, monkeypatch):
    monkeypatch.setattr(page, "SELECTION", ("memory", "gateway"))
    first = iter([None])

    assert measure(rows=lambda _: next(first, CALLS)) == 0
    assert [set(run.rows) for run in results.read()] == [{"memory", "gateway"}]


def test_benchmarks_have_title_summary_and_method():
    for about in map(describe, NAMES):
        assert len(about.title.split()) <= 5
        assert about.summary.endswith(".")
        assert about.method


def test_comparison_has_a_column_for_each_system_and_a_table_for_each_figure():
    rows = [
        Row.of("reads: dbgrains", Figure([9, 11]), "/s", Target(), floor=3, extras={"CPU": Extra(1, "ms")}),
        Row.of("reads: SQL", 3, "/s", Target(), extras={"CPU": Extra(2, "ms")}),
        Row.of("writes: dbgrains", 1, "/s", Target()),
        Row.of("a grain", 5, "B", Target()),
    ]

    assert re.sub(r"\|---.*\n", "", tables(rows)).split("\n\n") == [
        "| Scenario | dbgrains | SQL |\n| reads | 10 /s | 3 /s |\n| writes | 1 /s |  |",
        "CPU:",
        "| Scenario | dbgrains | SQL |\n| reads | 1 ms | 2 ms |",
        "Spread of the rounds:",
        "| Scenario | dbgrains |\n| reads | ±10% |",
        "| Scenario | Result |\n| a grain | 5 B |",
    ]


def test_cpu_time_of_a_single_system_has_its_own_table():
    rows = [Row.of("reads", 6, "/s", Target(), extras={"CPU per read": Extra(1, "ms"), "p99": Extra(2, "ms")})]

    assert re.sub(r"\|---.*\n", "", tables(rows)).split("\n\n") == [
        "| Scenario | Result | p99 |\n| reads | 6 /s | 2 ms |",
        "CPU time:",
        "| Scenario | CPU per read |\n| reads | 1 ms |",
    ]
