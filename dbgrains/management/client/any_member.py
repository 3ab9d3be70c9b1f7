"""Requests that any member with a certain extension can serve."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dbgrains.actor.pid import PID
from dbgrains.errors import ClusterStateError, DbgrainsError, Outcome, RequestError

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import CoreCluster


async def ask_any_member(
    cluster: CoreCluster, kind: str, actor_id: str, request: Any, *, without: str, timeout_s: float | None = None
) -> Any:
    """Send a request to an actor on a member that hosts `kind`, newest first. Try the next member if it did not start.

    `without` is the message of the ClusterStateError that is raised if no member hosts the kind.
    """
    error: DbgrainsError = ClusterStateError(without)
    for member in sorted(cluster.member_list.members, key=lambda one: one.id, reverse=True):
        if kind in member.kinds:
            try:
                pid = PID(member.address, actor_id, member.id)
                return await cluster.system.root.request_async(pid, request, timeout_s)
            except RequestError as failure:
                if failure.outcome is not Outcome.NOT_STARTED:
                    raise
                error = failure  # it is starting, leaving or dead
    raise error
