"""Find the members that failed recently, from the events that the other members report.

A failed member is no longer in the member list, so the list looks healthy although its grains were just interrupted.
"""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from dbgrains.management.member.event_log import LEFT_SILENTLY
lazy from dbgrains.management.client.survey import SharedEvent

SHOWN_S: Final = 600.0
"""A failed member is shown for this long."""


class LostMember(msgspec.Struct, frozen=True):
    """A member that crashed, froze or was partitioned, and did not leave gracefully."""

    id: str
    at: float
    """Seconds since 1970."""

    reason: str
    is_replaced: bool
    """True if another member has joined since."""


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
