"""RunById: the handle that `cluster.workflow(id)` returns. The id is untrusted, because it may come from a URL."""

import asyncio
from typing import Any, Final

from dbgrains.core.cluster.extensions import core_cluster
from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.codec import TypedValue
from dbgrains.errors import InvalidIdentityError, NoMemberForKindError
from dbgrains.model.identity import check_name
from dbgrains.workflows.listing.search import is_workflow
from dbgrains.workflows.names import RunName
from dbgrains.workflows.run import Caller, WorkflowRun, result_decoder
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.workflows.runs.run_grain import RunGrain

HOST_POLL_S: Final = 0.25
"""The interval at which a request checks whether its workflow has a host by now."""


class RunById[R](WorkflowRun[R]):
    """Creates its grain reference only after the cluster has confirmed that the id names a workflow.

    A reference registers a class for its kind, which takes 300 kB and is never freed. And if the kind were an ordinary
    one, `cancel()` would call that grain's own `cancel` method.
    """

    async def _reference(self) -> RunGrain:
        cluster = core_cluster(self._caller.system)
        await _wait_for_workflow(cluster, self._name, self._timeout_s or cluster.config.request_timeout_s)
        return self._grain


def run_with_id(caller: Caller, run_id: str, result_type: object) -> WorkflowRun[Any]:
    name = RunName.parse(run_id)
    check_name("kind", name.kind)
    check_name("identity", name.identity)
    return RunById(caller, name, result_decoder(TypedValue(name.kind, result_type)))


async def _wait_for_workflow(cluster: CoreCluster, name: RunName, timeout_s: float) -> None:
    """Wait until a member hosts the run's workflow. Fails with the same errors as a call to a kind without a host."""
    deadline = cluster.system.now() + timeout_s
    while internals(cluster).can_send:
        if is_workflow(cluster, name.kind):
            return
        members = cluster.member_list
        if members.topology.hosting(name.kind):  # the kind exists, but is an ordinary grain, so waiting cannot help
            raise InvalidIdentityError(f"workflow: got {name.id!r:.80}; expected the `id` of a run")
        left_s = deadline - cluster.system.now()
        can_gain_members = cluster.remote is not None
        if left_s <= 0 or not can_gain_members:
            error = NoMemberForKindError(
                f"No member hosts workflow {name.kind!r:.80} ({members.describe()}). Check the run's id, or add the "
                "workflow's class to the kinds of a member"
            )
            error.retryable = can_gain_members
            raise error
        await asyncio.sleep(min(left_s, HOST_POLL_S))
    raise internals(cluster).not_running(f"request to run {name.id:.80}")
