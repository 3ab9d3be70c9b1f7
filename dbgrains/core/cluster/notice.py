"""MemberNotice: an event of this member that operators should see."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MemberNotice:
    """Published on the event stream to put an event of this member into the operators' event log."""

    what: str
    """A short, constant event name, such as `lease lapsed`."""

    text: str
