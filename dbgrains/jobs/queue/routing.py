"""Routing: gives each due entry its flow and its limits, from its plan and from the class of its receiver."""

from collections.abc import Mapping
from math import ceil
from typing import Final

from dbgrains.core.grains.method import GROUP_COMMIT
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.jobs.queue.calls import RUN_JOB, receiver_of
from dbgrains.jobs.queue.gates import WINDOW_MAX
from dbgrains.jobs.queue.messages import QUEUE_KIND
from dbgrains.jobs.queue.sending import hosted_method, jobs_max_of
from dbgrains.jobs.queue.tickets import Flow, Limits, Work, sender_of
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.rules import Plan
lazy from dbgrains.jobs.queue.slot import WorkflowLoad
lazy from dbgrains.jobs.queue.store import StoredReminder
lazy from dbgrains.model.topology import Topology

RUNNING_MAX: Final = 1000
"""The runs of one workflow that have a step in flight on a member, unless its `steps_max` is larger.
`workflows/runs/member_limits` enforces it.
"""

SENDERS_PER_KIND: Final = 16
"""A kind is busy when the cluster has this many times `calls_max` in flight for it on one member."""


class Routing:
    def __init__(self, cluster: CoreCluster, calls_max: int, workflows: Mapping[str, WorkflowLoad]) -> None:
        self._cluster, self._calls_max, self._workflows = cluster, calls_max, workflows
        self._topology: Topology | None = None
        self._known: dict[tuple[object, ...], tuple[bool, Limits]] = {}
        """The results of `_limits_of` in that topology."""

    def of(self, reminder: StoredReminder, plan: Plan) -> tuple[Flow, Limits]:
        job, receiver = plan.call, receiver_of(reminder, plan)
        work: Work
        if job is None:
            work, method, sender, options = "reminders", plan.method, "", None
        else:
            # An expiry must not wait for the runs that have not ended: they may need its space.
            work = "runs" if reminder.name == RUN_JOB and not plan.is_expiry else "jobs"
            method, sender, options = job.method, sender_of(reminder.grain, job.grain), job.options
        if (topology := self._cluster.member_list.topology) is not self._topology:
            self._topology, self._known = topology, {}
        has_limit = options is not None and bool(options.concurrency or options.per_second)
        key = work, receiver.kind, method, bool(sender), has_limit, receiver.kind in self._workflows
        if (known := self._known.get(key)) is None:
            known = self._known[key] = self._limits_of(
                work, receiver.kind, method, has_sender=bool(sender), has_limit=has_limit
            )
        is_queued, limits = known
        group, is_urgent = ("", False) if options is None else (options.group, options.urgent)
        return Flow(work, receiver, sender, group, is_urgent, is_queued), limits

    def _limits_of(self, work: Work, kind: str, name: str, *, has_sender: bool, has_limit: bool) -> tuple[bool, Limits]:
        """Also returns `Flow.is_queued`. A member that does not host the kind cannot know that."""
        cluster = self._cluster
        members = max(1, len(cluster.member_list.topology.hosting(QUEUE_KIND)))
        jobs_max = jobs_max_of(cluster, kind) if work == "jobs" else None
        if work == "runs":  # twice the running runs, so that the next one is at hand
            load = self._workflows.get(kind)
            busy_at = ceil(2 * (RUNNING_MAX if load is None else load.runs_max) / members)
        elif jobs_max is not None:  # any member may have all of them
            busy_at = 2 * jobs_max
        else:
            busy_at = ceil(self._calls_max * max(2, SENDERS_PER_KIND / members))
        kind_max = 2 * busy_at
        sender_max = self._calls_max if has_sender else kind_max
        method = hosted_method(cluster, kind, name)
        if method is None:
            return False, Limits(kind_max, sender_max, WINDOW_MAX if jobs_max is None else kind_max)
        if method.mode is TurnMode.FREE:  # its calls wait in no mailbox, so those of one flow need not delay another
            return False, Limits(kind_max, sender_max, kind_max, line_max=self._calls_max)
        if method.mode is TurnMode.SHARED:
            return jobs_max is None, Limits(kind_max, sender_max, WINDOW_MAX if jobs_max is None else kind_max)
        if (
            jobs_max is not None or has_limit
        ):  # a second call would only wait, and take the place of one that could use a slot
            return True, Limits(kind_max, sender_max, 1)
        return True, Limits(kind_max, sender_max, WINDOW_MAX, adapts=not has_group_commit(cluster, kind, name))


def has_group_commit(cluster: CoreCluster, kind: str, method: str) -> bool:
    """False if this member does not host the kind, and so lacks its class."""
    cls = cluster.kinds[kind].class_with_states if kind in cluster.kinds else None
    return hasattr(getattr(cls, method, None), GROUP_COMMIT)
