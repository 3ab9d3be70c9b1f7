"""Counts a backlog by group, and selects the groups to report. There can be as many groups as tickets."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from heapq import nsmallest
from itertools import batched
from typing import Final

from dbgrains.jobs.queue.messages import BacklogReport, GroupBacklog
from dbgrains.jobs.queue.tickets import Ticket
from dbgrains.jobs.reminders.schedule import SECOND_US

GROUPS_MAX: Final = 100
"""The groups in one report."""

CHUNK: Final = 2000
"""The tickets or groups in one event-loop iteration, which then takes about a millisecond."""


async def count_by_group(waiting: Sequence[Ticket], now_us: int, *, is_partial: bool) -> BacklogReport:
    counts: dict[str, int] = {}
    oldest_us: dict[str, int] = {}
    for tickets in batched(waiting, CHUNK, strict=False):
        for ticket in tickets:
            group = ticket.flow.group
            counts[group] = counts.get(group, 0) + 1
            oldest_us[group] = min(oldest_us.get(group, now_us), ticket.at_us)
        await asyncio.sleep(0)
    worst: list[GroupBacklog] = []
    for groups in batched(counts, CHUNK, strict=False):
        worst += (GroupBacklog(group, counts[group], (now_us - oldest_us[group]) // SECOND_US) for group in groups)
        worst = oldest_and_largest(worst, GROUPS_MAX)
        await asyncio.sleep(0)
    return BacklogReport(len(waiting), worst, is_partial)


def add_up(reports: Sequence[BacklogReport | None]) -> BacklogReport:
    """The backlog of several members. None represents a member that has not reported its own."""
    known = [report for report in reports if report is not None]
    counts, ages_s = Counter[str](), Counter[str]()
    for backlog in (reported for report in known for reported in report.groups):
        counts[backlog.group] += backlog.count
        ages_s[backlog.group] = max(ages_s[backlog.group], backlog.age_s)
    groups = [GroupBacklog(group, count, ages_s[group]) for group, count in counts.items()]
    # One member may have omitted its part of a group that another has listed.
    may_lack_parts = len(known) > 1 and any(report.unlisted for report in known)
    is_partial = may_lack_parts or len(known) < len(reports) or any(report.is_partial for report in known)
    return BacklogReport(sum(report.count for report in known), oldest_and_largest(groups, GROUPS_MAX), is_partial)


def oldest_and_largest(groups: Iterable[GroupBacklog], limit: int) -> list[GroupBacklog]:
    """Up to `limit` groups, oldest first. Half are chosen by age, so that large groups cannot hide a small one."""
    by_age = sorted(groups, key=lambda backlog: (-backlog.age_s, -backlog.count, backlog.group))
    oldest, others = by_age[: limit // 2], by_age[limit // 2 :]
    largest = nsmallest(limit - len(oldest), range(len(others)), key=lambda index: -others[index].count)
    return oldest + [others[index] for index in sorted(largest)]
