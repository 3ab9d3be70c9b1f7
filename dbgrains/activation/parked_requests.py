"""ParkedRequests: the number of requests that wait for the same thing, and whether one more may.

A request is parked while its grain is looked for, while its activation starts, or while this process joins again.
Parked requests are kept by what they wait for, and end at their own deadlines; here they are only counted. They take
part in the bound of all waiting calls of the process (`actor.waiting_line`). Without a waiting line
`parked_requests_max` is the bound.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.errors import OverloadedError

if TYPE_CHECKING:
    from dbgrains.actor.system import ActorSystem
    from dbgrains.config import ClusterConfig


class ParkedRequests:
    """Count of the requests that wait for one thing, which `reason` names: "until this process has joined again"."""

    __slots__ = ("_count_max", "_lines", "_reason", "count")

    def __init__(self, system: ActorSystem, config: ClusterConfig, reason: str) -> None:
        self.count = 0
        self._lines = system.waiting_lines
        self._count_max = config.parked_requests_max if config.waiting_line is None else None
        self._reason = reason

    def add(self, message: object) -> None:
        self.count += 1
        self._lines.enter(message)

    def remove(self, message: object) -> None:
        self.count -= 1
        self._lines.leave(message)

    def refusal(self, kind: str, identity: str) -> OverloadedError | None:
        """The error for a request to this grain if no more may be parked; None if it may."""
        if self._lines.have_room() if self._count_max is None else self.count < self._count_max:
            return None
        bound = self._lines.describe() if self._count_max is None else " (parked_requests_max)"
        return OverloadedError(
            f"{self.count} requests wait {self._reason}{bound}; {kind}/{identity:.80} was not called", is_final=True
        )

    def __repr__(self) -> str:
        return f"ParkedRequests({self.count})"
