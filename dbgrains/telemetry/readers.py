"""Reads the samples of each metric in `metrics` from a cluster. Call these functions on its event loop."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from dbgrains.backends.redis.client.operations import OperationCounts
from dbgrains.cluster.cluster import Cluster
from dbgrains.core.activation.hosted_kind import HostedKind
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.core.membership.heartbeat import GossipKeys, MemberHeartbeat
from dbgrains.interfaces.capabilities import gauge_of, has_member, renewal_latency_of, storage_of
from dbgrains.interfaces.plugins import StoredLookup
from dbgrains.jobs.queue.group_backlogs import oldest_and_largest
from dbgrains.jobs.queue.messages import BacklogReport, GroupBacklog, JobProblems
from dbgrains.management.member.activity import longest_turns
from dbgrains.management.member.databases import DATABASES
from dbgrains.management.member.messages import TurnRow
from dbgrains.outbox.extension import Reminders
from dbgrains.process.process_memory import tightest_limit
from dbgrains.pubsub.topics import Topics
from dbgrains.telemetry.call_metrics import CallMetrics, DurationHistogram
from dbgrains.workflows.runs.hosting import Workflows

type Sample = tuple[Mapping[str, str], float | DurationHistogram]
"""The labels and value of one time series."""

GROUP_LABELS_MAX: Final = 20

GROUP_AGE_MIN_S: Final = 5
"""Every group waits briefly now and then. Without this minimum, each would sooner or later create a time series."""


def read_state(cluster: Cluster) -> Iterable[Sample]:
    return [({"state": state.value}, float(cluster.state is state)) for state in ClusterState]


def _heartbeats(cluster: Cluster) -> list[MemberHeartbeat]:
    if cluster.state is not ClusterState.RUNNING:
        return []
    entries = (owned.get(GossipKeys.HEARTBEAT) for owned in cluster.gossip.snapshot().values())
    return [entry.value for entry in entries if entry is not None and isinstance(entry.value, MemberHeartbeat)]


def read_members(cluster: Cluster) -> Iterable[Sample]:
    if cluster.state is not ClusterState.RUNNING:
        return []
    listed = {member.id for member in cluster.member_list.members}
    states = Counter(beat.state.value for beat in _heartbeats(cluster) if beat.member.id in listed)
    states["unknown"] = len(listed) - states.total()
    return [({"state": state}, count) for state, count in states.items()]


def read_unreachable(cluster: Cluster) -> Iterable[Sample]:
    return [] if cluster.state is not ClusterState.RUNNING else [({}, len(cluster.member_list.unreachable))]


def _own_heartbeat(cluster: Cluster) -> MemberHeartbeat | None:
    return next((beat for beat in _heartbeats(cluster) if beat.member.id == cluster.member_id), None)


def read_activations(cluster: Cluster) -> Iterable[Sample]:
    beat = _own_heartbeat(cluster)
    return [] if beat is None else [({"kind": kind}, n) for kind, n in beat.actor_statistics.actor_count.items()]


def read_started(cluster: Cluster) -> Iterable[Sample]:
    return [({"kind": kind.name}, kind.started_count) for kind in _hosted(cluster)]


def read_evicted(cluster: Cluster) -> Iterable[Sample]:
    return [({"kind": kind.name}, kind.evicted_count) for kind in _hosted(cluster)]


def read_memory_used(cluster: Cluster) -> Iterable[Sample]:
    return [] if cluster.is_client or (memory := tightest_limit()) is None else [({}, memory.used_bytes)]


def read_memory_limit(cluster: Cluster) -> Iterable[Sample]:
    return [] if cluster.is_client or (memory := tightest_limit()) is None else [({}, memory.limit_bytes)]


def read_saves_overdue(cluster: Cluster) -> Iterable[Sample]:
    if (kind := next(iter(_hosted(cluster)), None)) is None:
        return []
    saves = kind.activator.write_behind
    return [({}, 0.0 if saves is None else saves.overdue_s)]


def read_shed(cluster: Cluster) -> Iterable[Sample]:
    return [({"kind": kind.name}, kind.load.shed_count) for kind in _hosted(cluster)]


def read_deadlocks(cluster: Cluster) -> Iterable[Sample]:
    return [({"kind": kind.name}, kind.deadlock_count) for kind in _hosted(cluster)]


def read_failed(cluster: Cluster) -> Iterable[Sample]:
    return [({"kind": kind.name}, kind.failed_count) for kind in _hosted(cluster)]


def read_ended(cluster: Cluster) -> Iterable[Sample]:
    return [
        ({"kind": kind.name, "reason": reason}, count)
        for kind in _hosted(cluster)
        for reason, count in kind.ended.items()
    ]


def read_failed_writes(cluster: Cluster) -> Iterable[Sample]:
    return [
        ({"kind": kind.name, "reason": reason}, count)
        for kind in _hosted(cluster)
        for reason, count in kind.failed_writes.items()
    ]


def read_databases(cluster: Cluster) -> Iterable[Sample]:
    return [({"database": status.database}, float(not status.error)) for status in DATABASES.require(cluster).latest()]


def read_database_memory(cluster: Cluster) -> Iterable[Sample]:
    statuses = DATABASES.require(cluster).latest()
    return [({"database": status.database}, status.memory_ratio) for status in statuses if status.memory_ratio]


def _hosted(cluster: Cluster) -> Iterable[HostedKind]:
    return [] if cluster.is_client or cluster.state is ClusterState.NEW else internals(cluster).hosted_kinds.values()


def read_turns(cluster: Cluster) -> Iterable[Sample]:
    return [({}, cluster.system.workers.waiting_turns)]


def _longest(cluster: Cluster) -> Sequence[TurnRow]:
    return longest_turns(cluster.system) if cluster.system.workers.waiting_turns else ()


def read_longest_turn(cluster: Cluster) -> Iterable[Sample]:
    return [({}, max((turn.runs_for_s for turn in _longest(cluster) if not turn.is_reentrant), default=0.0))]


def read_mailboxes(cluster: Cluster) -> Iterable[Sample]:
    return [({}, sum(turn.waiting for turn in _longest(cluster)))]


def read_renewal_latency(cluster: Cluster) -> Iterable[Sample]:
    latency_s = None if cluster.is_client else renewal_latency_of(cluster.lookup, cluster.provider)
    return [] if latency_s is None else [({}, latency_s)]


def read_lease_left(cluster: Cluster) -> Iterable[Sample]:
    """With a lookup that is based on views, the member's registration is its lease."""
    node = internals(cluster).node
    if node is None or node.registration is None or not node.uses_views:
        left_s = None if cluster.is_client else gauge_of(cluster.lookup, "lease_left_s")
        return [] if left_s is None else [({}, left_s)]
    return [({}, max(0.0, node.registration.valid_until - node.registration.boottime()))]


def read_shards(cluster: Cluster) -> Iterable[Sample]:
    states = {} if cluster.is_client else gauge_of(cluster.lookup, "shard_states") or {}
    return [({"state": state}, count) for state, count in states.items()]


def read_operations(cluster: Cluster) -> Iterable[Sample]:
    for name, count in _operation_counts(cluster).items():
        yield {"operation": name, "outcome": "ok"}, count.succeeded
        yield {"operation": name, "outcome": "error"}, count.failed


def read_operation_seconds(cluster: Cluster) -> Iterable[Sample]:
    return [({"operation": name}, count.seconds) for name, count in _operation_counts(cluster).items()]


def _operation_counts(cluster: Cluster) -> OperationCounts:
    storage = storage_of(cluster.lookup)
    counts = storage.operations if has_member(storage, "operations") else None
    return OperationCounts(counts) if isinstance(counts, OperationCounts) else OperationCounts()


def read_send_queues(index: int) -> Callable[[Cluster], Iterable[Sample]]:
    """Return a reader for the messages (0) or bytes (1) in the send queues."""
    return lambda cluster: [] if cluster.remote is None else [({}, cluster.remote.waiting[index])]


def read_lag(cluster: Cluster) -> Iterable[Sample]:
    beat = _own_heartbeat(cluster)
    return [] if beat is None else [({}, beat.loop_lag_s)]


def read_storage(cluster: Cluster) -> Iterable[Sample]:
    if cluster.is_client or not isinstance(cluster.lookup, StoredLookup):
        return []
    return [({}, float(not cluster.lookup.trouble))]


def read_location_cache(cluster: Cluster) -> Iterable[Sample]:
    if cluster.state is not ClusterState.RUNNING:
        return []
    counts = internals(cluster).pid_cache_statistics
    return [({"result": "found"}, counts.hits), ({"result": "missing"}, counts.misses)]


def read_remote(*fields: str, label: str = "direction") -> Callable[[Cluster], Iterable[Sample]]:
    """Return a reader for connection counters. With several fields, each name's suffix is the label value."""

    def read(cluster: Cluster) -> Iterable[Sample]:
        if cluster.remote is None:
            return []
        counts = cluster.remote.statistics
        return [
            ({label: field.rpartition("_")[2]} if len(fields) > 1 else {}, getattr(counts, field)) for field in fields
        ]

    return read


def read_topics(field: str) -> Callable[[Cluster], Iterable[Sample]]:
    """Return a reader for a field of `TopicStatistics`."""

    def read(cluster: Cluster) -> Iterable[Sample]:
        for extension in cluster.extensions:
            if isinstance(extension, Topics):
                yield {}, getattr(extension.statistics(), field)

    return read


def _job_reports(cluster: Cluster) -> list[JobProblems]:
    """The cached health report of this member's reminder queues, if there is one."""
    if cluster.is_client or cluster.state is not ClusterState.RUNNING:
        return []
    reports = (
        extension._attached.health.latest() for extension in cluster.extensions if isinstance(extension, Reminders)
    )
    return [report for report in reports if report is not None]


def read_jobs(value_of: Callable[[JobProblems], float]) -> Callable[[Cluster], Iterable[Sample]]:
    return lambda cluster: [({}, value_of(report)) for report in _job_reports(cluster)]


def read_backlog(value_of: Callable[[BacklogReport], float]) -> Callable[[Cluster], Iterable[Sample]]:
    return read_jobs(lambda report: value_of(report.backlog or BacklogReport()))


def read_groups(value_of: Callable[[GroupBacklog], float]) -> Callable[[Cluster], Iterable[Sample]]:
    def read(cluster: Cluster) -> Iterable[Sample]:
        groups = (backlog for report in _job_reports(cluster) if report.backlog for backlog in report.backlog.groups)
        late = oldest_and_largest((backlog for backlog in groups if backlog.age_s >= GROUP_AGE_MIN_S), GROUP_LABELS_MAX)
        return [({"group": backlog.group}, value_of(backlog)) for backlog in late]

    return read


def _workflows(cluster: Cluster) -> list[Workflows]:
    is_member = not cluster.is_client and cluster.state is ClusterState.RUNNING
    return [extension for extension in cluster.extensions if is_member and isinstance(extension, Workflows)]


def read_runs(cluster: Cluster) -> Iterable[Sample]:
    for workflows in _workflows(cluster):
        for hosted in workflows.hosts:
            for name, counts in workflows.latest_counts(cluster, hosted).items():
                yield from (({"workflow": name, "state": state}, count) for state, count in counts.items())


def read_ended_runs(cluster: Cluster) -> Iterable[Sample]:
    for workflows in _workflows(cluster):
        for name, host in workflows.hosts.items():
            for state, count in host.ended_runs.items():
                yield {"workflow": name, "state": state}, count


def read_ended_attempts(cluster: Cluster) -> Iterable[Sample]:
    for workflows in _workflows(cluster):
        for name, host in workflows.hosts.items():
            for outcome, count in host.ended_attempts.items():
                yield {"workflow": name, "outcome": outcome}, count


def read_calls(cluster: Cluster) -> Iterable[Sample]:
    return [
        sample for extension in cluster.extensions if isinstance(extension, CallMetrics) for sample in extension.read()
    ]
