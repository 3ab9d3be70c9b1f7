"""Lost members: those that went without leaving, from the events that the others tell of.

They are on no list any more, so they are in no trouble there. But their grains were cut off a moment ago.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from dbgrains.management.member.event_log import LEFT_SILENTLY

if TYPE_CHECKING:
    from dbgrains.management.client.survey import SharedEvent

SHOWN_S: Final = 600.0
"""Time for which a lost member is shown."""


class LostMember(msgspec.Struct, frozen=True):
    """Member that has ended without leaving, stands still, or was cut off."""

    id: str
    at: float
    """Seconds since 1970."""

    reason: str
    is_replaced: bool
    """True if another one has joined since."""


def find_lost_members(events: Iterable[SharedEvent], present: Collection[str], now: float) -> list[LostMember]:
    """The members that were lost lately, the latest first. Each one that joins afterwards replaces one of them.

    One that has told any other member that it leaves isn't lost: news of it may reach some too late. So may the
    news that a member has joined, which counts at the first time only.
    """
    found: dict[str, LostMember] = {}
    replaced: set[str] = set()
    known: set[str] = set()
    events = sorted(events, key=lambda event: event.at)
    announced = {event.about for event in events if event.what == "left" and event.text != LEFT_SILENTLY}
    for event in events:
        if event.what in ("joined", "joined again"):
            missing = next((id_ for id_ in found if id_ not in replaced), None)
            if missing is not None and event.about not in known:
                replaced.add(missing)
        elif event.what == "unblocked" or event.about in present:
            found.pop(event.about, None)
        elif event.what == "blocked" or (event.text == LEFT_SILENTLY and event.about not in announced):
            before = found.get(event.about)
            if before is None or before.reason == LEFT_SILENTLY:  # a block has more to say
                found[event.about] = LostMember(event.about, event.at, event.text, False)
        known.add(event.about)
    lately = [one for one in found.values() if one.at > now - SHOWN_S]
    return [msgspec.structs.replace(one, is_replaced=one.id in replaced) for one in reversed(lately)]
