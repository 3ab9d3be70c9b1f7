"""Lists workflows and their runs. Only `runs_of` needs the application's classes."""

from collections.abc import Iterable
from functools import partial
from typing import Any, Final, get_args

from msgspec.structs import replace

from dbgrains.config import described
from dbgrains.core.grains.codec import TypedValue
from dbgrains.core.grains.identity import Identity, identity_text
from dbgrains.core.grains.reference import contract_of
from dbgrains.core.grains.search import Search
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_index import END_OF_VALUE, INDEX_LABEL, FindGrains, FoundGrains
from dbgrains.model.identity import check_name
from dbgrains.workflows.listing.run_search import RunSearch
from dbgrains.workflows.method import Workflow
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import Cause, RunState
from dbgrains.workflows.run import WorkflowRun, result_decoder
from dbgrains.workflows.runs.run_grain import run_class
from dbgrains.workflows.runs.state_index import CAUSE_MARK, indexed_state
from dbgrains.workflows.runs.store import StoredRun, owner_prefix
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.method import ResultCodec

STATES: Final[tuple[RunState, ...]] = get_args(RunState)
CAUSES: Final[dict[Cause, tuple[RunState, ...]]] = {"failing": ("running", "waiting"), "declined": ("failed",)}
"""The states in which a run can have each cause, in the order of the index."""

type Filter = RunState | Cause
FILTERS: Final[tuple[Filter, ...]] = (*STATES, *CAUSES)

type Counts = dict[str, int]
"""The number of runs by `Filter`. A workflow without a host has only `unhosted`."""


_INDEXES: Final = StoredRun.kind().index_versions


def is_workflow(cluster: CoreCluster, kind: str) -> bool:
    """True if this member or a live one hosts the runs of a workflow as `kind`. Their indexes identify them."""
    if (hosted := cluster.kinds.get(kind)) is not None:
        return hosted.index_versions == _INDEXES
    return any(member.labels.get(INDEX_LABEL + kind) == _INDEXES for member in cluster.member_list.topology.members)


def workflow_names(cluster: CoreCluster) -> list[str]:
    """The workflows that live members host, such as `order.fulfil`."""
    kinds = {kind for member in cluster.member_list.topology.members for kind in member.kinds}
    return sorted(kind for kind in kinds if is_workflow(cluster, kind))


def state_named(text: str) -> Filter | None:
    """Parse a filter that an operator has typed. None stands for all states."""
    for state in FILTERS:
        if state == text:
            return state
    if text:
        raise ConfigError(f"state is {text!r:.80}; expected one of {', '.join(FILTERS)}")
    return None


async def count_runs(cluster: CoreCluster, workflow: str, states: Iterable[Filter], *, via: str = "") -> Counts:
    """The count of `failed` raises alarms, so it omits declined runs, unlike a search."""
    counts: Counts = {}
    for state in states:
        parts = _queries_for(workflow, state)
        if state == "failed":
            parts = [replace(part, until=part.first.removesuffix(END_OF_VALUE) + CAUSE_MARK) for part in parts]
        query = replace(query_for(workflow, ""), counts=True)
        counts[state] = (await find_within(cluster, via or workflow, parts, query)).total
    return counts


def runs_of(
    cluster: CoreCluster, workflow: object, state: RunState | None, identity: Identity | None
) -> Search[WorkflowRun[Any]]:
    """See `Cluster.runs`."""
    if not isinstance(workflow, Workflow):
        raise ConfigError(f"runs: got {described(workflow)}; expected a @workflow of a class, such as Order.fulfil")
    if state is not None and state not in STATES:
        raise ConfigError(f"runs: state is {state!r:.80}; expected one of {', '.join(STATES)}")
    method = contract_of(workflow._owner).workflows[workflow._name]
    identity = None if identity is None else identity_text(identity)
    return find_runs(cluster, method.full_name, state=state, identity=identity, result=method.result)


def find_runs(
    cluster: CoreCluster,
    workflow: str,
    *,
    state: Filter | None = None,
    identity: str | None = None,
    result: ResultCodec | None = None,
    via: str = "",
    descending: bool = False,
) -> Search[WorkflowRun[Any]]:
    """Search the runs of a workflow in an index, without activating them.

    * `state` is a state such as "waiting", or a filter such as "failing": running or waiting, with an error.
    * `identity` selects the runs of one grain.
    * `result` decodes the results of the runs. Without it, they are plain data.
    * `via` names another workflow, whose host runs the search. That is needed if no member hosts this one.

    Runs with the same state and cause are listed together: latest first, or with `identity` by id.
    """
    decode = result_decoder(result or TypedValue(workflow, Any))
    # A filter such as "failing" selects several ranges of the index. So the search pages through the range of all the
    # workflow's runs, and each read is narrowed to the selected ranges.
    all_runs = replace(query_for(workflow, "", identity), descending=descending)
    selected_ranges = _queries_for(workflow, state, identity)
    find = partial(find_within, cluster, via or workflow, selected_ranges)  # `find(query)` reads one page

    def run_of(found: str) -> WorkflowRun[Any]:
        return WorkflowRun(cluster, RunName(workflow, found), decode)

    if identity is not None:  # the index by owning grain has no times
        return Search(all_runs, None, find, run_of)
    return RunSearch(all_runs, None, find, run_of)  # skips a run that appears again because its entry has moved


def query_for(workflow: str, state: str, identity: str | None = None) -> FindGrains:
    """The range of the runs with an `indexed_state`. An empty one matches every run."""
    runs = run_class(workflow)
    if identity is not None:
        condition = runs.run_owner.startswith(owner_prefix(check_name("identity", identity)) + state)
    else:
        condition = runs.run_state == state if state else runs.run_state > ""
    assert runs.__dbgrains_states__ is not None
    return runs.__dbgrains_states__.search_for(runs, workflow, [condition])


def _queries_for(workflow: str, state: Filter | None, identity: str | None = None) -> list[FindGrains]:
    values = [
        indexed_state(stored_state, cause)
        for cause, states in CAUSES.items()
        if cause == state
        for stored_state in states
    ]
    return [query_for(workflow, value, identity) for value in values or [state or ""]]


async def find_within(cluster: CoreCluster, via: str, parts: list[FindGrains], query: FindGrains) -> FoundGrains:
    """Run `query` on only these parts of its range, which are in ascending order."""
    found = [
        await cluster._find_entries(replace(query, kind=via, first=first, until=until))
        for part in (reversed(parts) if query.descending else parts)
        if (first := max(query.first, part.first)) < (until := min(query.until, part.until))
    ]
    return FoundGrains(
        [entry for page in found for entry in page.entries][: query.count], sum(page.total for page in found)
    )
