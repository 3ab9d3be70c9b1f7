"""The published pages, the chart and the quoted figures agree with benchmarks/results.json."""

import re

import pytest

from benchmarks.harness import chart, page, publish, results
from benchmarks.harness.catalog import ROOT
from benchmarks.harness.figure import rounds_of

RUNS = results.read()


def figure(benchmark, row):
    (value,) = (one.value for one in results.rows_of(RUNS, benchmark) if one.name == row)
    return value


def text_of(path):
    return " ".join((ROOT / path).read_text(encoding="utf-8").split())


def test_pages_and_chart_are_those_of_the_results():
    stale = [path for path, text in publish.generated_files().items() if path.read_text(encoding="utf-8") != text]

    assert not stale, "run `make docs`"


def test_every_published_benchmark_has_results():
    assert [name for name in page.SELECTION if not results.rows_of(RUNS, name)] == []


@pytest.mark.parametrize("name", chart.PANELS)
def test_panel_compares_with_a_peer_over_five_rounds(name):
    bars = chart.bars_of(chart.PANELS[name], RUNS)

    assert {bar.label.startswith("dbgrains") for bar in bars} == {True, False}
    assert min(len(rounds_of(bar.value)) for bar in bars) >= 5


def test_table_cell_has_one_number():
    tables = (ROOT / publish.MANUAL_PAGE).read_text(encoding="utf-8").partition("## Environment")[0]
    cells = [cell for line in tables.splitlines() if line.startswith("|") for cell in line.split("|")[2:]]

    assert len(cells) > 100
    assert [cell for cell in cells if len(re.findall(r"\d[\d,.]*", cell)) > 1] == []


def test_readme_shows_the_panels_in_order():
    assert re.findall(rf"{publish.CHART}/([\w-]+)\.svg", text_of("README.md")) == list(chart.PANELS)


def test_readme_quotes_the_results():
    calls = figure("remote_peers", "256 callers: dbgrains (in memory)")
    ours = figure("durable_http", "64 connections, two workers: dbgrains on Redis")
    restate = figure("durable_http", "64 connections, two workers: Restate")
    asyncpg = figure("durable_http", "64 connections, two workers: asyncpg")
    performance = text_of("README.md").partition("## Performance")[2]

    quoted = re.findall(r"\*\*about ([\d,]+)", performance)

    assert quoted == [f"{round(calls, -3):,.0f}", f"{round(ours, -2):,.0f}", f"{round(asyncpg, -2):,.0f}"]
    assert restate < ours < asyncpg


def test_sizing_quotes_the_cpu_time_of_two_members():
    integer, order = (
        round(figure("members", f"{state}, 2 members: dbgrains, one cluster"), -1) for state in ("integer", "order")
    )

    assert f"{integer:.0f} µs of CPU time for an integer, and {order:.0f} µs for an order" in text_of(
        "docs/operations/sizing.md"
    )
