"""RunService: serves operators' requests on a member that hosts workflows."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dbgrains.config import Action
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.service import register_service_messages, serves
from dbgrains.core.grains.search import Page
from dbgrains.errors import ClusterStateError, DbgrainsError, GrainError, StorageUnavailableError
from dbgrains.errors.full_database import is_database_full
from dbgrains.interfaces.capabilities import capability
from dbgrains.interfaces.state_store import ReadableStore
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.reminders.schedule import from_us, to_us
from dbgrains.json_api.host_service import HOST_SERVICE, HostService, kind_of
from dbgrains.logs.logger import get_logger
from dbgrains.management.member.operator import NAME_LENGTH_MAX
from dbgrains.state.store_selection import declared_state_store
from dbgrains.workflows.listing.latest import CURSOR_MARK, LatestRuns
from dbgrains.workflows.listing.search import CAUSES, count_runs, find_runs
from dbgrains.workflows.listing.unhosted import UNHOSTED, unhosted_workflows
from dbgrains.workflows.names import RunName
from dbgrains.workflows.operations.history import read_history
from dbgrains.workflows.operations.messages import (
    PAGE_RUNS,
    ChangeRun,
    CountRuns,
    CountUnhosted,
    ListRuns,
    RunChanged,
    RunCounts,
    RunPage,
    RunRow,
    ShowRun,
    ShowRunWithValues,
    SignalRun,
    Timeline,
    UnhostedCounts,
)
from dbgrains.workflows.operations.timeline import redacted, row_of, timeline_of
from dbgrains.workflows.operations.values import RunValues
from dbgrains.workflows.run import WorkflowRun, status_of
from dbgrains.workflows.run_by_id import run_with_id
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.workflows.runs.host import WorkflowHost

REFUSAL_KEEP_S: Final = 60.0
"""Time for which an unchanged run is not replayed again. A deployment can change the result."""

log = get_logger(__name__)


class _Refusal(NamedTuple):
    text: str
    """Empty if the run can be retried."""
    expires_at: float


class RunService:
    def __init__(self, cluster: CoreCluster, hosts: Mapping[str, WorkflowHost]) -> None:
        self._cluster, self._hosts = cluster, hosts
        self._refusals: dict[RunRow, _Refusal] = {}
        """The result of the check for each failed run that was shown recently."""

    def install(self) -> None:
        host_service(self._cluster).add(self)

    @serves(Action.LOOK, kind_of)
    async def _count(self, request: CountRuns) -> RunCounts:
        by_state = await count_runs(self._cluster, request.kind, request.states)
        return RunCounts(by_state, await count_runs(self._cluster, request.kind, CAUSES))

    @serves(Action.LOOK, kind_of)
    async def _count_unhosted(self, request: CountUnhosted) -> UnhostedCounts:
        return UnhostedCounts(await unhosted_workflows(self._cluster, request.kind))

    @serves(Action.LOOK, kind_of)
    async def _list(self, request: ListRuns) -> RunPage:
        page = await self._find(request)
        if page is None:
            return RunPage([], request.after or CURSOR_MARK, is_sorting=True)
        if request.unhosted:
            return RunPage([RunRow(run.id, "unreadable", UNHOSTED) for run in page.items], page.next)
        rows = await asyncio.gather(*map(_read_row, page.items))
        return RunPage([row for row in rows if row is not None], page.next)

    async def _find(self, request: ListRuns) -> Page[WorkflowRun[object]] | None:
        """Return a page of runs, latest first if that is wanted and possible.

        Returns None while index entries of an earlier release are still getting the timestamps that sorting needs.
        The client then repeats the request.
        """
        cluster, size = self._cluster, min(request.count, PAGE_RUNS)
        # `unhosted` names a workflow that has stored runs, but that no member hosts. The host of `kind` lists those.
        workflow = request.unhosted or request.kind
        # The cursors of a sorted listing start with `CURSOR_MARK`. The mark alone stands for the first page.
        after = request.after or CURSOR_MARK
        is_first_page = after == CURSOR_MARK
        can_sort = capability(declared_state_store(cluster), ReadableStore) is not None
        # A cursor without the mark continues an unsorted listing.
        if request.latest_first and can_sort and after.startswith(CURSOR_MARK):
            try:
                return await self._find_latest(request, workflow, size, after)
            except StorageUnavailableError as error:
                # Sorting may write to the index. On a full database, operators need an unsorted list to free memory.
                if not (is_first_page and is_database_full(error)):
                    raise
        search = find_runs(cluster, workflow, state=request.state, identity=request.identity, via=request.kind)
        return await search.page(size, after=None if is_first_page else after)

    async def _find_latest(
        self, request: ListRuns, workflow: str, size: int, after: str
    ) -> Page[WorkflowRun[object]] | None:
        """None while the index entries of an earlier release are still getting their times."""
        since_us = 0 if request.since is None else max(to_us(request.since), 0)
        latest = LatestRuns(self._cluster, workflow, state=request.state, identity=request.identity, via=request.kind)
        if (page := await latest.page(size, after=after, since_us=since_us)) is None:
            return None
        return Page([run_with_id(self._cluster, name.id, Any) for name in page.items], page.next)

    @serves(Action.LOOK, kind_of)
    async def _show(self, request: ShowRun) -> Timeline:
        return await self._timeline(request, None)

    @serves(Action.OPERATE, kind_of)
    async def _show_with_values(self, request: ShowRunWithValues) -> Timeline:
        cluster = self._cluster
        if not cluster.config.operator_states:
            raise ClusterStateError(f"member {cluster.member_id} shows no values: ClusterConfig.operator_states is off")
        return await self._timeline(request, self._hosts.get(RunName.parse(request.run_id).kind))

    async def _timeline(self, request: ShowRun, host: WorkflowHost | None) -> Timeline:
        """Has the run's values if there is a `host` to decode them."""
        cluster, name = self._cluster, RunName.parse(request.run_id)
        history = await read_history(
            cluster, name.id, None if host is None else partial(RunValues, host, cluster, name)
        )
        timeline = timeline_of(history, from_us(REMINDERS.require(cluster).store.now_us))
        refusal = ""
        if request.checks_retry and timeline.run.state == "failed":
            with suppress(DbgrainsError):  # a member of 0.11.0 lacks the method
                refusal = await self._retry_refusal(timeline.run)
        return replace(timeline, retry_refusal=refusal, takes_commands=cluster.config.operator_drain)

    async def _retry_refusal(self, run: RunRow) -> str:
        """The check replays the application's code, and an open page asks every few seconds."""
        now = self._cluster.system.now()
        self._refusals = {row: kept for row, kept in self._refusals.items() if now < kept.expires_at}
        if run not in self._refusals:
            refusal = await run_with_id(self._cluster, run.id, Any)._grain.retry_refusal()
            self._refusals[run] = _Refusal(redacted(refusal), expires_at=now + REFUSAL_KEEP_S)
        return self._refusals[run].text

    @serves(Action.OPERATE, kind_of)
    async def _change(self, request: ChangeRun) -> RunChanged:
        run = self._admit(request, request.command)
        if request.command == "retry_failed":
            return RunChanged(await run.retry(failed=True))
        commands = {"retry": run.retry, "cancel": run.cancel, "terminate": run.terminate, "delete": run.delete}
        changed = await commands[request.command]()
        if changed and request.command == "cancel":
            with suppress(DbgrainsError):  # the request is stored, and the run may even have expired since
                return RunChanged(changed, (await run.status()).state)
        return RunChanged(changed)

    @serves(Action.OPERATE, kind_of)
    async def _signal(self, request: SignalRun) -> RunChanged:
        await self._admit(request, "signal").signal(request.name, request.value, key=request.key)
        return RunChanged(changed=True)

    def _admit(self, request: ChangeRun | SignalRun, command: str) -> WorkflowRun[object]:
        """Log a command and return its run, unless this member takes no commands."""
        cluster = self._cluster
        internals(cluster).check_takes_commands()
        asked_by = request.asked_by[:NAME_LENGTH_MAX]
        log.warning("workflow command from an operator", run=request.run_id, command=command, asked_by=asked_by)
        return run_with_id(cluster, request.run_id, Any)


def register_messages(cluster: CoreCluster) -> None:
    register_service_messages(cluster.remote, RunService, "dbgrains.workflows.")


def host_service(cluster: CoreCluster) -> HostService:
    service = internals(cluster).hooks.services[HOST_SERVICE]
    assert isinstance(service, HostService)
    return service


async def _read_row(run: WorkflowRun[object]) -> RunRow | None:
    """None if the run was deleted since the search. An unreadable run must not hide the others."""
    try:
        record = await run._grain.status()
        return row_of(run.id, status_of(record), record.cause)
    except DbgrainsError as error:
        is_deleted = isinstance(error, GrainError) and error.code == "run_not_found"
        return None if is_deleted else RunRow(run.id, "unreadable", str(error))
