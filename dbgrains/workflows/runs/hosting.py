"""Workflows: the extension that hosts runs. A cluster adds it if one of its classes has a `@workflow` method."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.slots import RUN_STARTER
from dbgrains.core.grains.contract import WorkflowDeclaration
from dbgrains.core.grains.kind import ClusterKind, GrainKind
from dbgrains.errors import ActivationFailedError, DbgrainsError, GrainError
from dbgrains.interfaces.capabilities import capability
from dbgrains.interfaces.state_index import PagedIndexStore
from dbgrains.jobs.queue.slot import REMINDERS, RUN_JOBS
from dbgrains.logs.logger import get_logger
from dbgrains.management.client.shared_response import SharedResponse
from dbgrains.state.memory import MemoryStateStore
from dbgrains.state.store_selection import declared_state_store
from dbgrains.workflows.cluster_limit.grain import LimitGrain
from dbgrains.workflows.job_start import start_run_of_job
from dbgrains.workflows.listing.search import CAUSES, Counts, Filter, count_runs, find_runs, workflow_names
from dbgrains.workflows.listing.unhosted import unhosted_workflows
from dbgrains.workflows.operations.service import RunService, register_messages
from dbgrains.workflows.replay.probe import check_python
from dbgrains.workflows.replay.write_watch import WriteWatch
from dbgrains.workflows.runs.expiry import delete_expired_run
from dbgrains.workflows.runs.host import IDLE_S, WorkflowHost
from dbgrains.workflows.runs.member_limits import MemberLimits
from dbgrains.workflows.runs.run_grain import run_class
from dbgrains.workflows.starting import start_run
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod
lazy from dbgrains.jobs.queue.messages import CallReminded
lazy from dbgrains.jobs.queue.rules import Expiry
lazy from dbgrains.model.identity import ClusterIdentity

CHECK_S: Final = IDLE_S / 3
LEAVING_CHECK_S: Final = 0.05
"""A run's deactivation waits for its job, and so for the check that withdraws its queued steps."""

RESUMED_FIRST: Final = 100

COUNTS_FRESH_S: Final = 10.0
COUNTED_STATES: Final[tuple[Filter, ...]] = ("running", "waiting", "paused", "blocked", "failed", *CAUSES)
"""The other states can have millions of runs, which are too slow to count for each scrape."""

log = get_logger(__name__)


class Workflows:
    def __init__(self) -> None:
        self.hosts: dict[str, WorkflowHost] = {}
        self._limits = MemberLimits()
        self._counts: dict[str, SharedResponse[dict[str, Counts]]] = {}
        self._tasks = TaskSet(log, "workflow task failed")

    def attach(self, cluster: CoreCluster) -> list[ClusterKind]:
        """Return one kind for each workflow, and the kind of `workflow.limit`."""
        if not cluster.is_client:
            REMINDERS.require(cluster)
        register_messages(cluster)
        access = _RunAccess(cluster)
        RUN_STARTER.fill(cluster, access)
        RUN_JOBS.fill(cluster, access)
        self.hosts = dict(_hosts_in(cluster, self._limits))
        runs = [
            run_class(name).kind(partial(run_class(name), host), idle_timeout_s=IDLE_S)
            for name, host in self.hosts.items()
        ]
        return [*runs, LimitGrain.kind(partial(LimitGrain, run_class))]

    async def start(self, cluster: CoreCluster) -> None:
        if not cluster.is_client:
            if self.hosts:
                await check_python()
            RunService(cluster, self.hosts).install()
            self._tasks.spawn(self._check_runs(CHECK_S), "dbgrains workflows")
            for name, host in self.hosts.items():
                host.write_watch = _write_watch(cluster, name)
                reminders = REMINDERS.for_system(cluster.system)
                host.started_us = reminders.store.now_us
                reminders.workflows[name] = host.limits
                self._tasks.spawn(_resume_runs(cluster, name), "dbgrains resumed runs")

    async def stop(self) -> None:
        await self._tasks.close()
        self._tasks.spawn(self._check_runs(LEAVING_CHECK_S), "dbgrains workflows")

    async def detach(self) -> None:
        await self._tasks.close()

    def latest_counts(self, cluster: CoreCluster, workflow: str) -> dict[str, Counts]:
        """The result of `_count` after an earlier call. Empty on all hosts of the workflow but one."""
        host_ids = (member.id for member in cluster.member_list.topology.hosting(workflow))
        if min(host_ids, default="") != cluster.member_id:
            self._counts.pop(workflow, None)
            return {}
        if workflow not in self._counts:
            count = partial(_count, cluster, workflow)
            self._counts[workflow] = SharedResponse(count, COUNTS_FRESH_S)
        return self._counts[workflow].latest or {}

    async def _check_runs(self, interval_s: float) -> None:
        while True:
            await asyncio.sleep(interval_s)
            for host in self.hosts.values():
                host.check_runs(asyncio.get_running_loop().time())
            self._limits.has_waiting_grain = False


class _RunAccess:
    """Implements `RunStarter` and `RunJobs`."""

    def __init__(self, cluster: CoreCluster) -> None:
        self._cluster = cluster

    async def start_run(
        self, identity: str, message: CallMessage, *, key: str, timeout_s: float, headers: Headers | None
    ) -> str:
        return await start_run(self._cluster, identity, message, key=key, timeout_s=timeout_s, headers=headers)

    async def start_run_of_job(self, request: CallReminded, workflow: GrainMethod) -> None:
        await start_run_of_job(self._cluster, request, workflow)

    async def delete_expired_run(self, run: ClusterIdentity, expiry: Expiry) -> bool:
        return await delete_expired_run(self._cluster, run, expiry)


async def _count(cluster: CoreCluster, workflow: str) -> dict[str, Counts]:
    """The cluster's runs of a workflow. The first workflow also reports those that have no host."""
    unhosted = await unhosted_workflows(cluster, workflow) if workflow_names(cluster)[:1] == [workflow] else {}
    return {workflow: await count_runs(cluster, workflow, COUNTED_STATES), **unhosted}


def _write_watch(cluster: CoreCluster, workflow: str) -> WriteWatch | None:
    """None on a production member, which must not pay for a profile function."""
    is_development = internals(cluster).is_development
    if is_development or isinstance(declared_state_store(cluster), MemoryStateStore):
        return WriteWatch(cluster.system.summary, workflow, is_development=is_development)
    return None


def _hosts_in(cluster: CoreCluster, member: MemberLimits) -> Iterator[tuple[str, WorkflowHost]]:
    deployment = cluster.system.draw_ulid()
    for kind in cluster.kinds.values():
        if isinstance(kind, GrainKind) and kind.contract is not None:
            for name, method in kind.contract.workflows.items():
                declared: Any = getattr(kind._base, name)
                if not issubclass(type(declared), WorkflowDeclaration):  # a test's fake keeps the workflow's options
                    declared = kind.contract.declarations[name]
                host = WorkflowHost(
                    kind,
                    method,
                    declared._function,
                    keep=declared._keep,
                    keep_failed=declared._keep_failed,
                    steps_max=declared._steps_max,
                    member=member,
                    deployment=deployment,
                )
                yield method.full_name, host


async def _resume_runs(cluster: CoreCluster, workflow: str) -> None:
    """Offer interrupted and stuck runs to their members whenever the workflow's hosts have changed. One does this.

    Doing so only at a member's start would miss the runs that are still placed on the last member of the old version.
    """
    offered_to: list[str] = []
    while True:
        with suppress(DbgrainsError):
            hosts = sorted(member.id for member in cluster.member_list.topology.hosting(workflow))
            if hosts != offered_to and hosts[:1] == [cluster.member_id]:
                await _resume_interrupted_runs(cluster, workflow)
                await _resume_fixed_runs(cluster, workflow, "blocked")
                await _resume_fixed_runs(cluster, workflow, "failing")  # they may have rejected a signal
            offered_to = hosts
        await asyncio.sleep(CHECK_S)


async def _resume_fixed_runs(cluster: CoreCluster, workflow: str, state: Filter) -> None:
    async for run in find_runs(cluster, workflow, state=state):
        with suppress(ActivationFailedError, GrainError):  # one damaged run must not stop the others
            await run._grain.resume_if_fixed()


async def _resume_interrupted_runs(cluster: CoreCluster, workflow: str) -> None:
    """Resume a few running runs ahead of their jobs, which are at the end of any backlog.

    Otherwise each crash would interrupt other runs, and none would show `WorkflowLimits` that the crashes repeat.
    """
    # New runs displace the latest ones.
    oldest_first = capability(declared_state_store(cluster), PagedIndexStore) is not None
    page = await find_runs(cluster, workflow, state="running", descending=oldest_first).page(RESUMED_FIRST)
    await asyncio.gather(*(run._grain.resume_if_interrupted() for run in page.items), return_exceptions=True)
