"""Aggregating the responses of many members into one view."""

from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from dbgrains import Cluster, Grain, GrainError
from dbgrains.management.client.events import shared_events
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.member.call_meter import MeasuredCall, SecondOfCalls, summarize
from dbgrains.management.member.messages import ActivityReport, EventRow, ReportActivity
from tests.support.waiting import until


class TooManyError(GrainError, keep_class=True): ...


class Stock(Grain):
    async def take(self, count: int) -> float:
        if count > 10:
            raise TooManyError
        if count > 2:
            raise GrainError("none left", code="sold_out")
        return 1 / count


def test_sampled_calls_are_extrapolated():
    busy, quiet = SecondOfCalls(0.0), SecondOfCalls(1.0)
    busy.lasted_s = quiet.lasted_s = 1.0
    busy.measured_s = 0.1  # sampling reached its limit after this time
    busy.calls = [MeasuredCall("order", "7", "pay", 0.002, has_failed=n < 10) for n in range(100)]
    quiet.calls = [MeasuredCall("order", "8", "pay", 3.0, has_failed=False)]

    figures = summarize([busy, quiet])

    assert figures.calls_per_s == pytest.approx(500.5)
    assert figures.errors_per_s == pytest.approx(50)
    assert (figures.methods[0].p50_s, figures.methods[0].p99_s) == (0.002, 0.002)
    assert [row.identity for row in figures.busiest] == ["7", "8"]
    assert [row.longest_s for row in figures.slowest] == [3.0, 0.002]
    assert summarize([]).calls_per_s == 0


def test_internal_grains_do_not_displace_others():
    second = SecondOfCalls(0.0)
    second.lasted_s = 1.0
    second.calls = [MeasuredCall("order.fulfil", f"{n}/a", "result", 2.0, has_failed=False) for n in range(30)]
    second.calls.append(MeasuredCall("order", "7", "pay", 0.002, has_failed=False))

    figures = summarize([second], {"order.fulfil"})

    assert Counter(row.kind for row in figures.slowest) == {"order.fulfil": 10, "order": 1}


def test_rankings_span_all_seconds(seed: int):
    random = Random(seed)
    seconds = [SecondOfCalls(float(number)) for number in range(10)]
    for second in seconds:
        second.lasted_s = 1.0
        second.calls = [
            MeasuredCall("order", str(int(random.expovariate(0.03))), "pay", random.random(), has_failed=False)
            for _ in range(400)
        ]
    calls = [call for second in seconds for call in second.calls]
    counts = Counter(call.identity for call in calls)
    longest = {call.identity: call.duration_s for call in sorted(calls, key=lambda call: call.duration_s)}

    figures = summarize(seconds)

    assert [row.calls_per_s for row in figures.busiest] == [count / 10 for _, count in counts.most_common(10)]
    assert all(row.calls_per_s == counts[row.identity] / 10 for row in figures.slowest)
    slowest = sorted(longest.items(), key=lambda item: item[1], reverse=True)[:10]
    assert [(row.identity, row.longest_s) for row in figures.slowest] == slowest


@pytest.mark.slow
async def test_rejected_call_is_not_an_error():
    async with Cluster("shop", kinds=[Stock]) as cluster:
        inspector = Inspector(cluster, 5.0)
        member = inspector.members[0]
        await inspector.ask(member, ReportActivity(), ActivityReport)  # starts the measurement
        for count in (1, 2, 3, 11, 0):
            with suppress(GrainError):
                await cluster.grain(Stock, "tea").take(count)

        async def has_measured() -> bool:
            return bool((await inspector.ask(member, ReportActivity(), ActivityReport)).methods)

        await until(has_measured)
        report = await inspector.ask(member, ReportActivity(), ActivityReport)

    [row] = report.methods
    shares = [round(rate / row.calls_per_s, 2) for rate in (row.errors_per_s, row.refusals_per_s)]
    assert shares == [0.2, 0.4], "one division by zero, two refusals"
    assert report.errors_per_s == row.errors_per_s


def test_common_report_names_few_members():
    events = {f"member-{number}": [EventRow(1, 100.0, "left", "c")] for number in range(100)}

    (event,) = shared_events(events)

    assert (event.told_by, event.tellers) == (["member-0", "member-1", "member-2"], 100)


def test_common_reports_merge_into_one_event():
    events = {
        "a": [EventRow(1, 100.0, "left", "c"), EventRow(2, 500.0, "left", "d")],
        "b": [EventRow(7, 101.0, "left", "c"), EventRow(8, 102.0, "lease lapsed", "b", "no answer", 64)],
    }

    found = [(event.what, event.about, event.times, event.told_by) for event in shared_events(events)]

    assert found == [
        ("left", "d", 1, ["a"]),
        ("lease lapsed", "b", 64, ["b"]),
        ("left", "c", 1, ["a", "b"]),
    ]
