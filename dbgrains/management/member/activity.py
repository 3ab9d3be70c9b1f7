"""The report on one member: its kinds, call rates, waiting turns and events.

Nothing here iterates over the activations, so the report's size and cost do not depend on their number.
"""

from collections.abc import Iterable
from dataclasses import asdict, is_dataclass
from heapq import nlargest
from operator import attrgetter
from typing import Any, Final

from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.activation.turns.turn import Turn
from dbgrains.extensions.versioning.plugin import Versioning
from dbgrains.interfaces.capabilities import renewal_latency_of, trouble_of
from dbgrains.management.member.activation import awaited_by, last_awaited, turn_name, waiting_count
from dbgrains.management.member.holds import TRANSACTION, Held, awaited_holds, blocks_no_call, hold_of
from dbgrains.management.member.messages import (
    ASKED_ROWS_MAX,
    KINDS_MAX,
    METHODS_MAX,
    ROWS_MAX,
    ActivityReport,
    KindRow,
    TopicRow,
    TurnRow,
)
from dbgrains.model.dead_letter_summary import DeadLetterSummary
from dbgrains.process.process_memory import MemoryLimit, resident_bytes, tightest_limit
from dbgrains.util.text_filter import contains
from dbgrains.version import __version__
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.management.member.call_meter import CallMeter
lazy from dbgrains.management.member.event_log import EventLog
lazy from dbgrains.management.member.messages import ReportActivity

TURNS_INSPECTED_MAX: Final = 200
"""The number of oldest turns to inspect. Some belong to plain actors."""

MAILBOXES_INSPECTED_MAX: Final = 5_000
"""The number of oldest turns whose mailbox lengths are compared, which takes a millisecond."""

UNREACHABLE_MAX: Final = 20


def report_activity(
    asked: ReportActivity, cluster: CoreCluster, node: Node, up_s: float, meter: CallMeter, events: EventLog
) -> ActivityReport:
    calls, rows_max = meter.figures(), min(asked.rows_max, ASKED_ROWS_MAX)
    methods = [row for row in calls.methods if contains(f"{row.kind}.{row.method}", asked.containing)]
    memory = tightest_limit() or MemoryLimit(0, 0)
    kinds = [
        KindRow(name, active=len(hosted.active), changing=len(hosted.pending))
        for name, hosted in node.activator.kinds.items()
    ]
    return ActivityReport(
        member_id=node.member.id,
        version=__version__,
        state=cluster.state.value,
        up_s=up_s,
        loop_lag_s=node.heartbeat.loop_lag_s,
        memory_bytes=resident_bytes(),
        memory_limit_bytes=memory.limit_bytes,
        memory_used_bytes=memory.used_bytes,
        evicted=sum(hosted.evicted_count for hosted in node.activator.kinds.values()),
        activations=node.activator.count,
        kinds=sorted(kinds, key=lambda kind: kind.active, reverse=True)[: max(KINDS_MAX, rows_max)],
        **calls._replace(methods=methods[: max(METHODS_MAX, rows_max)])._asdict(),
        running=notable_turns(node.system),
        running_count=node.system.workers.waiting_turns,
        events=events.after(asked.events_after),
        members=len(node.members.members),
        unreachable=sorted(node.members.unreachable)[:UNREACHABLE_MAX],
        storage=trouble_of(cluster.lookup),
        storage_latency_s=renewal_latency_of(cluster.lookup, cluster.provider),
        figures=_figures(cluster),
        topics=_topics(cluster, max(ROWS_MAX, rows_max), asked.containing),
        dead_letters=_dead_letters(cluster),
        takes_commands=cluster.config.operator_drain,
        outdated_kinds=node.plugin(Versioning).contracts.outdated_kinds()[:KINDS_MAX],
    )


def longest_turns(system: ActorSystem) -> list[TurnRow]:
    return _rows_of(system.workers.longest_waiting(TURNS_INSPECTED_MAX), system.clock.now())


def notable_turns(system: ActorSystem) -> list[TurnRow]:
    """The turns that best explain congestion, longest first.

    The longest turns alone may all be victims, because the grain that they wait for can start a new turn every second.
    So this adds turns that await no other grain, and those with the longest mailboxes.
    """
    longest = longest_turns(system)
    causes = [row for row in longest if row.awaits is None and not row.is_reentrant]
    backlogged = _rows_of(longest_lines(system), system.clock.now())
    notable = (*longest[:ROWS_MAX], *causes[:ROWS_MAX], *backlogged)
    found = {(row.kind, row.identity, row.method): row for row in notable}  # a turn may be in several lists
    return sorted(found.values(), key=_age, reverse=True)


def longest_lines(system: ActorSystem) -> list[GrainCell]:
    """The grains with the most queued messages, among those with the oldest turns."""
    looked_at = system.workers.longest_waiting(MAILBOXES_INSPECTED_MAX)
    return nlargest(
        ROWS_MAX, [cell for cell in looked_at if isinstance(cell, GrainCell) and cell.box], key=waiting_count
    )


def _rows_of(running: Iterable[object], now: float) -> list[TurnRow]:
    """A row for each turn of a grain, longest first. Turns of plain actors are skipped."""
    return sorted((row for turn in running if (row := _turn_row(turn, now)) is not None), key=_age, reverse=True)


def _turn_row(running: object, now: float) -> TurnRow | None:
    is_reentrant = False
    if isinstance(running, GrainCell):
        cell = running
        if (held := hold_of(cell)) is not None:
            return _hold_row(cell, held, now)
        method = turn_name(cell)
        began_at = cell.last_used
        awaits = awaited_by(cell)
    elif isinstance(running, Turn):
        cell = running.cell
        method = running.method
        began_at = running.began_at
        awaits = last_awaited(running.calls) or next(iter(awaited_holds(running)), None)
        is_reentrant = blocks_no_call(running)
    else:
        return None
    return TurnRow(
        cell.kind, cell.identity, method, max(0.0, now - began_at), waiting_count(cell), awaits, is_reentrant
    )


def _hold_row(cell: GrainCell, held: Held, now: float) -> TurnRow | None:
    """None for a hold that delays no call, so that a transaction's participants do not crowd out its method."""
    if held.is_own or not (held.calls or cell.box):
        return None
    age_s, holder = max(0.0, now - cell.last_used), next(iter(held.holders), None)
    return TurnRow(cell.kind, cell.identity, TRANSACTION, age_s, waiting_count(cell), holder, is_hold=True)


_age: Final = attrgetter("runs_for_s")


def _topics(cluster: CoreCluster, count: int, containing: str) -> list[TopicRow]:
    topics: list[Any] = []
    for extension in cluster.extensions:
        if busiest := getattr(extension, "busiest", None):
            topics = busiest(count, containing)
            break
    return [TopicRow(topic.topic, len(topic.subscribers), topic.lag, topic.log.retained_count) for topic in topics]


def _dead_letters(cluster: CoreCluster) -> list[DeadLetterSummary]:
    readers = (getattr(extension, "recent_dead_letters", None) for extension in cluster.extensions)
    return [summary for read in readers if read is not None for summary in read()]


def _figures(cluster: CoreCluster) -> dict[str, dict[str, float]]:
    """The numeric fields of each extension's `statistics()`."""
    found = {}
    for extension in cluster.extensions:
        read = getattr(extension, "statistics", None)
        try:
            statistics: object = read() if callable(read) else None
        except Exception:  # noqa: BLE001  it may be stopping, or be application code
            continue
        if is_dataclass(statistics) and not isinstance(statistics, type):
            numbers = {name: value for name, value in asdict(statistics).items() if isinstance(value, int | float)}
            by_clients = numbers.pop("delivered_to_clients", 0)
            if by_clients and "delivered" in numbers:
                numbers["delivered"] += by_clients  # clients send no reports
            found[type(extension).__name__] = numbers
    return found
