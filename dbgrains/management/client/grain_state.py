"""State of one grain, for operators: from the memory of its member, or as it is stored when no member has it active."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from dbgrains.errors import (
    AccessDeniedError,
    ClusterNotRunningError,
    ClusterStateError,
    DbgrainsError,
    UnknownMessageTypeError,
)
from dbgrains.management.member.messages import ReportState, StateReport, StateRow

if TYPE_CHECKING:
    from dbgrains.management.client.explanation import GrainView
    from dbgrains.management.client.inspector import Inspector
    from dbgrains.model.topology import Member

ASKED_MAX: Final = 3
"""Members that are asked for one state, one after the other."""


class StateView(msgspec.Struct, frozen=True):
    """Declared states of one grain, as JSON."""

    source: str
    """Sentence that says where they come from, or why there are none."""

    states: list[StateRow] = []


async def look_at_state(inspector: Inspector, view: GrainView) -> StateView:
    """Read the states of a grain that was looked at. Activates nothing, and waits for no turn.

    A member that is away, or of an older version, is replaced by others that host the kind: they read what is stored.
    """
    owner_id = view.member_id or view.record.member_id
    hosts = [member for member in inspector.members if view.kind in member.kinds]
    hosts.sort(key=lambda member: member.id != owner_id)
    trouble = ""
    for member in hosts[:ASKED_MAX]:
        if member.id == owner_id and view.report is None:
            trouble = f"{view.error or 'its member tells nothing'}."  # it was asked a moment ago
            continue
        try:
            report = await inspector.ask(member, ReportState(view.kind, view.identity), StateReport)
        except (AccessDeniedError, ClusterStateError) as error:
            if not isinstance(error, ClusterNotRunningError):
                return StateView(f"{error}.")  # another member must not tell what this one refuses
            trouble = trouble or f"{error}."
        except UnknownMessageTypeError:
            trouble = trouble or f"{member.id} runs an older version, which shows no states."
        except DbgrainsError as error:
            trouble = trouble or f"{member.id} does not tell: {error}."
        else:
            return StateView(_source(report, member, trouble), report.states)
    return StateView(trouble or f"No member hosts {view.kind}.")


def _source(report: StateReport, member: Member, trouble: str) -> str:
    if not report.states:
        return "Its class declares no states."
    if report.is_in_memory:
        return f"In the memory of {member.id}, unsaved changes included."
    return f"{trouble} This is what is stored.".strip() if trouble else "As it is stored: the grain is not active."
