"""WorkflowViews: the data of the dashboard's workflow pages."""

from functools import partial
from typing import Final, Literal
from urllib.parse import unquote

import msgspec

from dbgrains.errors import ClusterStateError, ConfigError
from dbgrains.management.client.shared_response import SharedResponse
from dbgrains.workflows.listing.search import state_named
from dbgrains.workflows.names import RunName
from dbgrains.workflows.operations.client import PROBLEM_STATES, RunInspector, cancellation_delay, signal_value
from dbgrains.workflows.operations.messages import Command, ListRuns, RunChanged
lazy from dbgrains.cluster.cluster import Cluster

COUNTS_FRESH_S: Final = 5.0


class RunAction(msgspec.Struct):
    id: str
    command: Command | Literal["signal"]
    name: str = ""
    """This and the following fields describe a signal."""
    value: str = "null"
    """JSON as the user typed it, so that the browser rounds no number."""
    key: str | None = None


class WorkflowViews:
    def __init__(self, cluster: Cluster, timeout_s: float) -> None:
        self._runs = RunInspector(cluster, timeout_s)
        self._counts = SharedResponse(self._runs.counts, COUNTS_FRESH_S)
        self.problems = SharedResponse(partial(self._runs.counts, PROBLEM_STATES), COUNTS_FRESH_S)

    async def overview(self, selection: str, identity: str) -> dict[str, object]:
        """The counts, and the runs that `WORKFLOW/STATE/CURSOR` and `identity` select. Each part may be empty."""
        workflow, _, rest = selection.partition("/")
        state, _, cursor = rest.partition("/")
        try:
            request = ListRuns(unquote(workflow), state_named(state), identity or None, after=cursor, latest_first=True)
            page = await self._runs.page(request) if workflow else None
        except ConfigError as error:  # the user has edited the URL
            if error.retryable:  # or the database has refused a login
                raise
            raise msgspec.ValidationError(str(error)) from None
        return {"counts": await self._counts.get(), "workflow": request.kind, "state": state, "page": page}

    async def run(self, run_id: str, *, with_values: bool, checks_retry: bool) -> dict[str, object]:
        name = _parse_id(run_id)
        try:
            timeline = await self._runs.timeline(run_id, with_values=with_values, checks_retry=checks_retry)
        except ClusterStateError:
            if not with_values:
                raise
            # `ClusterConfig.operator_states` is off.
            return await self.run(run_id, with_values=False, checks_retry=checks_retry)
        owner = {"workflow": name.kind, "kind": name.owner_kind, "identity": name.owner_identity}
        delay = cancellation_delay(timeline.run.state, "Terminate", timeline.rows) if timeline.is_cancelling else ""
        return {**msgspec.structs.asdict(timeline), **owner, "has_values": with_values, "cancellation_delay": delay}

    async def change(self, action: RunAction, asked_by: str) -> dict[str, object]:
        run_id, reply = _parse_id(action.id).id, RunChanged(changed=True)
        if action.command == "signal":
            await self._runs.signal(run_id, action.name, _parse_value(action.value), key=action.key, asked_by=asked_by)
        else:
            reply = await self._runs.change(run_id, action.command, asked_by=asked_by)
        self._counts.forget()
        self.problems.forget()
        return {"changed": reply.changed, "note": cancellation_delay(reply.state, "Terminate")}


def _parse_value(text: str) -> object:
    try:
        return signal_value(text)
    except ConfigError as error:
        raise msgspec.ValidationError(f"value: {error}") from None


def _parse_id(run_id: str) -> RunName:
    try:
        return RunName.parse(run_id)
    except ConfigError as error:
        raise msgspec.ValidationError(str(error)) from None
