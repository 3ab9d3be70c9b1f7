"""`dbgrains top`: show live cluster activity until Ctrl-C."""

import asyncio
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Final, NoReturn

import msgspec
import typer
from rich.console import Group
from rich.live import Live

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, inspects_cluster
from dbgrains.cli.output import (
    EXIT_GOOD,
    EXIT_PROBLEM_FOUND,
    FittingTable,
    carry_out,
    console,
    counted,
    plain,
    short_id,
    show_json,
    table,
)  # fmt: skip
from dbgrains.errors import DbgrainsError
from dbgrains.extensions.eviction.usage import NEAR_FRACTION
from dbgrains.management.client.bottlenecks import Bottleneck
from dbgrains.management.client.events import LostMember
from dbgrains.management.client.explanation import duration
from dbgrains.management.client.shared_response import SharedResponse
from dbgrains.management.client.survey import ClusterView, MemberView, Survey
from dbgrains.model.identity import is_system_kind
from dbgrains.workflows.listing.search import Counts
from dbgrains.workflows.operations.client import ALARMS, PROBLEM_STATES, RunInspector

FIRST_RATES_S: Final = 2.2
"""Delay until members can report rates. The first query starts the measurement."""

COUNTS_FRESH_S: Final = 5.0

ROWS: Final = 10

TABLE_FRAME_LINES: Final = 5

MEMBER_ROWS_MIN: Final = 3

RESERVED_LINES: Final = 32
"""Terminal lines set aside for titles, borders, turns and methods. Alerts, workflows and members share the rest."""


@inspects_cluster()
def top(
    address: Address,
    interval: Annotated[float, typer.Option(metavar="S", min=1.0, max=60.0, help="Refresh interval in seconds.")] = 2.0,
    as_json: AsJson = False,
) -> None:
    """Show live activity: call and error rates, the longest-running turns and the busiest methods.

    Refreshes until Ctrl-C on a terminal, and prints once otherwise. Only --json includes the internal kinds.
    Exits with 1 if a member does not respond.
    """
    is_live = console().is_terminal and not as_json
    view, counts = carry_out(
        lambda: _watch(address, interval) if is_live else _look(address, counts_runs=not as_json), as_json=as_json
    )
    if as_json:
        show_json(msgspec.to_builtins(view))
    elif not is_live:
        console().print(tables(view, None, counts))
    sys.exit(
        EXIT_GOOD
        if view.members and all(member.state != "no answer" for member in view.members)
        else EXIT_PROBLEM_FOUND
    )


async def _look(address: Address, *, counts_runs: bool) -> tuple[ClusterView, Mapping[str, Counts]]:
    async with observing(address) as observer:
        runs = RunInspector(observer.cluster, observer.timeout_s)
        survey = Survey(observer, runs.workflows)
        await survey.look()
        await asyncio.sleep(FIRST_RATES_S)
        view = await survey.look()
        if counts_runs:
            with suppress(DbgrainsError):  # only the counts need the database
                return view, await runs.counts(PROBLEM_STATES)
        return view, {}


async def _watch(address: Address, interval_s: float) -> NoReturn:
    async with observing(address) as observer:
        runs = RunInspector(observer.cluster, observer.timeout_s)
        survey = Survey(observer, runs.workflows)
        counts = SharedResponse(partial(runs.counts, PROBLEM_STATES), COUNTS_FRESH_S)
        with Live(console=console(), screen=True, auto_refresh=False) as live:
            while True:
                view = await survey.look()
                live.update(tables(view, live.console.height, counts.latest), refresh=True)
                await asyncio.sleep(interval_s)


def tables(view: ClusterView, height: int | None, run_counts: Mapping[str, Counts] | None = None) -> Group:
    """Render the alerts and tables for a terminal of `height` lines. None shows all members."""
    news = [*_versions(view), *map(_lost, view.lost[:ROWS]), *map(_bottleneck, view.bottlenecks[:ROWS])]
    below, used_lines = [_running(view), _methods(view)], RESERVED_LINES + len(news)
    if workflows := view.application.workflows:
        below.append(_workflows(view, run_counts or {}))
        used_lines += TABLE_FRAME_LINES + len(workflows[:ROWS])
    rows = None if height is None else max(MEMBER_ROWS_MIN, height - used_lines)
    return Group(*(plain(line) for line in news), _members(view, rows), *below)


def _versions(view: ClusterView) -> list[str]:
    """Describe the progress of a rolling upgrade. Empty if all members have the same version."""
    older = [member for member in view.members if member.outdated_kinds]
    if not older:
        return []
    kinds = sorted({"dbgrains" if is_system_kind(kind) else kind for member in older for kind in member.outdated_kinds})
    what = ", ".join(kinds[:3]) + (" and others" if len(kinds) > 3 else "")
    names = ", ".join(short_id(member.id) for member in older[:ROWS]) + (", ..." if len(older) > ROWS else "")
    count = f"{len(older)} of {counted(len(view.members), 'member')}"
    return [f"mixed versions: {count} run an earlier deployment of {what}: {names}"]


def _lost(member: LostMember) -> str:
    when = time.strftime("%H:%M:%S", time.localtime(member.at))
    return f"{short_id(member.id)} failed at {when}: {member.reason}"


def _bottleneck(bottleneck: Bottleneck) -> str:
    does = (
        ""
        if bottleneck.runs_for_s is None
        else f" has been running {bottleneck.method} for {duration(bottleneck.runs_for_s)}"
    )
    victim = (
        "" if bottleneck.victim is None else f", {bottleneck.victim.kind}/{bottleneck.victim.identity:.60} among them"
    )
    return f"{bottleneck.kind}/{bottleneck.identity:.60}{does}; waiting for it: {bottleneck.waiting:,}{victim}"


def _members(view: ClusterView, rows: int | None) -> FittingTable:
    calls = sum(member.calls_per_s or 0.0 for member in view.members)
    grains = sum(view.application.grains.values())
    calls_text = f"{calls:,.0f}" if view.measured_s else "…"
    title = f"{view.cluster}: {counted(len(view.members), 'member')}, {counted(grains, 'grain')}, {calls_text} calls/s"
    found = table(
        title, "member", "state", "?>uptime", ">grains", ">calls/s", ">errors/s", "?>lag", "?>memory", "problem"
    )
    ordered = sorted(view.members, key=lambda member: (not trouble_of(member), -(member.calls_per_s or 0.0)))
    for member in ordered[:rows]:
        found.add_row(
            short_id(member.id),
            member.state,
            "" if member.up_s is None else duration(member.up_s),
            f"{view.application.grains.get(member.id, 0):,}",
            rate(member.calls_per_s) if view.measured_s else "…",
            rate(member.errors_per_s) if view.measured_s else "…",
            "" if member.loop_lag_s is None else f"{member.loop_lag_s * 1000:.0f} ms",
            _memory(member),
            trouble_of(member),
        )
    if rows is not None and len(ordered) > rows:
        found.add_row(f"and {len(ordered) - rows} more")
    return found


def trouble_of(member: MemberView) -> str:
    if member.error:
        return member.error
    if member.unreachable:
        return f"cannot reach {', '.join(map(short_id, member.unreachable[:3]))}"
    return member.storage or _capacity_trouble(member)


def _capacity_trouble(member: MemberView) -> str:
    found = []
    if (ratio := _memory_ratio(member)) >= NEAR_FRACTION:
        found.append(f"memory at {ratio:.0%} of {member.memory_limit_bytes / 2**20:,.0f} MB")
    if member.evicted:
        found.append(f"{counted(member.evicted, 'grain')} evicted")
    return ", ".join(found)


def _memory(member: MemberView) -> str:
    """The size of the process, and how full its container or host is."""
    size = f"{member.memory_bytes / 2**20:,.0f} MB" if member.memory_bytes else ""
    return f"{size} ({_memory_ratio(member):.0%})" if member.memory_limit_bytes else size


def _memory_ratio(member: MemberView) -> float:
    return member.memory_used_bytes / max(1, member.memory_limit_bytes)


def _running(view: ClusterView) -> FittingTable:
    application = view.application
    found = table(
        f"{counted(application.running_count, 'turn')} in progress", "grain", "method", ">running", ">queued", "member"
    )
    for placed in application.running[:ROWS]:
        turn: Any = placed.row
        name = f"{turn.kind}/{turn.identity:.60}"
        method = "(workflow)" if turn.kind in application.internal_kinds else turn.method
        found.add_row(name, method, duration(turn.runs_for_s), f"{turn.waiting:,}", short_id(placed.member_id))
    return found


def _methods(view: ClusterView) -> FittingTable:
    title = "busiest methods" if view.measured_s else "busiest methods: collecting data"
    found = table(title, "method", ">calls/s", ">errors/s", "?>rejected/s", ">p50", ">p99")
    methods = [row for row in view.methods if row.errors_per_s or row.kind not in view.application.internal_kinds]
    for row in methods[:ROWS]:
        rates = (rate(row.calls_per_s), rate(row.errors_per_s), rate(row.refusals_per_s))
        p50, p99 = f"{row.p50_s * 1000:,.1f} ms", f"{row.p99_s * 1000:,.1f} ms"
        found.add_row(f"{row.kind}.{row.method}", *rates, p50, p99)
    return found


def _workflows(view: ClusterView, run_counts: Mapping[str, Counts]) -> FittingTable:
    def problems(name: str) -> str:
        counts = run_counts.get(name, {})
        return ", ".join(f"{counts[state]:,} {state}" for state in ALARMS if counts.get(state))

    found = table("workflows", "workflow", ">starts/s", ">declined runs", "problem")
    for workflow in sorted(view.application.workflows, key=lambda row: (not problems(row.name), -row.starts_per_s))[
        :ROWS
    ]:
        declined = f"{run_counts[workflow.name]['declined']:,}" if workflow.name in run_counts else "…"
        found.add_row(
            workflow.name, rate(workflow.starts_per_s) if view.measured_s else "…", declined, problems(workflow.name)
        )
    return found


def rate(per_s: float | None) -> str:
    """Format a rate, or return "" if it is unknown."""
    if per_s is None:
        return ""
    return f"{per_s:,.1f}" if 0 < per_s < 10 else f"{per_s:,.0f}"
