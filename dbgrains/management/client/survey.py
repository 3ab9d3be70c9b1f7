"""Survey: what a whole cluster does, from one question to each member.

`Survey.look` asks, and `merged` puts the answers together. However many look at the same time, each member is asked
once in `FRESH_S`.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec

from dbgrains.errors import DbgrainsError, RequestTimeoutError, UnknownMessageTypeError
from dbgrains.management.client.bottlenecks import LONG_S, Bottleneck, by_age, find_bottlenecks
from dbgrains.management.client.lost_members import LostMember, find_lost_members
from dbgrains.management.client.shared_answer import SharedAnswer
from dbgrains.management.member.messages import (
    ActivityReport,
    EventRow,
    GrainRow,
    MethodRow,
    ReportActivity,
    TopicRow,
    TurnRow,
)
from dbgrains.management.member.operator import DescribeMember, MemberDescription
from dbgrains.util.tasks import new_task

if TYPE_CHECKING:
    from dbgrains.management.client.inspector import Inspector
    from dbgrains.model.topology import Member

FRESH_S: Final = 1.0

LOOK_S: Final = 0.7
"""Longest time that a look takes. What a slow member answers later is in the next one."""

LATE_ANSWER_S: Final = 15.0
"""Age of a question whose late answer is not shown any more. The member is asked again instead."""

GRAINS_MAX: Final = 10
METHODS_MAX: Final = 200

EVENTS_MAX: Final = 300

SAME_EVENT_S: Final = 60.0
"""Members that tell of the same event within this time mean one event."""


TELLERS_MAX: Final = 3
"""Names of members with one event. All names of 100 members were most of what the page loaded."""


Answer: TypeAlias = ActivityReport | MemberDescription | DbgrainsError


class MemberView(msgspec.Struct, frozen=True, kw_only=True):
    """One member, as it describes itself."""

    id: str
    address: str
    labels: dict[str, str]
    state: str = ""
    error: str = ""
    """Reason why it has told nothing, or less than others."""

    version: str = ""
    up_s: float | None = None
    activations: int = 0
    calls_per_s: float | None = None
    errors_per_s: float | None = None
    loop_lag_s: float | None = None
    memory_bytes: int = 0
    members: int | None = None
    """Number of members that it knows itself."""

    unreachable: list[str] = []
    storage: str = ""
    """Reason why no new grains can start there."""

    storage_latency_s: float | None = None
    outdated_kinds: list[str] = []
    """Kinds of which a member that was started later has another version: a deployment is under way."""


class KindView(msgspec.Struct, frozen=True):
    name: str
    active: int
    changing: int
    members: int
    calls_per_s: float
    errors_per_s: float


class Placed(msgspec.Struct, frozen=True):
    """Row about a grain or topic, with its member."""

    member_id: str
    row: GrainRow | TurnRow | TopicRow


class SharedEvent(msgspec.Struct, frozen=True):
    """Event of which one or more members tell."""

    at: float
    what: str
    about: str
    text: str
    times: int
    told_by: list[str]
    """The first members that tell of it, `TELLERS_MAX` at most."""

    tellers: int = 1


class ClusterView(msgspec.Struct, frozen=True):
    """All members together, at one moment."""

    cluster: str
    at: float
    members: list[MemberView]
    measured_s: float
    """Time to which the rates refer; 0 while the measurement has just begun."""

    kinds: list[KindView]
    methods: list[MethodRow]
    """The median is the mean of the members' medians, the 99th percentile that of the slowest member."""

    busiest: list[Placed]
    slowest: list[Placed]
    running: list[Placed]
    """Turns that wait: first those for which others wait, then the longest."""

    running_count: int
    events: list[SharedEvent]
    """The newest first."""

    figures: dict[str, dict[str, float]]
    topics: list[Placed]
    """The topics with the most unfinished messages."""

    lost: list[LostMember]
    """Members that went without leaving, a few minutes ago at most."""

    bottlenecks: list[Bottleneck]
    """The grains that others have been waiting for, or their own callers, for long."""


class Survey:
    """Looks at the whole cluster, again and again."""

    def __init__(self, inspector: Inspector) -> None:
        self._inspector = inspector
        self._events: dict[str, list[EventRow]] = {}
        self._shared_events: list[SharedEvent] = []
        """Events of all members in one list. It is made again only when there are new ones."""
        self._asked: dict[str, tuple[float, asyncio.Task[Answer]]] = {}
        """Questions under way by member, with their beginning."""
        self._view = SharedAnswer(self._ask, FRESH_S)

    async def look(self) -> ClusterView:
        """Ask all members. Each gets the number of its last event that is known here, and tells only later ones."""
        return await self._view.get()

    async def _ask(self) -> ClusterView:
        members = self._inspector.members
        listed = {member.id for member in members}
        now = time.monotonic()
        self._asked = {
            member_id: (began, task)
            for member_id, (began, task) in self._asked.items()
            if member_id in listed and not (task.done() and now - began > LATE_ANSWER_S)
        }
        asked = {
            member.id: (now, new_task(self._report_of(member))) for member in members if member.id not in self._asked
        }
        self._asked |= asked
        if asked:
            await asyncio.wait([task for _, task in asked.values()], timeout=LOOK_S)
        answers = {member: self._answer_of(member) for member in members}
        has_news = False
        for member, answer in answers.items():
            if isinstance(answer, ActivityReport) and answer.events:
                known = self._events.get(member.id, [])
                self._events[member.id] = [*known, *answer.events][-EVENTS_MAX:]
                has_news = True
        for gone in [member_id for member_id in self._events if member_id not in listed][:-EVENTS_MAX]:
            del self._events[gone]
            has_news = True
        if has_news:
            self._shared_events = shared_events(self._events)
        return merged(self._inspector.cluster.name, time.time(), answers, self._shared_events)

    def _answer_of(self, member: Member) -> Answer:
        began, task = self._asked[member.id]
        if task.done():
            del self._asked[member.id]
            return task.result()
        silent_s = time.monotonic() - began
        return RequestTimeoutError(f"no answer for {silent_s:.1f} s")

    async def _report_of(self, member: Member) -> Answer:
        known = self._events.get(member.id)
        asked = ReportActivity(events_after=known[-1].number if known else 0)
        try:
            return await self._inspector.ask(member, asked, ActivityReport)
        except UnknownMessageTypeError:
            pass
        except DbgrainsError as error:
            return error
        try:
            return await self._inspector.ask(member, DescribeMember(), MemberDescription)
        except DbgrainsError as error:
            return error


def merged(
    cluster: str,
    at: float,
    answers: dict[Member, Answer],
    events: list[SharedEvent],
) -> ClusterView:
    """Put the answers of the members together."""
    reports = [answer for answer in answers.values() if isinstance(answer, ActivityReport)]
    figures: dict[str, Counter[str]] = defaultdict(Counter)
    for report in reports:
        for name, numbers in report.figures.items():
            for figure, value in numbers.items():
                figures[name][figure] += value  # type: ignore[assignment]  # a Counter of floats
    methods = _methods(reports)
    bottlenecks = find_bottlenecks(
        (row for report in reports for row in report.running), {(row.kind, row.method): row.p50_s for row in methods}
    )
    return ClusterView(
        cluster=cluster,
        at=at,
        members=[_member_view(member, answer) for member, answer in answers.items()],
        measured_s=max((report.measured_s for report in reports), default=0.0),
        kinds=_kinds(answers.values(), methods),
        methods=sorted(methods, key=lambda row: row.calls_per_s, reverse=True)[:METHODS_MAX],
        busiest=_placed((r.member_id, row, row.calls_per_s) for r in reports for row in r.busiest),
        slowest=_placed((r.member_id, row, row.longest_s) for r in reports for row in r.slowest),
        running=_running(reports, bottlenecks),
        running_count=sum(report.running_count for report in reports),
        events=events,
        figures={name: dict(numbers) for name, numbers in figures.items()},
        topics=_placed((r.member_id, row, (row.unfinished, row.subscribers)) for r in reports for row in r.topics),
        lost=find_lost_members(events, {member.id for member in answers}, at),
        bottlenecks=[one for one in bottlenecks if one.longest_s > LONG_S][:GRAINS_MAX],
    )


def shared_events(events: dict[str, list[EventRow]]) -> list[SharedEvent]:
    """Put the events of all members into one list, the newest first. What several tell of is in it once."""
    found: dict[tuple[str, str], tuple[EventRow, dict[str, None]]] = {}
    done: list[tuple[EventRow, dict[str, None]]] = []
    told = [(event, teller) for teller, rows in events.items() for event in rows]
    for event, teller in sorted(told, key=lambda pair: pair[0].at):
        key = (event.what, event.about)
        before = found.get(key)
        if before is None or event.at - before[0].at > SAME_EVENT_S or teller in before[1]:
            found[key] = event, {teller: None}
            done.append(found[key])
        else:
            before[1][teller] = None
    return [
        SharedEvent(
            event.at, event.what, event.about, event.text, event.times, list(tellers)[:TELLERS_MAX], len(tellers)
        )
        for event, tellers in reversed(done[-EVENTS_MAX:])
    ]


def _member_view(member: Member, answer: Answer) -> MemberView:
    match answer:
        case ActivityReport():
            return MemberView(
                id=member.id,
                address=member.address,
                labels=dict(member.labels),
                state=answer.state,
                version=answer.version,
                up_s=answer.up_s,
                activations=answer.activations,
                calls_per_s=answer.calls_per_s,
                errors_per_s=answer.errors_per_s,
                loop_lag_s=answer.loop_lag_s,
                memory_bytes=answer.memory_bytes,
                members=answer.members,
                unreachable=answer.unreachable,
                storage=answer.storage,
                storage_latency_s=answer.storage_latency_s,
                outdated_kinds=answer.outdated_kinds,
            )
        case MemberDescription():
            return MemberView(
                id=member.id,
                address=member.address,
                labels=dict(member.labels),
                state=answer.state,
                error="runs an older version, which tells no more",
                up_s=answer.up_s,
                activations=sum(answer.activations.values()),
            )
        case error:
            return MemberView(
                id=member.id, address=member.address, labels=dict(member.labels), state="no answer", error=str(error)
            )


def _methods(reports: list[ActivityReport]) -> list[MethodRow]:
    rows: dict[tuple[str, str], list[MethodRow]] = defaultdict(list)
    for report in reports:
        for row in report.methods:
            rows[row.kind, row.method].append(row)
    return [
        MethodRow(
            kind,
            method,
            (calls_per_s := sum(row.calls_per_s for row in same)),
            sum(row.errors_per_s for row in same),
            sum(row.p50_s * row.calls_per_s for row in same) / calls_per_s if calls_per_s else 0.0,
            max(row.p99_s for row in same),
            sum(row.refusals_per_s for row in same),
        )
        for (kind, method), same in rows.items()
    ]


def _kinds(answers: Iterable[Answer], methods: list[MethodRow]) -> list[KindView]:
    active: Counter[str] = Counter()
    changing: Counter[str] = Counter()
    members: Counter[str] = Counter()
    for answer in answers:
        if isinstance(answer, ActivityReport):
            hosted = {kind.name: kind.active for kind in answer.kinds}
            changing.update({kind.name: kind.changing for kind in answer.kinds})
        elif isinstance(answer, MemberDescription):
            hosted = answer.activations
        else:
            continue
        active.update(hosted)
        members.update(hosted.keys())
    calls: dict[str, float] = defaultdict(float)
    errors: dict[str, float] = defaultdict(float)
    for row in methods:
        calls[row.kind] += row.calls_per_s
        errors[row.kind] += row.errors_per_s
    found = [KindView(name, active[name], changing[name], members[name], calls[name], errors[name]) for name in members]
    return sorted(found, key=lambda kind: (-kind.active, kind.name))


def _running(reports: list[ActivityReport], bottlenecks: list[Bottleneck]) -> list[Placed]:
    """The turns to show. Victims of a bottleneck come after it, however long they have been waiting."""
    places = {(one.kind, one.identity, one.method): place for place, one in enumerate(bottlenecks)}

    def order(placed: Placed) -> tuple[int, tuple[int, str, str]]:
        row: Any = placed.row
        return places.get((row.kind, row.identity, row.method), len(places)), by_age(row, row.runs_for_s)

    return sorted((Placed(report.member_id, row) for report in reports for row in report.running), key=order)[
        :GRAINS_MAX
    ]


def _placed(rows: Iterable[tuple[str, GrainRow | TopicRow, Any]]) -> list[Placed]:
    """The rows with the largest values, with their members."""
    largest = sorted(rows, key=lambda found: found[2], reverse=True)[:GRAINS_MAX]
    return [Placed(member_id, row) for member_id, row, _ in largest]
