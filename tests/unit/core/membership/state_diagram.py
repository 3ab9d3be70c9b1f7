"""The diagram of docs/design/membership.md, drawn from the table of states."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from dbgrains.core.membership.heartbeat import MemberState

STATE_CHANGES: Final[Mapping[MemberState, tuple[MemberState, ...]]] = MappingProxyType(
    {
        MemberState.JOINING: (MemberState.ACTIVE, MemberState.LEAVING),
        MemberState.ACTIVE: (MemberState.STALLED, MemberState.LEAVING),
        MemberState.STALLED: (MemberState.ACTIVE, MemberState.LEAVING),
        MemberState.LEAVING: (MemberState.LEFT,),
        MemberState.LEFT: (),
    }
)
"""The allowed transitions. A member that has left or was blocked can only rejoin with a new id."""


def diagram() -> str:
    """Return the diagram as it appears in the docs."""
    lines = ["```mermaid", "stateDiagram-v2", "    [*] --> joining"]
    for state, following in STATE_CHANGES.items():
        lines += [f"    {state.value} --> {after.value}" for after in following] or [f"    {state.value} --> [*]"]
    return "\n".join([*lines, "```", ""])
