"""The metrics catalog: `METRICS` defines each metric, and names the function in `readers` that reads it.

To add a metric, append it there. `prometheus` and `opentelemetry` export the whole catalog, and `make docs` generates
docs/reference/metrics.md from it. Labels must have low cardinality: a kind or a state, never a grain identity.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

from dbgrains.cluster.cluster import Cluster
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.jobs.queue.messages import JobProblem
from dbgrains.telemetry import readers
from dbgrains.telemetry.readers import Sample

READ_S: Final = 2.0
"""Timeout for reading the metrics on the event loop from another thread."""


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


_LOOP_LAG: Final = Metric(
    "dbgrains_event_loop_lag_seconds",
    Type.GAUGE,
    "Maximum event loop lag during the last gossip interval",
    readers.read_lag,
    unit="s",
    alert="above 0.25: a method is blocking the loop, or the CPU is overloaded",
)

METRICS: Final = (
    Metric(
        "dbgrains_cluster_state",
        Type.GAUGE,
        "1 for the current lifecycle state of this process, 0 for the other states",
        readers.read_state,
        alert="`running` is 0 for longer than startup takes",
        labels="state",
    ),
    Metric(
        "dbgrains_members",
        Type.GAUGE,
        "Members in this process's membership view, by reported state",
        readers.read_members,
        alert="fewer than expected, or processes disagree",
        labels="state",
    ),
    Metric(
        "dbgrains_members_unreachable",
        Type.GAUGE,
        "Members that this process cannot reach",
        readers.read_unreachable,
        alert="more than 0 for a minute",
    ),
    Metric(
        "dbgrains_activations",
        Type.GAUGE,
        "Active grains on this member",
        readers.read_activations,
        labels="kind",
    ),
    Metric(
        "dbgrains_activations_evicted",
        Type.COUNTER,
        "Idle grains deactivated because this member was at a limit; excludes `max_active`",
        readers.read_evicted,
        alert="any increase: set `idle_timeout_s`, or add members",
        labels="kind",
    ),
    Metric(
        "dbgrains_memory_limit_bytes",
        Type.GAUGE,
        "Memory limit of this member's container, or the memory of its host if that has less left; Linux only",
        readers.read_memory_limit,
        unit="By",
    ),
    Metric(
        "dbgrains_memory_used_bytes",
        Type.GAUGE,
        "Memory of all processes that share this member's limit, without reclaimable caches",
        readers.read_memory_used,
        unit="By",
        alert="above 80% of the limit",
    ),
    Metric(
        "dbgrains_save_overdue_seconds",
        Type.GAUGE,
        "Time since the deadline of the oldest `save_later` that is not stored yet",
        readers.read_saves_overdue,
        unit="s",
        alert="above 5 for a minute",
    ),
    Metric(
        "dbgrains_calls_shed",
        Type.COUNTER,
        "Calls rejected before they started because this member was overloaded",
        readers.read_shed,
        labels="kind",
        alert="any increase",
    ),
    Metric(
        "dbgrains_activations_started",
        Type.COUNTER,
        "Grain activations on this member",
        readers.read_started,
        labels="kind",
    ),
    Metric(
        "dbgrains_activations_failed",
        Type.COUNTER,
        "Failed activations on this member: `on_started` failed, or the database was unavailable",
        readers.read_failed,
        labels="kind",
        alert="any increase",
    ),
    Metric(
        "dbgrains_activations_ended",
        Type.COUNTER,
        "Deactivations on this member, by reason: `released` (idle or on request), `handed over` (rebalanced), "
        "`member left`, or `lease lost`",
        readers.read_ended,
        labels="kind, reason",
        alert="any with `lease lost`: the member was cut off from the database, or paused",
    ),
    Metric("dbgrains_turns", Type.GAUGE, "Turns in progress that are suspended at an `await`", readers.read_turns),
    Metric(
        "dbgrains_turn_longest_seconds",
        Type.GAUGE,
        "Age of the oldest non-reentrant turn in progress",
        readers.read_longest_turn,
        unit="s",
        alert="above your longest timeout: find the grain with `dbgrains top`",
    ),
    Metric(
        "dbgrains_mailbox_messages",
        Type.GAUGE,
        "Messages queued behind the 200 longest-running turns",
        readers.read_mailboxes,
        alert="growing for minutes",
    ),
    Metric(
        "dbgrains_call_duration_seconds",
        Type.HISTOGRAM,
        "Execution time of grain methods on this member, excluding queueing. Needs `CallMetrics`",
        readers.read_calls,
        alert="the error ratio or p99 rises",
        labels="kind, method, outcome",
        unit="s",
    ),
    _LOOP_LAG,
    Metric(
        "dbgrains_database_available",
        Type.GAUGE,
        "0 if `redis` or `postgres` is unreachable, is read-only, has a full disk or has too few replicas, otherwise "
        "1. Each scrape reports the previous check",
        readers.read_databases,
        labels="database",
        alert="0 for longer than a failover takes",
    ),
    Metric(
        "dbgrains_database_memory_ratio",
        Type.GAUGE,
        "Used fraction of `maxmemory` on the fullest Redis primary. Absent without `maxmemory`",
        readers.read_database_memory,
        labels="database",
        alert="above 0.8",
    ),
    Metric(
        "dbgrains_transaction_deadlocks",
        Type.COUNTER,
        "Transactions across grains that were rolled back to end a deadlock, including those that then ran again",
        readers.read_deadlocks,
        labels="kind",
    ),
    Metric(
        "dbgrains_state_writes_failed",
        Type.COUNTER,
        "Failed state writes in any store, by reason: `error` (in the database), `fenced`, `conflict`, or `lost` (the "
        "database has lost earlier writes)",
        readers.read_failed_writes,
        labels="kind, reason",
        alert="a sustained rate of `error`, or any `lost`",
    ),
    Metric(
        "dbgrains_storage_available",
        Type.GAUGE,
        "1 if grains can be activated, 0 while the database of the leases is unavailable or in quarantine",
        readers.read_storage,
        alert="0 for longer than `LeaseConfig.quarantine_s`",
    ),
    Metric(
        "dbgrains_storage_latency_seconds",
        Type.GAUGE,
        "Latency of the last lease renewal",
        readers.read_renewal_latency,
        unit="s",
        alert="above a quarter of `LeaseConfig.storage_timeout_s`",
    ),
    Metric(
        "dbgrains_storage_operations",
        Type.COUNTER,
        "Redis operations on leases, activation records and state, such as `renew`, `claim` and `write`",
        readers.read_operations,
        labels="operation, outcome",
        alert="a sustained rate of `error`",
    ),
    Metric(
        "dbgrains_storage_operation_seconds",
        Type.COUNTER,
        "Total duration of Redis operations. Divide by the operation count for the mean latency",
        readers.read_operation_seconds,
        labels="operation",
        unit="s",
    ),
    Metric(
        "dbgrains_lease_left_seconds",
        Type.GAUGE,
        "Remaining validity of this member's lease",
        readers.read_lease_left,
        unit="s",
        alert="0: its grains are suspended",
    ),
    Metric(
        "dbgrains_shards",
        Type.GAUGE,
        "Database shards in which this member can activate grains (`open`), only run active grains (`closed`), or do "
        "neither (`suspended`)",
        readers.read_shards,
        labels="state",
    ),
    Metric(
        "dbgrains_places",
        Type.COUNTER,
        "Location cache hits (`found`) and misses (`missing`)",
        readers.read_location_cache,
        labels="result",
    ),
    Metric(
        "dbgrains_frames",
        Type.COUNTER,
        "Frames exchanged with other processes",
        readers.read_remote("frames_sent", "frames_received"),
        labels="direction",
    ),
    Metric(
        "dbgrains_messages",
        Type.COUNTER,
        "Messages exchanged with other processes",
        readers.read_remote("messages_sent", "messages_received"),
        labels="direction",
    ),
    Metric(
        "dbgrains_link_bytes",
        Type.COUNTER,
        "Bytes exchanged with other processes, before encryption",
        readers.read_remote("bytes_sent", "bytes_received"),
        labels="direction",
        unit="By",
    ),
    Metric(
        "dbgrains_outbox_messages",
        Type.GAUGE,
        "Messages in the send queues to other processes (not the transactional outbox)",
        readers.read_send_queues(0),
    ),
    Metric(
        "dbgrains_outbox_bytes",
        Type.GAUGE,
        "Bytes in the send queues to other processes (not the transactional outbox)",
        readers.read_send_queues(1),
        unit="By",
        alert="near `RemoteConfig.outbox_bytes_max`: a peer reads too slowly",
    ),
    Metric(
        "dbgrains_connections_lost",
        Type.COUNTER,
        "Connections to other processes that closed unexpectedly",
        readers.read_remote("connections_lost"),
        alert="increases outside deployments",
    ),
    Metric(
        "dbgrains_requests_refused",
        Type.COUNTER,
        "Requests rejected because the peer had too many in flight",
        readers.read_remote("requests_refused"),
        alert="any increase",
    ),
    Metric(
        "dbgrains_handshakes_refused",
        Type.COUNTER,
        "Handshakes rejected because of a different cluster, settings or version",
        readers.read_remote("handshakes_refused"),
        alert="any increase",
    ),
    Metric(
        "dbgrains_jobs_failed",
        Type.GAUGE,
        "Jobs and reminders in this member's queues that have no attempts left",
        readers.read_jobs(lambda report: report.counts[JobProblem.FAILED]),
        alert="any: `dbgrains reminders --failed` shows their errors",
    ),
    Metric(
        "dbgrains_jobs_without_method",
        Type.GAUGE,
        "Due jobs and reminders in this member's queues whose method or kind no member has",
        readers.read_jobs(lambda report: report.counts[JobProblem.NO_METHOD]),
        alert="any, after a deployment has finished: `dbgrains doctor` names them",
    ),
    Metric(
        "dbgrains_jobs_overdue",
        Type.GAUGE,
        "Jobs and reminders in this member's queues that were due over a minute ago, and are queued or in backoff",
        readers.read_jobs(lambda report: report.counts[JobProblem.OVERDUE]),
        alert="any for ten minutes: `dbgrains doctor` names them",
    ),
    Metric(
        "dbgrains_jobs_backlog_age_seconds",
        Type.GAUGE,
        "Longest time that a due job, reminder, workflow run or step of this member has been waiting to start. "
        "A backoff does not count",
        readers.read_jobs(lambda report: report.backlog_age_s or 0.0),
        unit="s",
        alert="above five minutes: add members, or raise `jobs_max` or `steps_max`",
    ),
    Metric(
        "dbgrains_jobs_backlog",
        Type.GAUGE,
        "Due jobs, reminders and workflow runs in this member's queues that wait to start",
        readers.read_backlog(lambda backlog: backlog.count),
    ),
    Metric(
        "dbgrains_jobs_backlog_partial",
        Type.GAUGE,
        "1 while this member has not counted all of a long backlog, so that its sizes are lower bounds",
        readers.read_backlog(lambda backlog: float(backlog.is_partial)),
    ),
    Metric(
        "dbgrains_jobs_group_backlog",
        Type.GAUGE,
        f"The backlog of this member's {readers.GROUP_LABELS_MAX} oldest and largest groups, among those that have "
        f"waited for {readers.GROUP_AGE_MIN_S} s. Work without a group has an empty label",
        readers.read_groups(lambda group: group.count),
        labels="group",
    ),
    Metric(
        "dbgrains_jobs_group_backlog_age_seconds",
        Type.GAUGE,
        "Longest wait in each group of `dbgrains_jobs_group_backlog`",
        readers.read_groups(lambda group: group.age_s),
        labels="group",
        unit="s",
    ),
    Metric(
        "dbgrains_workflow_runs",
        Type.GAUGE,
        "Runs in the whole cluster that are `running`, `waiting`, `paused`, `blocked`, `failed`, `declined` or "
        "`unhosted`. Those that are `failing` also count as running or waiting. One host of each workflow reports the "
        "count that an earlier scrape started",
        readers.read_runs,
        labels="workflow, state",
        alert="any `paused`, `blocked` or `failed`; any `failing` or `unhosted` for ten minutes",
    ),
    Metric(
        "dbgrains_workflow_runs_ended",
        Type.COUNTER,
        "Runs that ended on this member as `done`, `failed` or `cancelled`",
        readers.read_ended_runs,
        labels="workflow, state",
    ),
    Metric(
        "dbgrains_workflow_attempts",
        Type.COUNTER,
        "Attempts of steps on this member, by outcome: `done`, `retry`, `failed` (no attempts left), `unsent` (an "
        "outage), or `unusable` (blocks the run)",
        readers.read_ended_attempts,
        labels="workflow, outcome",
        alert="a sustained rate of `retry` or `unsent`",
    ),
    Metric("dbgrains_topics", Type.GAUGE, "Active topics in this process", readers.read_topics("topics")),
    Metric(
        "dbgrains_topic_published", Type.COUNTER, "Messages accepted by local topics", readers.read_topics("published")
    ),
    Metric(
        "dbgrains_topic_delivered",
        Type.COUNTER,
        "Messages handled by local subscribers",
        readers.read_topics("delivered"),
    ),
    Metric(
        "dbgrains_topic_refused",
        Type.COUNTER,
        "Messages rejected by overloaded topics",
        readers.read_topics("refused"),
        alert="a steady rate: subscribers are too slow",
    ),
    Metric(
        "dbgrains_topic_failed",
        Type.COUNTER,
        "Failed deliveries to subscribers",
        readers.read_topics("failed"),
        alert="a steady rate",
    ),
    Metric(
        "dbgrains_topic_redelivered", Type.COUNTER, "Messages redelivered by topics", readers.read_topics("redelivered")
    ),
    Metric(
        "dbgrains_topic_dead_lettered",
        Type.COUNTER,
        "Messages sent to the dead-letter topic",
        readers.read_topics("dead_lettered"),
        alert="any, if subscribers must get each message",
    ),
    Metric(
        "dbgrains_topic_in_flight",
        Type.GAUGE,
        "Accepted messages not yet handled by all subscribers",
        readers.read_topics("in_flight"),
    ),
    Metric(
        "dbgrains_topic_lag",
        Type.GAUGE,
        "Most messages that one subscriber has not finished, among the topics of this process",
        readers.read_topics("lag"),
        alert="growing for minutes",
    ),
)
