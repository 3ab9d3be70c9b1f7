"""A report has a bounded number of groups, and says when its numbers are lower bounds."""

import asyncio

import pytest

from dbgrains.jobs.queue.group_backlogs import CHUNK, GROUPS_MAX, add_up, count_by_group
from dbgrains.jobs.queue.messages import BacklogReport, GroupBacklog
from dbgrains.jobs.queue.tickets import Flow, Limits, Ticket
from dbgrains.model.identity import ClusterIdentity

NOW_S = 1000
ACME = BacklogReport(5, [GroupBacklog("acme", 5, 30)])


def ticket(group, age_s):
    flow = Flow("jobs", ClusterIdentity("endpoint", "1"), group=group)
    return Ticket(("", ""), 0, (NOW_S - age_s) * 1_000_000, flow, Limits(1, 1, 1), lambda _: None)


async def test_many_groups_hide_neither_the_oldest_nor_the_largest():
    waiting = [ticket("large", 1), *(ticket(str(number), 2) for number in range(2 * CHUNK))]
    waiting += [ticket("large", 0), ticket("old", 900)]

    counting = asyncio.create_task(count_by_group(waiting, NOW_S * 1_000_000, is_partial=False))
    iterations = 0
    while not counting.done():
        await asyncio.sleep(0)
        iterations += 1

    report = counting.result()
    assert (report.groups[0], report.groups[-1]) == (GroupBacklog("old", 1, 900), GroupBacklog("large", 2, 1))
    assert (report.count, len(report.groups)) == (len(waiting), GROUPS_MAX)
    assert iterations >= 6


def test_members_add_up():
    other = BacklogReport(3, [GroupBacklog("small", 1, 60), GroupBacklog("acme", 2, 10)])

    assert add_up([ACME, other]) == BacklogReport(8, [GroupBacklog("small", 1, 60), GroupBacklog("acme", 7, 30)])


@pytest.mark.parametrize(
    "other", [None, BacklogReport(is_partial=True), BacklogReport(9)], ids=["no report", "gaps", "unlisted groups"]
)
def test_sum_is_a_lower_bound(other):
    total = add_up([ACME, other])

    assert (total.groups, total.is_partial) == (ACME.groups, True)
