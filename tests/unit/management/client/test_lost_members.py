"""A crashed member is reported even though it is no longer in the membership list."""

import pytest

from dbgrains.management.client.events import SharedEvent, find_lost_members
from dbgrains.management.member.event_log import LEFT_SILENTLY

NOW = 10_000.0


def event(ago_s: float, what: str, about: str, text: str = "") -> SharedEvent:
    return SharedEvent(NOW - ago_s, what, about, text, 1, ["a"])


KILLED = [event(60, "blocked", "b", "it does not answer"), event(60, "left", "b", LEFT_SILENTLY)]


@pytest.mark.parametrize(
    ("events", "lost"),
    [
        (KILLED, [("b", "it does not answer", False)]),
        ([*KILLED, event(50, "joined", "c")], [("b", "it does not answer", True)]),
        ([event(70, "joined", "c"), *KILLED], [("b", "it does not answer", False)]),
        ([event(70, "joined", "c"), *KILLED, event(50, "joined", "c")], [("b", "it does not answer", False)]),
        (
            [*KILLED, event(50, "left", "c", LEFT_SILENTLY)],
            [("c", LEFT_SILENTLY, False), ("b", "it does not answer", False)],
        ),
        ([event(60, "left", "b")], []),
        ([event(61, "left", "b", LEFT_SILENTLY), event(60, "left", "b")], []),
        ([event(601, "blocked", "b", "it does not answer")], []),
        ([*KILLED, event(50, "unblocked", "b")], []),
        ([event(60, "blocked", "here", "a mistake")], []),
    ],
)
def test_removal_without_leave_counts_as_lost(events: list[SharedEvent], lost: list[tuple[str, str, bool]]):
    found = find_lost_members(events[::-1], {"here"}, NOW)

    assert [(one.id, one.reason, one.is_replaced) for one in found] == lost
