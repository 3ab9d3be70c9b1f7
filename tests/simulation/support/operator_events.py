"""Captures the dashboard events and the log of simulated members."""

from collections.abc import Iterator
from contextlib import contextmanager

from structlog.testing import capture_logs

from dbgrains.core.cluster.notice import MemberNotice
from dbgrains.testing.simulation.simulation import SimulatedMember


def events_of(member: SimulatedMember) -> list[str]:
    """Return a list that gets the names of the member's events for the dashboard, from now on."""
    names: list[str] = []
    member.system.event_stream.subscribe(MemberNotice, lambda notice: names.append(notice.what))
    return names


@contextmanager
def logged() -> Iterator[list[str]]:
    """Context with a list that has the events of its log lines afterwards."""
    events: list[str] = []
    with capture_logs() as lines:
        yield events
    events += [line["event"] for line in lines]
