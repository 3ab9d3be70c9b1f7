"""Survey: a view of the whole cluster, from one request to each member.

`Survey.look` sends the requests, and `merged` combines the replies. Each member is queried at most once in `FRESH_S`,
however many viewers there are.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import fsum
from typing import Any, Final

import msgspec

from dbgrains.concurrency.tasks import new_task
from dbgrains.errors import AccessDeniedError, DbgrainsError, RequestTimeoutError
from dbgrains.management.client.bottlenecks import LONG_S, Bottleneck, by_age, find_bottlenecks
from dbgrains.management.client.events import EVENTS_MAX, LostMember, SharedEvent, find_lost_members, shared_events
from dbgrains.management.client.shared_response import SharedResponse
from dbgrains.management.member import messages
from dbgrains.management.member.messages import (
    ActivityReport,
    EventRow,
    GrainRow,
    KindRow,
    MethodRow,
    ReportActivity,
    TopicRow,
    TurnRow,
)
from dbgrains.model.dead_letter_summary import DeadLetterSummary
from dbgrains.model.identity import is_system_kind
lazy from dbgrains.management.client.inspector import Inspector
lazy from dbgrains.model.topology import Member

FRESH_S: Final = 1.0

SURVEY_TIMEOUT_S: Final = 0.7
"""The time that a survey waits for replies. A later reply goes into the next survey."""

LATE_RESPONSE_S: Final = 15.0
"""A reply to a request older than this is discarded, and the member is queried again."""

GRAINS_MAX: Final = 10
METHODS_MAX: Final = 200


START_METHODS: Final = ("start", "start_and_wait")
"""The methods of a run's own grain that start the run."""

OVERVIEW: Final = ReportActivity()

type Response = ActivityReport | DbgrainsError


class MemberView(msgspec.Struct, frozen=True, kw_only=True):
    """One member's report on its own status."""

    id: str
    address: str
    labels: dict[str, str]
    state: str = ""
    error: str = ""
    """The reason why the member sent no report."""

    version: str = ""
    up_s: float | None = None
    activations: int = 0
    calls_per_s: float | None = None
    errors_per_s: float | None = None
    loop_lag_s: float | None = None
    memory_bytes: int = 0
    members: int | None = None
    """The number of members in its own list."""

    unreachable: list[str] = []
    storage: str = ""
    """The reason why it cannot activate grains."""

    storage_latency_s: float | None = None
    outdated_kinds: list[str] = []
    """The kinds of which a newer member has another version, as during a rolling upgrade."""

    memory_limit_bytes: int = 0
    """The limit of its container, or else the memory of its host; 0 if unknown."""

    memory_used_bytes: int = 0
    """The usage of all processes that share that limit."""

    evicted: int = 0
    """The grains that it has evicted at a limit since it joined."""

    takes_commands: bool = True


class KindView(msgspec.Struct, frozen=True):
    name: str
    active: int
    changing: int
    members: int
    calls_per_s: float
    errors_per_s: float


class Placed(msgspec.Struct, frozen=True):
    """A row about a grain or topic, with the member that hosts it."""

    member_id: str
    row: GrainRow | TurnRow | TopicRow


class WorkflowView(msgspec.Struct, frozen=True):
    name: str
    starts_per_s: float
    """Starts that did not fail, including those whose key found an existing run."""


class ApplicationView(msgspec.Struct, frozen=True):
    """The application's part of a `ClusterView`. The grains behind queues, topics, limits and runs are internal."""

    internal_kinds: list[str]
    workflows: list[WorkflowView]
    grains: dict[str, int]
    """The number of active grains, by the ID of each member that responded."""

    busiest: list[Placed]
    slowest: list[Placed]
    running: list[Placed]
    """Includes the turns of runs, because they execute the application's workflows."""

    running_count: int


class ClusterView(msgspec.Struct, frozen=True):
    """A snapshot of all members."""

    cluster: str
    at: float
    members: list[MemberView]
    measured_s: float
    """The length of the window for the rates. 0 if sampling has just started."""

    kinds: list[KindView]
    methods: list[MethodRow]
    """The median is the weighted mean of the members' medians. The 99th percentile is the slowest member's."""

    busiest: list[Placed]
    slowest: list[Placed]
    running: list[Placed]
    """Suspended turns: the bottlenecks first, and then the longest."""

    running_count: int
    events: list[SharedEvent]
    """The newest first."""

    figures: dict[str, dict[str, float]]
    topics: list[Placed]
    """The topics with the most lag."""

    dead_letters: list[DeadLetterSummary]
    """The newest first. A topic that has moved may have a summary from each of its members."""

    partial: list[str]
    """The names of the lists that may be truncated, among `kinds`, `methods`, `topics` and `bottlenecks`."""

    lost: list[LostMember]
    """The members that failed in the last few minutes."""

    bottlenecks: list[Bottleneck]
    """The grains that have delayed other grains, or their own callers, for a long time."""

    application: ApplicationView


class Survey:
    """Polls all members, and accumulates their events. `workflows` returns the names of the cluster's workflows."""

    def __init__(
        self, inspector: Inspector, workflows: Callable[[], Sequence[str]] = tuple, asked: ReportActivity = OVERVIEW
    ) -> None:
        self._inspector = inspector
        self._asked = asked
        self._workflows = workflows
        self._events: dict[str, list[EventRow]] = {}
        self._shared_events: list[SharedEvent] = []
        """The merged events of all members. Rebuilt only when new events arrive."""
        self._in_flight: dict[str, tuple[float, asyncio.Task[Response]]] = {}
        """The in-flight request to each member, with its start time."""
        self._view = SharedResponse(self._ask, FRESH_S)
        self._denial: AccessDeniedError | None = None
        """The error of a member that has denied the latest survey, if any."""

    async def look(self) -> ClusterView:
        """Return the current view. Each member sends only the events that this survey does not have yet."""
        return await self._view.get()

    async def look_or_raise(self) -> ClusterView:
        """Like `look`, for a caller that does not show the members' errors. A denial would look like no activity."""
        view = await self.look()
        if self._denial is not None:
            raise self._denial
        return view

    async def _ask(self) -> ClusterView:
        """Request a report from each member, and merge those that arrive within `SURVEY_TIMEOUT_S`.

        A slow member gets no second request. A later survey uses its reply, unless that is too old by then.
        """
        members = self._inspector.members
        listed = {member.id for member in members}
        now = time.monotonic()
        self._in_flight = {
            member_id: (began, task)
            for member_id, (began, task) in self._in_flight.items()
            if member_id in listed and not (task.done() and now - began > LATE_RESPONSE_S)
        }
        asked = {
            member.id: (now, new_task(self._report_of(member)))
            for member in members
            if member.id not in self._in_flight
        }
        self._in_flight |= asked
        if asked:
            await asyncio.wait([task for _, task in asked.values()], timeout=SURVEY_TIMEOUT_S)
        responses = {member: self._take_response(member) for member in members}
        self._record_events(responses)
        self._denial = next(
            (response for response in responses.values() if isinstance(response, AccessDeniedError)), None
        )
        return merged(
            self._inspector.cluster.name, time.time(), responses, self._shared_events, self._workflows(), self._asked
        )

    def _record_events(self, responses: Mapping[Member, object]) -> None:
        """Add the reported events to each member's history. That of departed members is retained, up to a limit."""
        listed = {member.id for member in responses}
        has_new_events = False
        for member, response in responses.items():
            if isinstance(response, ActivityReport) and response.events:
                known = self._events.get(member.id, [])
                self._events[member.id] = [*known, *response.events][-EVENTS_MAX:]
                has_new_events = True
        departed = [member_id for member_id in self._events if member_id not in listed]
        for gone in departed[:-EVENTS_MAX]:
            del self._events[gone]
            has_new_events = True
        if has_new_events:
            self._shared_events = shared_events(self._events)

    def _take_response(self, member: Member) -> Response:
        began, task = self._in_flight[member.id]
        if task.done():
            del self._in_flight[member.id]
            return task.result()
        silent_s = time.monotonic() - began
        return RequestTimeoutError(f"no answer for {silent_s:.1f} s")

    async def _report_of(self, member: Member) -> Response:
        known = self._events.get(member.id)
        asked = msgspec.structs.replace(self._asked, events_after=known[-1].number if known else 0)
        try:
            return await self._inspector.ask(member, asked, ActivityReport)
        except DbgrainsError as error:
            return error


def merged(
    cluster: str,
    at: float,
    responses: dict[Member, Response],
    events: list[SharedEvent],
    workflows: Sequence[str] = (),
    asked: ReportActivity = OVERVIEW,
) -> ClusterView:
    """Combine the members' replies into one view."""
    reports = [response for response in responses.values() if isinstance(response, ActivityReport)]
    figures: dict[str, dict[str, float]] = {}
    for report in reports:
        for name, numbers in report.figures.items():
            totals = figures.setdefault(name, {})
            for figure, value in numbers.items():
                combine = max if (name, figure) == ("Topics", "lag") else sum
                totals[figure] = combine((totals.get(figure, 0), value))
    methods = _methods(reports)
    bottlenecks = find_bottlenecks(
        (row for report in reports for row in report.running), {(row.kind, row.method): row.p50_s for row in methods}
    )
    blockers = [bottleneck for bottleneck in bottlenecks if bottleneck.longest_s > LONG_S]
    methods_max, topics_max = max(METHODS_MAX, asked.rows_max), max(GRAINS_MAX, asked.rows_max)
    topics = [
        (report.member_id, row, (row.name == asked.containing, row.unfinished, row.subscribers))
        for report in reports
        for row in report.topics
    ]

    active_topics = figures.get("Topics", {}).get("topics", 0)

    def is_cut(name: str, usual_max: int) -> bool:
        return any(len(getattr(report, name)) in (usual_max, max(usual_max, asked.rows_max)) for report in reports)

    cut = {
        "kinds": is_cut("kinds", messages.KINDS_MAX),
        "methods": is_cut("methods", messages.METHODS_MAX) or len(methods) > methods_max,
        "topics": len(topics) > topics_max or (is_cut("topics", messages.ROWS_MAX) and len(topics) < active_topics),
        "bottlenecks": len(blockers) > GRAINS_MAX or any(map(_may_omit_long_turns, reports)),
    }
    return ClusterView(
        cluster=cluster,
        at=at,
        members=[_member_view(member, response) for member, response in responses.items()],
        measured_s=max((report.measured_s for report in reports), default=0.0),
        kinds=_kinds(reports, methods),
        methods=sorted(methods, key=lambda row: row.calls_per_s, reverse=True)[:methods_max],
        busiest=_busiest(reports),
        slowest=_slowest(reports),
        running=_running(reports, bottlenecks),
        running_count=sum(report.running_count for report in reports),
        events=events,
        figures=figures,
        topics=_top_rows(topics, topics_max),
        dead_letters=sorted((row for report in reports for row in report.dead_letters), key=lambda row: -row.at),
        partial=[name for name, is_partial in cut.items() if is_partial],
        lost=find_lost_members(events, {member.id for member in responses}, at),
        bottlenecks=blockers[:GRAINS_MAX],
        application=_application(reports, workflows, methods, bottlenecks),
    )


def _application(
    reports: list[ActivityReport], workflows: Sequence[str], methods: list[MethodRow], bottlenecks: list[Bottleneck]
) -> ApplicationView:
    internal = {kind.name for report in reports for kind in report.kinds if is_system_kind(kind.name)} | {*workflows}
    own = [_without_kinds(report, internal) for report in reports]
    starts = [row for row in methods if row.method in START_METHODS]
    return ApplicationView(
        internal_kinds=sorted(internal),
        workflows=[
            WorkflowView(name, sum(row.calls_per_s - row.errors_per_s for row in starts if row.kind == name))
            for name in workflows
        ],
        grains={report.member_id: report.activations for report in own},
        busiest=_busiest(own),
        slowest=_slowest(own),
        running=_running(own, bottlenecks),
        running_count=sum(report.running_count for report in own),
    )


def _without_kinds(report: ActivityReport, internal: set[str]) -> ActivityReport:
    running = [row for row in report.running if not is_system_kind(row.kind)]
    return msgspec.structs.replace(
        report,
        activations=sum(kind.active for kind in report.kinds if kind.name not in internal),
        busiest=[row for row in report.busiest if row.kind not in internal],
        slowest=[row for row in report.slowest if row.kind not in internal],
        running=running,
        running_count=report.running_count - (len(report.running) - len(running)),  # the list may be truncated
    )


def _member_view(member: Member, response: Response) -> MemberView:
    """A view has those fields of the member's report that `MemberView` declares."""
    if isinstance(response, ActivityReport):
        reported = msgspec.structs.asdict(response)
    else:
        reported = {"state": "no answer", "error": str(response)}
    listed = {"id": member.id, "address": member.address, "labels": dict(member.labels)}
    return msgspec.convert(reported | listed, MemberView)


def _methods(reports: list[ActivityReport]) -> list[MethodRow]:
    rows: dict[tuple[str, str], list[MethodRow]] = defaultdict(list)
    for report in reports:
        for row in report.methods:
            rows[row.kind, row.method].append(row)
    return [_merge_method_rows(kind, method, same) for (kind, method), same in rows.items()]


def _merge_method_rows(kind: str, method: str, rows: list[MethodRow]) -> MethodRow:
    """Add up the members' rates. Percentiles cannot be merged exactly, so they are estimates."""
    calls_per_s = sum(row.calls_per_s for row in rows)
    weighted_medians = sum(row.p50_s * row.calls_per_s for row in rows)
    return MethodRow(
        kind,
        method,
        calls_per_s=calls_per_s,
        errors_per_s=sum(row.errors_per_s for row in rows),
        p50_s=weighted_medians / calls_per_s if calls_per_s else 0.0,
        p99_s=max(row.p99_s for row in rows),
        refusals_per_s=sum(row.refusals_per_s for row in rows),
    )


def _kinds(reports: list[ActivityReport], methods: list[MethodRow]) -> list[KindView]:
    rows: dict[str, list[KindRow]] = defaultdict(list)
    for report in reports:
        for kind in report.kinds:
            rows[kind.name].append(kind)
    found = [_kind_view(name, same, [row for row in methods if row.kind == name]) for name, same in rows.items()]
    return sorted(found, key=lambda kind: (-kind.active, kind.name))


def _kind_view(name: str, rows: list[KindRow], methods: list[MethodRow]) -> KindView:
    return KindView(
        name,
        active=sum(row.active for row in rows),
        changing=sum(row.changing for row in rows),
        members=len(rows),
        calls_per_s=fsum(row.calls_per_s for row in methods),
        errors_per_s=fsum(row.errors_per_s for row in methods),
    )


def _may_omit_long_turns(report: ActivityReport) -> bool:
    long_count = sum(row.runs_for_s > LONG_S for row in report.running)
    return long_count >= messages.ROWS_MAX and report.running_count > len(report.running)


def _running(reports: list[ActivityReport], bottlenecks: list[Bottleneck]) -> list[Placed]:
    """The turns to show. A bottleneck comes before the turns that wait for it, even if those are older."""
    ranks = {
        (bottleneck.kind, bottleneck.identity, bottleneck.method): rank for rank, bottleneck in enumerate(bottlenecks)
    }

    def order(placed: Placed) -> tuple[int, tuple[int, str, str]]:
        row: Any = placed.row
        return ranks.get((row.kind, row.identity, row.method), len(ranks)), by_age(row, row.runs_for_s)

    turns = [Placed(report.member_id, row) for report in reports for row in report.running]
    return sorted(turns, key=order)[:GRAINS_MAX]


def _busiest(reports: list[ActivityReport]) -> list[Placed]:
    return _top_rows((report.member_id, row, row.calls_per_s) for report in reports for row in report.busiest)


def _slowest(reports: list[ActivityReport]) -> list[Placed]:
    return _top_rows((report.member_id, row, row.longest_s) for report in reports for row in report.slowest)


def _top_rows(rows: Iterable[tuple[str, GrainRow | TopicRow, Any]], count: int = GRAINS_MAX) -> list[Placed]:
    """The rows with the largest values, with their members."""
    largest = sorted(rows, key=lambda found: found[2], reverse=True)[:count]
    return [Placed(member_id, row) for member_id, row, _ in largest]
