"""The numbers, the plot and the verdict of the rehearsal's report."""

from xml.etree import ElementTree

import pytest

from tests.long.chaos.judge import Call
from tests.long.chaos.page import table
from tests.long.chaos.rehearsal.report import PURPLE, Event, Rehearsal, write_report
from tests.long.chaos.rehearsal.sampler import Sample

pytestmark = pytest.mark.smoke


def test_outage_is_measured(tmp_path):
    calls = [Call(101, 101.1, "a", "ok"), Call(106, 106.1, "a", "ok"), Call(109, 112, "a", "Timeout:may_have_run")]
    samples = [Sample(101, {"a": 90e6}, 1e6), Sample(106, {"a": 60e6, "b": 70e6}, None), Sample(111, {}, 1e6)]
    events = [Event("Failover", 105, 110, "Balances", job_delay_s=0.25)]

    write_report(tmp_path, [Rehearsal("Redis", 100, 115, events, calls, samples)], {"seed": "7"})

    page = (tmp_path / "index.html").read_text()
    rows = [
        ("Failover", "5 s", "2", "1", "3,000 ms", "250 ms", "70 MB", "Balances"),
        ("Whole rehearsal", "15 s", "3", "1", "3,000 ms", "250 ms", "90 MB", ""),
    ]
    assert table(rows).removeprefix("<table>") in page
    assert "Redis: no violations." in page
    data_size = ElementTree.parse(tmp_path / "redis.svg").find(f"*[@stroke='{PURPLE}']")
    assert data_size.get("d").count("M") == 2, "the line has a gap"


def test_aborted_rehearsal_is_reported(tmp_path):
    rehearsal = Rehearsal("Redis", 100, 101, [Event("<upgrade>", 100)], violations=["<lost>"])

    write_report(tmp_path, [rehearsal], {})

    page = (tmp_path / "index.html").read_text()
    assert "Redis: 1 violation." in page
    assert "&lt;lost&gt;" in page
    assert "<upgrade>" in ElementTree.parse(tmp_path / "redis.svg").getroot().itertext()
