"""Explanation of a grain that doesn't answer: its record, member and running turn, and the chain of who waits for whom.

`explain` collects the facts. `findings` turns them into sentences, and is a function of them alone.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from dbgrains.activation.call_chain import call_name
from dbgrains.errors import ClusterStateError, DbgrainsError, UnknownMessageTypeError
from dbgrains.management.client.reminders import describe_waiting_jobs
from dbgrains.management.member.messages import ActivationReport, AwaitedRow, ReportActivation, TurnReport
from dbgrains.management.member.operator import FindIdentity, IdentityFound

if TYPE_CHECKING:
    from dbgrains.management.client.inspector import Inspector

GRAINS_MAX: Final = 20

NAME_MAX: Final = 80
"""Characters of a name in a sentence. The views have the whole name."""

_CALLS_GRAIN: Final = re.compile(r"/dbgrains/(actor|cluster|grains|remote)/")
"""Files in which a turn is that waits for its call of a grain."""

LONG_S: Final = 1.0
"""A turn that has been running for longer is worth a sentence about its place."""


class GrainView(msgspec.Struct, frozen=True):
    """All that the cluster tells about one grain."""

    kind: str
    identity: str
    record: IdentityFound = IdentityFound()
    member_id: str = ""
    """The member whose `report` this is."""

    report: ActivationReport | None = None
    error: str = ""
    """Reason why there is no report."""

    @property
    def name(self) -> str:
        return f"{self.kind}/{self.identity}"


class Explanation(msgspec.Struct, frozen=True):
    """The reason why a grain does not answer, or that it does."""

    grains: list[GrainView]
    """The grain, and those that it waits for, directly or not."""

    findings: list[str]
    cycle: list[str]
    """Grains each of which waits for the next, and the last for the first; empty if there is no such cycle."""

    is_stuck: bool
    """True if something keeps the grain from answering now."""


async def explain(inspector: Inspector, kind: str, identity: str) -> Explanation:
    """Find out what a grain does and whom it waits for. Activates nothing.

    ClusterStateError when no member hosts the kind.
    """
    hosted = sorted({name for member in inspector.members for name in member.kinds})
    if kind not in hosted:
        raise ClusterStateError(
            f"no member of cluster {inspector.cluster.name!r} hosts kind {kind!r}; they host: "
            f"{', '.join(hosted) or 'none'}"
        )
    views: dict[tuple[str, str], GrainView] = {}
    waiting = deque([(kind, identity)])
    while waiting and len(views) < GRAINS_MAX:
        name = waiting.popleft()
        if name in views:
            continue
        view = views[name] = await look_at(inspector, *name)
        waiting += [(call.kind, call.identity) for call in awaited_by(view) if call.kind in hosted]
    found = list(views.values())
    cycle = cycle_of(found)
    jobs = await describe_waiting_jobs(inspector.cluster, kind, identity)
    return Explanation(found, findings(found, cycle) + jobs, cycle, is_stuck=is_stuck(found[0]))


async def look_at(inspector: Inspector, kind: str, identity: str) -> GrainView:
    """Ask for the record of a grain, and its owner for the activation."""
    try:
        record = await inspector.ask_any(FindIdentity(kind, identity), IdentityFound)
    except DbgrainsError as error:
        record, trouble = IdentityFound(), f"its record was not found: {error}"
    else:
        trouble = ""
    members = {member.id: member for member in inspector.members}
    if record.member_id and record.member_id not in members:
        return GrainView(kind, identity, record, error="its owner is not among the members")
    # Without a record its start may wait or have failed, on any member that hosts the kind.
    owner = members.get(record.member_id)
    asked = [owner] if owner is not None else [member for member in members.values() if kind in member.kinds]
    answers = await inspector.ask_all(asked, ReportActivation(kind, identity), ActivationReport)
    reports = [(member, answer) for member, answer in answers if isinstance(answer, ActivationReport)]
    reports.sort(key=lambda found: (found[1].state == "not here", not found[1].failure))
    if reports:
        member, report = reports[0]
        return GrainView(kind, identity, record, member.id, report, error=trouble)
    errors = [(member.id, answer) for member, answer in answers if isinstance(answer, DbgrainsError)]
    if errors:
        member_id, first = errors[0]
        text = "it runs an older version" if isinstance(first, UnknownMessageTypeError) else str(first)
        return GrainView(kind, identity, record, member_id, error=f"{member_id} does not tell: {text}")
    return GrainView(kind, identity, record, error=trouble)


def awaited_by(view: GrainView) -> list[AwaitedRow]:
    return [] if view.report is None else [call for turn in view.report.turns for call in turn.awaits if call.kind]


def cycle_of(views: list[GrainView]) -> list[str]:
    """Return the names of grains whose turns wait for each other in a ring; empty if none do."""
    grains = {view.name: view for view in views}
    path: list[tuple[str, int]] = []
    done: set[tuple[str, int]] = set()

    def search(place: tuple[str, int]) -> list[str]:
        if place in path:
            return [name for name, _ in path[path.index(place) :]]
        if place in done:
            return []
        path.append(place)
        name, number = place
        for other in _turns_awaited_by(grains[name], number, grains):
            if found := search(other):
                return found
        done.add(path.pop())
        return []

    places = ((view.name, number) for view in views for number in range(len(_turns(view))))
    return next((found for place in places if (found := search(place))), [])


def _turns_awaited_by(view: GrainView, number: int, grains: Mapping[str, GrainView]) -> Iterator[tuple[str, int]]:
    """The turns, by the names of their grains and their numbers, that have to end before a turn can go on."""
    turn = _turns(view)[number]
    caller = call_name(view.kind, view.identity, turn.method)
    for call in turn.awaits:
        name = f"{call.kind}/{call.identity}"
        if not call.kind or name not in grains:
            continue
        turns = _turns(grains[name])
        # A call that runs beside other turns waits for none of them, and one in the mailbox for any.
        running = [
            place for place, one in enumerate(turns) if one.method == call.method and one.callers[-1:] == [caller]
        ]
        yield from ((name, place) for place in running or range(len(turns)))


def _turns(view: GrainView) -> list[TurnReport]:
    return [] if view.report is None else view.report.turns


def is_stuck(view: GrainView) -> bool:
    """True if a call to this grain would not be answered now."""
    report = view.report
    if report is None:
        return bool(view.error)
    if report.state == "not here":
        return bool(report.failure or report.storage or view.record.live)
    if report.state == "running":
        return any(turn.runs_for_s > LONG_S and not turn.is_reentrant for turn in report.turns)
    return report.state != "idle"


def findings(views: list[GrainView], cycle: list[str]) -> list[str]:
    """Say in sentences what the views show, beginning with the first grain."""
    found = [sentence.rstrip() for view in views for sentence in _about(view)]
    if cycle:
        found.append(f"These wait for each other, and none can go on: {' -> '.join([*cycle, cycle[0]])}.")
    return found


def _about(view: GrainView) -> list[str]:
    report, record, name = view.report, view.record, _short(view.name)
    if record.member_id and not record.live and (report is None or report.state == "not here"):
        return [f"{name} was on {record.member_id}, whose lease has run out: the next call activates it elsewhere."]
    if report is None:
        where = f" It is recorded on {record.member_id}, and no other member can have it before that lease ends."
        return [f"{name}: {view.error or 'nothing is known'}.{where if record.live else ''}"]
    place = f"on {view.member_id}"
    match report.state:
        case "not here" if report.failure:
            return [f"{name} could not start {place} a moment ago: {report.failure}"]
        case "not here" if report.storage:
            return [f"{name} is not active, and no grain can start now: {report.storage}."]
        case "not here" if record.live:
            return [f"{name} is recorded {place} and not active there: it is just starting or ending."]
        case "not here":
            return [f"{name} is not active: the next call activates it."]
        case "waiting for its grant":
            why = f": {report.storage}" if report.storage else ""
            return [f"{name} waits {place} for permission to start{why}. {_waiting(report)}"]
        case "suspended":
            return [f"{name} stands still {place}: its member could not renew its lease in time. {_waiting(report)}"]
        case "failed":
            return [f"{name} has failed {place}, and its supervisor has not decided what follows. {_waiting(report)}"]
        case "ready":
            return [f"{name} is about to run {place}: other grains of the member come first. {_waiting(report)}"]
        case "idle":
            return [f"{name} is idle {place}: it answers."]
    if not report.turns:
        return [f"{name} is {report.state} {place}. {_waiting(report)}"]
    waiting = _waiting(report) and f"{_waiting(report)} "
    return [
        f"{name} {_doing(turn)} {place}{', without blocking other calls' if turn.is_reentrant else ''}. "
        f"{waiting if turn is report.turns[0] else ''}{_reason(turn)}"
        for turn in report.turns
    ]


def _doing(turn: TurnReport) -> str:
    return f"has been running {turn.method} for {duration(turn.runs_for_s)}"


def duration(seconds: float) -> str:
    """Format a duration: 3.2 s, 35 s, 4 min, 5 h, 2 d."""
    for size, unit in ((86_400, "d"), (3600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.1f} s" if seconds < 9.95 else f"{seconds:.0f} s"


def _reason(turn: TurnReport) -> str:
    """The calls and the line of code for which a turn waits. The line comes last: a full stop would look like code."""
    called = ", ".join(
        _short(f"{call.kind}/{call.identity}") + (f".{call.method}" if call.method else "") for call in turn.awaits
    )
    if called and (not turn.stack or _CALLS_GRAIN.search(turn.stack[-1].file)):
        return f"It waits for {called}."
    if not turn.stack:
        return "It waits for no grain."
    frame = next((frame for frame in reversed(turn.stack) if not frame.is_library), turn.stack[-1])
    # It may have asked in a task of its own, and wait for something else.
    begins = f"It has asked {called}, and is" if called else "It waits for no grain, but"
    return f"{begins} in {frame.function}, line {frame.line} of {frame.file}: {frame.code}"


def _waiting(report: ActivationReport) -> str:
    count = report.waiting_count
    return "" if not count else f"{count} message{'s wait' if count > 1 else ' waits'} for it."


def _short(name: str) -> str:
    return name if len(name) <= NAME_MAX else f"{name[:NAME_MAX]}…"
