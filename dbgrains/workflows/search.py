"""Lists workflows and their runs. Only `runs_of` needs the application's classes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, get_args

from dbgrains.config import described
from dbgrains.errors import ConfigError
from dbgrains.grains.codec import TypedValue
from dbgrains.grains.reference import contract_of
from dbgrains.grains.search import Search
from dbgrains.interfaces.state_index import INDEX_LABEL
from dbgrains.model.identity import check_name
from dbgrains.workflows.method import Workflow
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import RunState
from dbgrains.workflows.run import WorkflowRun, result_decoder
from dbgrains.workflows.run_grain import run_class
from dbgrains.workflows.store import StoredRun, owner_prefix

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import CoreCluster
    from dbgrains.grains.method import ResultCodec

STATES: Final[tuple[RunState, ...]] = get_args(RunState)


_INDEXES: Final = StoredRun.kind().index_versions


def is_workflow(cluster: CoreCluster, kind: str) -> bool:
    """True if this member or a live one hosts the runs of a workflow as `kind`. Their indexes identify them."""
    if (hosted := cluster.kinds.get(kind)) is not None:
        return hosted.index_versions == _INDEXES
    return any(one.labels.get(INDEX_LABEL + kind) == _INDEXES for one in cluster.member_list.topology.members)


def workflow_names(cluster: CoreCluster) -> list[str]:
    """The workflows that live members host, such as `order.fulfil`."""
    kinds = {kind for one in cluster.member_list.topology.members for kind in one.kinds}
    return sorted(kind for kind in kinds if is_workflow(cluster, kind))


def state_named(text: str) -> RunState | None:
    """Parse a filter that an operator has typed. None stands for all states."""
    for state in STATES:
        if state == text:
            return state
    if text:
        raise ConfigError(f"state is {text!r:.80}; expected one of {', '.join(STATES)}")
    return None


async def count_runs(cluster: CoreCluster, workflow: str, states: Iterable[RunState]) -> dict[RunState, int]:
    return {state: await find_runs(cluster, workflow, state=state).count() for state in states}


def runs_of(
    cluster: CoreCluster, workflow: object, state: RunState | None, identity: str | None
) -> Search[WorkflowRun[Any]]:
    """See `Cluster.runs`."""
    if not isinstance(workflow, Workflow):
        raise ConfigError(f"runs: got {described(workflow)}; expected a @workflow of a class, such as Order.fulfil")
    method = contract_of(workflow._owner).workflows[workflow._name]
    return find_runs(cluster, method.full_name, state=state, identity=identity, result=method.result)


def find_runs(
    cluster: CoreCluster,
    workflow: str,
    *,
    state: RunState | None = None,
    identity: str | None = None,
    result: ResultCodec | None = None,
) -> Search[WorkflowRun[Any]]:
    """The runs of a workflow, ordered by state and id. None is activated. Without `result`, results are plain data."""
    if state is not None and state not in STATES:
        raise ConfigError(f"runs: state is {state!r:.80}; expected one of {', '.join(STATES)}")
    runs, decode = run_class(workflow), result_decoder(result or TypedValue(workflow, Any))
    if identity is not None:
        condition = runs.run_owner.startswith(owner_prefix(check_name("identity", identity)) + (state or ""))
    elif state is None:
        condition = runs.run_state > ""  # matches every run
    else:
        condition = runs.run_state == state
    assert runs.__dbgrains_states__ is not None
    query = runs.__dbgrains_states__.search_for(runs, workflow, [condition])
    return Search(
        query, None, cluster._find_entries, lambda found: WorkflowRun(cluster, RunName(workflow, found), decode)
    )
