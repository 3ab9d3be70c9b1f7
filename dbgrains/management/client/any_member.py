"""Questions that any member can answer that has a certain extension."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dbgrains.actor.pid import PID
from dbgrains.errors import ClusterStateError, DbgrainsError, Outcome, RequestError

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import CoreCluster


async def ask_any_member(
    cluster: CoreCluster, kind: str, actor_id: str, question: Any, *, without: str, timeout_s: float | None = None
) -> Any:
    """Ask an actor of a member that hosts `kind`, the newest first, and the next one if the question didn't reach it.

    `without` is the text of the ClusterStateError when no member hosts it.
    """
    error: DbgrainsError = ClusterStateError(without)
    for member in sorted(cluster.member_list.members, key=lambda one: one.id, reverse=True):
        if kind in member.kinds:
            try:
                pid = PID(member.address, actor_id, member.id)
                return await cluster.system.root.request_async(pid, question, timeout_s)
            except RequestError as failure:
                if failure.outcome is not Outcome.NOT_STARTED:
                    raise
                error = failure  # it is starting, leaving or dead
    raise error
