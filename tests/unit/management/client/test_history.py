"""The dashboard's history has one point per survey, for a limited time."""

import pytest
from msgspec.structs import replace

from dbgrains.management.client.history import WINDOW_S, History, Point
from dbgrains.management.client.survey import MemberView, merged


def view_at(at, *, measured_s=10.0):
    busy = MemberView(id="a", address="", labels={}, calls_per_s=20.0, errors_per_s=1.5)
    silent = MemberView(id="c", address="", labels={}, state="no answer")
    return replace(merged("shop", at, {}, []), members=[busy, replace(busy, id="b"), silent], measured_s=measured_s)


def test_point_sums_responding_members():
    assert History().record(view_at(5), 90) == [Point(5, 40, 3, 90)]


def test_missing_rates_are_not_plotted_as_zero():
    assert History().record(view_at(5, measured_s=0), 90) == []


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        pytest.param([1, 3, 3], [1, 3], id="two viewers"),
        pytest.param([1, 3, WINDOW_S + 2], [3, WINDOW_S + 2], id="expiry"),
        pytest.param([1, 50, 52, 20], [1, 20], id="clock set back"),
    ],
)
def test_points_are_ordered_and_inside_window(times, expected):
    history = History()

    *_, points = [history.record(view_at(at), None) for at in times]

    assert [point.at for point in points] == expected
