"""The panels of the README's chart."""

from xml.etree import ElementTree

from benchmarks.harness import chart
from benchmarks.harness.figure import Figure
from benchmarks.harness.report import Row, Target
from benchmarks.harness.results import Run


def panel(name, benchmark, rounds):
    rows = [Row.of(row, Figure(values), "/s", Target()) for row, values in rounds.items()]
    svg = ElementTree.fromstring(chart.draw([Run({}, {benchmark: rows})])[name])
    texts = [one.text for one in svg.findall(".//{*}text")]
    return texts[2:], [float(one.get("width")) for one in svg.findall(".//{*}rect")]


def test_panel_shows_each_system_of_its_row_from_zero():
    rounds = {
        "1 connection: DBOS": [1, 1],
        "64 connections: dbgrains on Redis": [900, 1100],
        "64 connections: A & B": [19_000, 21_000],
    }

    texts, (theirs, ours) = panel("one-worker", "durable_http", rounds)

    assert texts == ["A & B", "20.0 k/s", "dbgrains on Redis", "1,000 /s"]
    assert round(theirs / ours) == 20


def test_hot_key_is_shown_with_and_without_the_decorator():
    rounds = {
        "64 connections, hot key: dbgrains": [2, 2],
        "64 connections, hot key: asyncpg": [3, 3],
        "64 connections, hot key: DBOS": [1, 1],
        "64 connections, hot key, shared commits: dbgrains": [4, 4],
        "64 connections, hot key, shared commits: asyncpg": [5, 5],
        "64 connections, hot key, shared commits: DBOS": [1, 1],
    }

    texts, _ = panel("hot-key", "durable_http", rounds)

    assert texts[::2] == ["asyncpg, batched by hand", "dbgrains, @group_commit", "asyncpg", "dbgrains", "DBOS"]
    assert texts[1::2] == ["5 /s", "4 /s", "3 /s", "2 /s", "1 /s"]


def test_system_that_is_off_the_scale_stays_first():
    rounds = {"not stored: dbgrains": [10, 10], "not stored: redis-py, packed by hand": [900, 900]}

    texts, bars = panel("messages", "producer", rounds)

    assert texts == ["redis-py, packed by hand", "900 /s", "dbgrains", "10 /s"]
    assert bars == [160]
