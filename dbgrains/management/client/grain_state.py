"""Read one grain's state for an operator: from its member's memory, or from the store if it is not active."""

from typing import Final

import msgspec

from dbgrains.errors import AccessDeniedError, ClusterNotRunningError, ClusterStateError, DbgrainsError
from dbgrains.management.member.messages import ReportState, StateReport, StateRow
lazy from dbgrains.management.client.explanation import GrainView
lazy from dbgrains.management.client.inspector import Inspector
lazy from dbgrains.model.topology import Member

ASKED_MAX: Final = 3
"""The number of members to try in turn."""


class StateView(msgspec.Struct, frozen=True):
    """The declared state of one grain, as JSON."""

    source: str
    """A sentence that says where the values come from, or why there are none."""

    states: list[StateRow] = []


class DeniedState(StateView, frozen=True):
    """The access policy does not permit reading state."""


async def inspect_state(inspector: Inspector, view: GrainView) -> StateView:
    """Read the state of the grain in `view`, without activating it or waiting for a turn.

    If its owner is unreachable, another member that hosts the kind reads the stored state.
    """
    owner_id = view.member_id or view.record.member_id
    hosts = [member for member in inspector.members if view.kind in member.kinds]
    hosts.sort(key=lambda member: member.id != owner_id)  # the owner comes first
    first_failure = ""
    for member in hosts[:ASKED_MAX]:
        if member.id == owner_id and view.report is None:
            first_failure = f"{view.error or 'its member sent no report'}."  # it failed to respond a moment ago
            continue
        try:
            report = await inspector.ask(member, ReportState(view.kind, view.identity), StateReport)
        except AccessDeniedError as error:
            return DeniedState(f"{error}.")
        except ClusterStateError as error:
            has_refused = not isinstance(error, ClusterNotRunningError)  # as with `operator_states=False`
            if has_refused:
                return StateView(f"{error}.")  # do not bypass a denial through another member
            first_failure = first_failure or f"{error}."
        except DbgrainsError as error:
            first_failure = first_failure or f"{member.id} sent no report: {error}."
        else:
            return StateView(_source(report, member, first_failure), report.states)
    return StateView(first_failure or f"No member hosts {view.kind}.")


def _source(report: StateReport, member: Member, problem: str) -> str:
    if not report.states:
        return "Its class declares no state."
    if report.is_in_memory:
        return f"Read from the memory of {member.id}, with unsaved changes, but without those of an open transaction."
    return f"{problem} Read from storage.".strip() if problem else "Read from storage: the grain is not active."
