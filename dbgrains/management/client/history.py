"""History: the calls, errors and backlog of the last minutes, for the dashboard's plots.

Members sample calls only while a viewer polls them, so the history has gaps where there was none.
"""

from collections import deque
from typing import Final

import msgspec

lazy from dbgrains.management.client.survey import ClusterView

WINDOW_S: Final = 300.0


class Point(msgspec.Struct, frozen=True):
    """The totals of the members that responded to one survey."""

    at: float
    calls_per_s: float
    errors_per_s: float
    backlog_age_s: float | None
    dead_lettered: float = 0.0
    """The topics' dead letters since these members started."""


class History:
    """One point per survey, in order. Viewers share surveys, so there is at most one point per second."""

    def __init__(self) -> None:
        self._points: deque[Point] = deque()

    def record(self, view: ClusterView, backlog_age_s: float | None) -> list[Point]:
        """Add a view if it has rates, and return the points of the window that ends with it."""
        points = self._points
        while points and points[-1].at >= view.at:  # the same survey, or the clock was set back
            points.pop()
        while points and points[0].at < view.at - WINDOW_S:
            points.popleft()
        if view.measured_s > 0:
            calls = sum(member.calls_per_s or 0.0 for member in view.members)
            errors = sum(member.errors_per_s or 0.0 for member in view.members)
            dead_lettered = view.figures.get("Topics", {}).get("dead_lettered", 0.0)
            points.append(Point(view.at, round(calls, 2), round(errors, 2), backlog_age_s, dead_lettered))
        return list(points)
