"""Benchmark targets, and the formatting of results as tables and JSON."""

import copy
import io
import json

import pytest
from rich.console import Console

from benchmarks.harness.figure import Figure
from benchmarks.harness.report import Row, Target, figure_columns, print_table, quantity, read_baseline, write_json


@pytest.mark.parametrize(
    ("target", "value", "ratio", "met"),
    [
        (Target(at_least=100), 100, None, True),
        (Target(at_least=100), 99, None, False),
        (Target(at_most=5), 5.1, None, False),
        (Target(at_least=100, ratio_at_least=0.5), 120, 0.4, False),
        (Target(at_least=100, ratio_at_least=0.5), 120, 0.6, True),
        (Target(ratio_at_least=0.5), 120, None, False),
        (Target(at_least=100, also=(("1 round trip", False),)), 120, None, False),
        (Target(ratio_at_most=1.15), 1, 1.2, False),
    ],
)
def test_target_needs_every_bound(target, value, ratio, met):
    assert target.met(value, ratio) is met


def test_target_reads_as_one_sentence():
    target = Target(at_least=120_000, ratio_at_least=0.5, also=(("1 round trip", True),))

    assert target.text("/s") == "≥ 120 k/s and ≥ 0.50 × baseline and 1 round trip"


@pytest.mark.parametrize(
    ("value", "unit", "text"),
    [
        (1234567, "/s", "1.23 M/s"),
        (120_400, "/s", "120 k/s"),
        (12_345, "/s", "12.3 k/s"),
        (2104, "/s", "2,104 /s"),
        (0.873, "s", "0.87 s"),
        (5.0, "ms", "5 ms"),
        (12.34, "us", "12.3 us"),
        (350, "B", "350 B"),
    ],
)
def test_quantity_shows_significant_digits(value, unit, text):
    assert quantity(value, unit) == text


def test_json_has_one_object_per_row(tmp_path):
    row = Row.of("calls", Figure([40, 60]), "/s", Target(at_least=40), floor=100.0, note="beside it")

    write_json(tmp_path / "out.json", [row])

    assert json.loads((tmp_path / "out.json").read_text()) == [
        {
            "name": "calls",
            "value": 50.0,
            "unit": "/s",
            "floor": 100.0,
            "ratio": 0.5,
            "target": "≥ 40 /s",
            "met": True,
            "rounds": [40, 60],
        }
    ]
    assert read_baseline(tmp_path / "out.json") == {"calls": 50.0}


def test_table_shows_change_from_baseline():
    rows = [Row.of("calls", 50.0, "/s", Target(at_least=60)), Row.of("new one", 1.0, "s", Target(at_most=2))]
    console = Console(file=io.StringIO(), width=200)

    print_table(console, "Calls", rows, {"calls": 40.0})

    text = console.file.getvalue()
    assert "+25%" in text
    assert "new" in text
    assert "not met" in text


@pytest.mark.parametrize(
    ("baseline", "ratio"),
    [
        ([45, 50, 44], "2.00 (2.00 to 2.50)"),
        ([180, 200, 440], "0.50 (0.25 to 0.50)"),
        ([100, 80, 100], "tie (0.90 to 1.25)"),
        ([75, 80, 100], "1.20? (1.10 to 1.25)"),
    ],
)
def test_no_lead_is_shown_within_spread(baseline, ratio):
    row = Row.of("calls", Figure([90, 100, 110]), "/s", Target(), floor=Figure(baseline))

    columns = figure_columns([copy.deepcopy(row)])  # as if it came from the benchmark's process

    assert (columns["Result"], columns["Ratio"]) == (["100 /s ±10%"], [ratio])


def test_one_round_has_no_spread():
    assert quantity(Figure([5]), "s") == "5 s"


def test_pooled_baseline_is_compared_by_its_median():
    row = Row.of("calls", Figure([90, 110]), "/s", Target(), floor=Figure([40, 50, 50, 70]))

    assert figure_columns([row])["Ratio"] == ["2.00"]
