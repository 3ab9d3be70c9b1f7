"""The metrics catalog: `METRICS` defines each metric and the function that reads it.

To add a metric, append it there. `prometheus` and `opentelemetry` export the whole catalog, and `make docs` generates
docs/reference/metrics.md from it. Labels must have low cardinality: a kind or a state, never a grain identity.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final, TypeAlias

from dbgrains.api.cluster import Cluster
from dbgrains.backends.redis.client.operations import OperationCounts
from dbgrains.core.activation.hosted_kind import HostedKind
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.core.membership.heartbeat import GossipKeys, MemberHeartbeat
from dbgrains.interfaces.capabilities import capabilities_of, gauge_of, renewal_latency_of, storage_of
from dbgrains.interfaces.plugins import StoredLookup
from dbgrains.jobs.extension import Reminders
from dbgrains.management.member.activity import longest_turns
from dbgrains.management.member.databases import DATABASES
from dbgrains.management.member.messages import TurnRow
from dbgrains.pubsub.topics import Topics
from dbgrains.reminders.messages import JobProblem, JobProblems
from dbgrains.telemetry.call_metrics import CallMetrics, DurationHistogram
from dbgrains.workflows.runs.hosting import Workflows

READ_S: Final = 2.0
"""Timeout for reading the metrics on the event loop from another thread."""

Sample: TypeAlias = tuple[Mapping[str, str], float | DurationHistogram]
"""The labels and value of one time series."""


class Type(Enum):
    """The metric types of Prometheus and OpenTelemetry."""

    COUNTER = "counter"
    """Increases monotonically for the lifetime of the process."""

    GAUGE = "gauge"

    HISTOGRAM = "histogram"
    """Values are `DurationHistogram`s. Prometheus only, because OpenTelemetry records each call separately."""


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a metric. `name` ends with its unit, and Prometheus appends `_total` to counters."""

    name: str
    type: Type
    meaning: str
    read: Callable[[Cluster], Iterable[Sample]]
    labels: str = ""
    """Comma-separated label names."""

    unit: str = "1"
    """The UCUM unit, for OpenTelemetry."""

    alert: str = ""
    """A suggested alert condition, or "" if the metric is informational."""


def read(cluster: Cluster) -> Sequence[tuple[Metric, list[Sample]]]:
    """Read all metrics that apply to this cluster. Safe to call from any thread.

    Exporters run in their own threads, so the read is scheduled on the event loop, which owns the data. If that times
    out, only the event loop lag is returned.
    """
    loop = cluster.system.loop_elsewhere
    if loop is None:
        has_ended = cluster.state is ClusterState.RUNNING and (
            cluster.system.is_inherited or not cluster.loop.is_running()
        )
        return [] if has_ended else _read(cluster)

    async def read_there() -> Sequence[tuple[Metric, list[Sample]]]:
        return _read(cluster)

    reading = asyncio.run_coroutine_threadsafe(read_there(), loop)
    try:
        return reading.result(READ_S)
    except TimeoutError:
        reading.cancel()
        return [(_LOOP_LAG, [({}, READ_S)])]


def _read(cluster: Cluster) -> Sequence[tuple[Metric, list[Sample]]]:
    return [(metric, samples) for metric in METRICS if (samples := list(metric.read(cluster)))]


def _state(cluster: Cluster) -> Iterable[Sample]:
    return [({"state": state.value}, float(cluster.state is state)) for state in ClusterState]


def _heartbeats(cluster: Cluster) -> list[MemberHeartbeat]:
    if cluster.state is not ClusterState.RUNNING:
        return []
    entries = (owned.get(GossipKeys.HEARTBEAT) for owned in cluster.gossip.snapshot().values())
    return [entry.value for entry in entries if entry is not None and isinstance(entry.value, MemberHeartbeat)]


def _members(cluster: Cluster) -> Iterable[Sample]:
    if cluster.state is not ClusterState.RUNNING:
        return []
    listed = {member.id for member in cluster.member_list.members}
    states = Counter(beat.state.value for beat in _heartbeats(cluster) if beat.member.id in listed)
    states["unknown"] = len(listed) - states.total()
    return [({"state": state}, count) for state, count in states.items()]


def _unreachable(cluster: Cluster) -> Iterable[Sample]:
    return [] if cluster.state is not ClusterState.RUNNING else [({}, len(cluster.member_list.unreachable))]


def _own_heartbeat(cluster: Cluster) -> MemberHeartbeat | None:
    return next((beat for beat in _heartbeats(cluster) if beat.member.id == cluster.member_id), None)


def _activations(cluster: Cluster) -> Iterable[Sample]:
    beat = _own_heartbeat(cluster)
    return [] if beat is None else [({"kind": kind}, n) for kind, n in beat.actor_statistics.actor_count.items()]


def _started(cluster: Cluster) -> Iterable[Sample]:
    return [({"kind": kind.name}, kind.started_count) for kind in _hosted(cluster)]


def _saves_overdue(cluster: Cluster) -> Iterable[Sample]:
    if (kind := next(iter(_hosted(cluster)), None)) is None:
        return []
    saves = kind.activator.write_behind
    return [({}, 0.0 if saves is None else saves.overdue_s)]


def _shed(cluster: Cluster) -> Iterable[Sample]:
    return [({"kind": kind.name}, kind.shed_count) for kind in _hosted(cluster)]


def _failed(cluster: Cluster) -> Iterable[Sample]:
    return [({"kind": kind.name}, kind.failed_count) for kind in _hosted(cluster)]


def _ended(cluster: Cluster) -> Iterable[Sample]:
    return [
        ({"kind": kind.name, "reason": reason}, count)
        for kind in _hosted(cluster)
        for reason, count in kind.ended.items()
    ]


def _failed_writes(cluster: Cluster) -> Iterable[Sample]:
    return [
        ({"kind": kind.name, "reason": reason}, count)
        for kind in _hosted(cluster)
        for reason, count in kind.failed_writes.items()
    ]


def _databases(cluster: Cluster) -> Iterable[Sample]:
    return [({"database": one.database}, float(not one.error)) for one in DATABASES.require(cluster).latest()]


def _database_memory(cluster: Cluster) -> Iterable[Sample]:
    statuses = DATABASES.require(cluster).latest()
    return [({"database": one.database}, one.memory_ratio) for one in statuses if one.memory_ratio]


def _hosted(cluster: Cluster) -> Iterable[HostedKind]:
    return [] if cluster.is_client or cluster.state is ClusterState.NEW else internals(cluster).hosted_kinds.values()


def _turns(cluster: Cluster) -> Iterable[Sample]:
    return [({}, cluster.system.workers.waiting_turns)]


def _longest(cluster: Cluster) -> Sequence[TurnRow]:
    return longest_turns(cluster.system) if cluster.system.workers.waiting_turns else ()


def _longest_turn(cluster: Cluster) -> Iterable[Sample]:
    return [({}, max((turn.runs_for_s for turn in _longest(cluster) if not turn.is_reentrant), default=0.0))]


def _mailboxes(cluster: Cluster) -> Iterable[Sample]:
    return [({}, sum(turn.waiting for turn in _longest(cluster)))]


def _renewal_latency(cluster: Cluster) -> Iterable[Sample]:
    latency_s = None if cluster.is_client else renewal_latency_of(cluster.lookup, cluster.provider)
    return [] if latency_s is None else [({}, latency_s)]


def _lease_left(cluster: Cluster) -> Iterable[Sample]:
    """With a lookup that is based on views, the member's registration is its lease."""
    node = internals(cluster).node
    if node is None or node.registration is None or not node.uses_views:
        left_s = None if cluster.is_client else gauge_of(cluster.lookup, "lease_left_s")
        return [] if left_s is None else [({}, left_s)]
    return [({}, max(0.0, node.registration.valid_until - node.registration.boottime()))]


def _shards(cluster: Cluster) -> Iterable[Sample]:
    states = {} if cluster.is_client else gauge_of(cluster.lookup, "shard_states") or {}
    return [({"state": state}, count) for state, count in states.items()]


def _operations(cluster: Cluster) -> Iterable[Sample]:
    for name, count in _operation_counts(cluster).items():
        yield {"operation": name, "outcome": "ok"}, count.succeeded
        yield {"operation": name, "outcome": "error"}, count.failed


def _operation_seconds(cluster: Cluster) -> Iterable[Sample]:
    return [({"operation": name}, count.seconds) for name, count in _operation_counts(cluster).items()]


def _operation_counts(cluster: Cluster) -> OperationCounts:
    storage = storage_of(cluster.lookup)
    counts = storage.operations if capabilities_of(storage).counts_operations else None
    return OperationCounts(counts) if isinstance(counts, OperationCounts) else OperationCounts()


def _send_queues(index: int) -> Callable[[Cluster], Iterable[Sample]]:
    """Return a reader for the messages (0) or bytes (1) in the send queues."""
    return lambda cluster: [] if cluster.remote is None else [({}, cluster.remote.waiting[index])]


def _lag(cluster: Cluster) -> Iterable[Sample]:
    beat = _own_heartbeat(cluster)
    return [] if beat is None else [({}, beat.loop_lag_s)]


def _storage(cluster: Cluster) -> Iterable[Sample]:
    if cluster.is_client or not isinstance(cluster.lookup, StoredLookup):
        return []
    return [({}, float(not cluster.lookup.trouble))]


def _location_cache(cluster: Cluster) -> Iterable[Sample]:
    if cluster.state is not ClusterState.RUNNING:
        return []
    counts = internals(cluster).pid_cache_statistics
    return [({"result": "found"}, counts.hits), ({"result": "missing"}, counts.misses)]


def _remote(*fields: str, label: str = "direction") -> Callable[[Cluster], Iterable[Sample]]:
    """Return a reader for connection counters. With several fields, each name's suffix is the label value."""

    def read(cluster: Cluster) -> Iterable[Sample]:
        if cluster.remote is None:
            return []
        counts = cluster.remote.statistics
        return [({label: one.rpartition("_")[2]} if len(fields) > 1 else {}, getattr(counts, one)) for one in fields]

    return read


def _topics(field: str) -> Callable[[Cluster], Iterable[Sample]]:
    """Return a reader for a field of `TopicStatistics`."""

    def read(cluster: Cluster) -> Iterable[Sample]:
        for extension in cluster.extensions:
            if isinstance(extension, Topics):
                yield {}, getattr(extension.statistics(), field)

    return read


def _jobs(value_of: Callable[[JobProblems], float]) -> Callable[[Cluster], Iterable[Sample]]:
    """Return a reader for a value in the cached health report of this member's reminder queues."""

    def read(cluster: Cluster) -> Iterable[Sample]:
        if cluster.is_client or cluster.state is not ClusterState.RUNNING:
            return
        for extension in cluster.extensions:
            if not isinstance(extension, Reminders):
                continue
            report = extension._attached.health.latest()
            if report is not None:
                yield {}, value_of(report)

    return read


def _workflows(cluster: Cluster) -> list[Workflows]:
    is_member = not cluster.is_client and cluster.state is ClusterState.RUNNING
    return [extension for extension in cluster.extensions if is_member and isinstance(extension, Workflows)]


def _runs(cluster: Cluster) -> Iterable[Sample]:
    for workflows in _workflows(cluster):
        for hosted in workflows.hosts:
            for name, counts in workflows.latest_counts(cluster, hosted).items():
                yield from (({"workflow": name, "state": state}, count) for state, count in counts.items())


def _ended_runs(cluster: Cluster) -> Iterable[Sample]:
    for workflows in _workflows(cluster):
        for name, host in workflows.hosts.items():
            for state, count in host.ended_runs.items():
                yield {"workflow": name, "state": state}, count


def _ended_attempts(cluster: Cluster) -> Iterable[Sample]:
    for workflows in _workflows(cluster):
        for name, host in workflows.hosts.items():
            for outcome, count in host.ended_attempts.items():
                yield {"workflow": name, "outcome": outcome}, count


def _calls(cluster: Cluster) -> Iterable[Sample]:
    return [
        sample for extension in cluster.extensions if isinstance(extension, CallMetrics) for sample in extension.read()
    ]


_LOOP_LAG: Final = Metric(
    "dbgrains_event_loop_lag_seconds",
    Type.GAUGE,
    "Maximum event loop lag during the last gossip interval",
    _lag,
    unit="s",
    alert="above 0.25: a method is blocking the loop, or the CPU is overloaded",
)

METRICS: Final = (
    Metric(
        "dbgrains_cluster_state",
        Type.GAUGE,
        "1 for the current lifecycle state of this process, 0 for the other states",
        _state,
        alert="`running` is 0 for longer than startup takes",
        labels="state",
    ),
    Metric(
        "dbgrains_members",
        Type.GAUGE,
        "Members in this process's membership view, by reported state",
        _members,
        alert="fewer than expected, or processes disagree",
        labels="state",
    ),
    Metric(
        "dbgrains_members_unreachable",
        Type.GAUGE,
        "Members that this process cannot reach",
        _unreachable,
        alert="more than 0 for a minute",
    ),
    Metric(
        "dbgrains_activations",
        Type.GAUGE,
        "Active grains on this member",
        _activations,
        labels="kind",
    ),
    Metric(
        "dbgrains_save_overdue_seconds",
        Type.GAUGE,
        "Time since the deadline of the oldest `save_later` that is not stored yet",
        _saves_overdue,
        unit="s",
        alert="above 5 for a minute",
    ),
    Metric(
        "dbgrains_calls_shed",
        Type.COUNTER,
        "Calls rejected before they started because this member was overloaded",
        _shed,
        labels="kind",
        alert="any increase",
    ),
    Metric(
        "dbgrains_activations_started",
        Type.COUNTER,
        "Grain activations on this member",
        _started,
        labels="kind",
    ),
    Metric(
        "dbgrains_activations_failed",
        Type.COUNTER,
        "Failed activations on this member: `on_started` failed, or the database was unavailable",
        _failed,
        labels="kind",
        alert="any increase",
    ),
    Metric(
        "dbgrains_activations_ended",
        Type.COUNTER,
        "Deactivations on this member, by reason: `released` (idle or on request), `handed over` (rebalanced), "
        "`member left`, or `lease lost`",
        _ended,
        labels="kind, reason",
        alert="any with `lease lost`: the member was cut off from the database, or paused",
    ),
    Metric("dbgrains_turns", Type.GAUGE, "Turns in progress that are suspended at an `await`", _turns),
    Metric(
        "dbgrains_turn_longest_seconds",
        Type.GAUGE,
        "Age of the oldest non-reentrant turn in progress",
        _longest_turn,
        unit="s",
        alert="above your longest timeout: find the grain with `dbgrains top`",
    ),
    Metric(
        "dbgrains_mailbox_messages",
        Type.GAUGE,
        "Messages queued behind the 200 longest-running turns",
        _mailboxes,
        alert="growing for minutes",
    ),
    Metric(
        "dbgrains_call_duration_seconds",
        Type.HISTOGRAM,
        "Execution time of grain methods on this member, excluding queueing. Needs `CallMetrics`",
        _calls,
        alert="the error ratio or p99 rises",
        labels="kind, method, outcome",
        unit="s",
    ),
    _LOOP_LAG,
    Metric(
        "dbgrains_database_available",
        Type.GAUGE,
        "0 if `redis` or `postgres` is unreachable, is read-only or has too few replicas, otherwise 1. Each scrape "
        "reports the previous check",
        _databases,
        labels="database",
        alert="0 for longer than a failover takes",
    ),
    Metric(
        "dbgrains_database_memory_ratio",
        Type.GAUGE,
        "Used fraction of `maxmemory` on the fullest Redis primary. Absent without `maxmemory`",
        _database_memory,
        labels="database",
        alert="above 0.8",
    ),
    Metric(
        "dbgrains_state_writes_failed",
        Type.COUNTER,
        "Failed state writes in any store, by reason: `error` (in the database), `fenced`, `conflict`, or `lost` (the "
        "database has lost earlier writes)",
        _failed_writes,
        labels="kind, reason",
        alert="a sustained rate of `error`, or any `lost`",
    ),
    Metric(
        "dbgrains_storage_available",
        Type.GAUGE,
        "1 if grains can be activated, 0 while the database of the leases is unavailable or in quarantine",
        _storage,
        alert="0 for longer than `LeaseConfig.quarantine_s`",
    ),
    Metric(
        "dbgrains_storage_latency_seconds",
        Type.GAUGE,
        "Latency of the last lease renewal",
        _renewal_latency,
        unit="s",
        alert="above a quarter of `LeaseConfig.storage_timeout_s`",
    ),
    Metric(
        "dbgrains_storage_operations",
        Type.COUNTER,
        "Redis operations on leases, activation records and state, such as `renew`, `claim` and `write`",
        _operations,
        labels="operation, outcome",
        alert="a sustained rate of `error`",
    ),
    Metric(
        "dbgrains_storage_operation_seconds",
        Type.COUNTER,
        "Total duration of Redis operations. Divide by the operation count for the mean latency",
        _operation_seconds,
        labels="operation",
        unit="s",
    ),
    Metric(
        "dbgrains_lease_left_seconds",
        Type.GAUGE,
        "Remaining validity of this member's lease",
        _lease_left,
        unit="s",
        alert="0: its grains are suspended",
    ),
    Metric(
        "dbgrains_shards",
        Type.GAUGE,
        "Database shards in which this member can activate grains (`open`), only run active grains (`closed`), or do "
        "neither (`suspended`)",
        _shards,
        labels="state",
    ),
    Metric(
        "dbgrains_places",
        Type.COUNTER,
        "Location cache hits (`found`) and misses (`missing`)",
        _location_cache,
        labels="result",
    ),
    Metric(
        "dbgrains_frames",
        Type.COUNTER,
        "Frames exchanged with other processes",
        _remote("frames_sent", "frames_received"),
        labels="direction",
    ),
    Metric(
        "dbgrains_messages",
        Type.COUNTER,
        "Messages exchanged with other processes",
        _remote("messages_sent", "messages_received"),
        labels="direction",
    ),
    Metric(
        "dbgrains_link_bytes",
        Type.COUNTER,
        "Bytes exchanged with other processes, before encryption",
        _remote("bytes_sent", "bytes_received"),
        labels="direction",
        unit="By",
    ),
    Metric(
        "dbgrains_outbox_messages",
        Type.GAUGE,
        "Messages in the send queues to other processes (not the transactional outbox)",
        _send_queues(0),
    ),
    Metric(
        "dbgrains_outbox_bytes",
        Type.GAUGE,
        "Bytes in the send queues to other processes (not the transactional outbox)",
        _send_queues(1),
        unit="By",
        alert="near `RemoteConfig.outbox_bytes_max`: a peer reads too slowly",
    ),
    Metric(
        "dbgrains_connections_lost",
        Type.COUNTER,
        "Connections to other processes that closed unexpectedly",
        _remote("connections_lost"),
        alert="increases outside deployments",
    ),
    Metric(
        "dbgrains_requests_refused",
        Type.COUNTER,
        "Requests rejected because the peer had too many in flight",
        _remote("requests_refused"),
        alert="any increase",
    ),
    Metric(
        "dbgrains_handshakes_refused",
        Type.COUNTER,
        "Handshakes rejected because of a different cluster, settings or version",
        _remote("handshakes_refused"),
        alert="any increase",
    ),
    Metric(
        "dbgrains_jobs_failed",
        Type.GAUGE,
        "Jobs and reminders in this member's queues that have no attempts left",
        _jobs(lambda report: report.counts[JobProblem.FAILED]),
        alert="any: `dbgrains reminders --failed` shows their errors",
    ),
    Metric(
        "dbgrains_jobs_without_method",
        Type.GAUGE,
        "Due jobs and reminders in this member's queues whose method or kind no member has",
        _jobs(lambda report: report.counts[JobProblem.NO_METHOD]),
        alert="any, after a deployment has finished: `dbgrains doctor` names them",
    ),
    Metric(
        "dbgrains_jobs_overdue",
        Type.GAUGE,
        "Jobs and reminders in this member's queues that were due over a minute ago, and are queued or in backoff",
        _jobs(lambda report: report.counts[JobProblem.OVERDUE]),
        alert="any for ten minutes: `dbgrains doctor` names them",
    ),
    Metric(
        "dbgrains_jobs_backlog_age_seconds",
        Type.GAUGE,
        "Longest time that a due job, reminder, workflow run or step of this member has been waiting to start. "
        "Retries do not count",
        _jobs(lambda report: report.backlog_age_s or 0.0),
        unit="s",
        alert="above five minutes: add members, or raise `jobs_max` or `steps_max`",
    ),
    Metric(
        "dbgrains_workflow_runs",
        Type.GAUGE,
        "Runs in the whole cluster that are `running`, `waiting`, `paused`, `blocked`, `failed`, `declined` or "
        "`unhosted`. Those that are `failing` also count as running or waiting. One host of each workflow reports the "
        "count that an earlier scrape started",
        _runs,
        labels="workflow, state",
        alert="any `paused`, `blocked` or `failed`; any `failing` or `unhosted` for ten minutes",
    ),
    Metric(
        "dbgrains_workflow_runs_ended",
        Type.COUNTER,
        "Runs that ended on this member as `done`, `failed` or `cancelled`",
        _ended_runs,
        labels="workflow, state",
    ),
    Metric(
        "dbgrains_workflow_attempts",
        Type.COUNTER,
        "Attempts of steps on this member, by outcome: `done`, `retry`, `failed` (no attempts left), `unsent` (an "
        "outage), or `unusable` (blocks the run)",
        _ended_attempts,
        labels="workflow, outcome",
        alert="a sustained rate of `retry` or `unsent`",
    ),
    Metric("dbgrains_topics", Type.GAUGE, "Active topics in this process", _topics("topics")),
    Metric("dbgrains_topic_published", Type.COUNTER, "Messages accepted by local topics", _topics("published")),
    Metric("dbgrains_topic_delivered", Type.COUNTER, "Messages handled by local subscribers", _topics("delivered")),
    Metric(
        "dbgrains_topic_refused",
        Type.COUNTER,
        "Messages rejected by overloaded topics",
        _topics("refused"),
        alert="a steady rate: subscribers are too slow",
    ),
    Metric(
        "dbgrains_topic_failed",
        Type.COUNTER,
        "Failed deliveries to subscribers",
        _topics("failed"),
        alert="a steady rate",
    ),
    Metric("dbgrains_topic_redelivered", Type.COUNTER, "Messages redelivered by topics", _topics("redelivered")),
    Metric(
        "dbgrains_topic_dead_lettered",
        Type.COUNTER,
        "Messages sent to the dead-letter topic",
        _topics("dead_lettered"),
        alert="any, if subscribers must get each message",
    ),
    Metric(
        "dbgrains_topic_in_flight",
        Type.GAUGE,
        "Accepted messages not yet handled by all subscribers",
        _topics("in_flight"),
    ),
    Metric(
        "dbgrains_topic_lag",
        Type.GAUGE,
        "Messages queued for the slowest subscriber in this process",
        _topics("lag"),
        alert="growing for minutes",
    ),
)
