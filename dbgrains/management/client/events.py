"""Merges the events that the members report, and finds the members that failed recently in them.

A failed member is no longer in the member list, so the list looks healthy although its grains were just interrupted.
"""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from dbgrains.management.member.event_log import LEFT_SILENTLY
from dbgrains.management.member.messages import EventRow

EVENTS_MAX: Final = 300

SAME_EVENT_S: Final = 60.0
"""Equal events that different members report within this time are merged."""

TELLERS_MAX: Final = 3
"""The number of reporting members listed for an event. With 100 members, full lists were most of the page's data."""

SHOWN_S: Final = 600.0
"""A failed member is shown for this long."""


class SharedEvent(msgspec.Struct, frozen=True):
    """An event that one or more members reported."""

    at: float
    what: str
    about: str
    text: str
    times: int
    told_by: list[str]
    """The first `TELLERS_MAX` members that reported it."""

    tellers: int = 1


class LostMember(msgspec.Struct, frozen=True):
    """A member that crashed, froze or was partitioned, and did not leave gracefully."""

    id: str
    at: float
    """Seconds since 1970."""

    reason: str
    is_replaced: bool
    """True if another member has joined since."""


def shared_events(events: dict[str, list[EventRow]]) -> list[SharedEvent]:
    """Merge the events of all members, newest first. An event that several members report appears once."""
    # An occurrence is its first report and the ordered set of its reporters. The same event can occur repeatedly.
    # `latest` points to its last item in `occurrences`, to which further reporters are added.
    latest: dict[tuple[str, str], tuple[EventRow, dict[str, None]]] = {}
    occurrences: list[tuple[EventRow, dict[str, None]]] = []
    reported = [(event, reporter) for reporter, rows in events.items() for event in rows]
    for event, reporter in sorted(reported, key=lambda pair: pair[0].at):
        key = (event.what, event.about)
        if key in latest:
            first_report, reporters = latest[key]
            # Only reports from different members are merged.
            is_new = event.at - first_report.at > SAME_EVENT_S or reporter in reporters
            if not is_new:
                reporters[reporter] = None
                continue
        latest[key] = event, {reporter: None}
        occurrences.append(latest[key])
    return [
        SharedEvent(
            event.at,
            event.what,
            event.about,
            event.text,
            event.times,
            list(reported_by)[:TELLERS_MAX],
            len(reported_by),
        )
        for event, reported_by in reversed(occurrences[-EVENTS_MAX:])
    ]


def find_lost_members(events: Iterable[SharedEvent], present: Collection[str], now: float) -> list[LostMember]:
    """The members that failed recently, latest first. Each member that joins afterwards replaces one of them.

    Gossip can reach some members late. So a member has not failed if any member saw it announce its shutdown, and only
    the first report that a member has joined is used.
    """
    failed: dict[str, LostMember] = {}
    replaced: set[str] = set()  # failed members for which a replacement has joined
    already_seen: set[str] = set()  # a join of one of these is a repeated report
    events = sorted(events, key=lambda event: event.at)
    left_gracefully = {event.about for event in events if event.what == "left" and event.text != LEFT_SILENTLY}
    for event in events:
        if event.what in ("joined", "joined again"):
            first_unreplaced = next((id_ for id_ in failed if id_ not in replaced), None)
            if first_unreplaced is not None and event.about not in already_seen:
                replaced.add(first_unreplaced)
        elif event.what == "unblocked" or event.about in present:  # it was only suspected, or has come back
            failed.pop(event.about, None)
        elif event.what == "blocked" or (event.text == LEFT_SILENTLY and event.about not in left_gracefully):
            # It was declared dead, or it vanished from the provider without announcing a shutdown.
            before = failed.get(event.about)
            if before is None or before.reason == LEFT_SILENTLY:  # a block has a better reason
                failed[event.about] = LostMember(id=event.about, at=event.at, reason=event.text, is_replaced=False)
        already_seen.add(event.about)
    recent = [failure for failure in failed.values() if failure.at > now - SHOWN_S]
    return [msgspec.structs.replace(member, is_replaced=member.id in replaced) for member in reversed(recent)]
