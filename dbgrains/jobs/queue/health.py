"""JobHealth: the jobs and reminders that need an operator, for metrics, `dbgrains doctor` and the dashboard.

Each member reports on its own queues, so the reports of all members add up. A report is made only on demand, is cached,
and reads a bounded number of pages however many jobs are stored. A queue is ordered by the next attempt, so everything
that is late or being retried is near its head. Counts are lower bounds if the pages do not cover that part.
The report also has the age of the backlog, in whole seconds, which the head of a queue shows however long it is.
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import DbgrainsError
from dbgrains.jobs.queue.calls import receiver_of
from dbgrains.jobs.queue.grain import QueueActor
from dbgrains.jobs.queue.messages import QUEUE_KIND, JobProblem, JobProblems, ReminderRow
from dbgrains.jobs.queue.rules import PAUSE_MAX_S
from dbgrains.jobs.queue.sending import jobs_max_of
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.model.identity import ClusterIdentity

if TYPE_CHECKING:
    from dbgrains.jobs.queue.runtime import ReminderRuntime
    from dbgrains.jobs.queue.store import StoredReminder

OVERDUE_S: Final = 60
"""Delay after which a job that is not running is overdue. It is longer than the failover of a member."""

CACHE_S: Final = 15.0

PAGES_MAX: Final = 4
"""Pages of pending entries that a report reads from one queue. It reads one page of failed entries."""

EXAMPLES_MAX: Final = 20

_BACKOFF_MAX_US: Final = round(1.25 * PAUSE_MAX_S * SECOND_US)
"""The longest backoff with its jitter. No entry that is being retried comes after one that is due later than this."""

_NO_METHOD: Final = re.compile(r"kind '.*' has no method|no member hosts kind")
"""Matches the stored error of such a job. An entry stores no error type, only this text."""


class JobHealth:
    """Finds the failed and overdue jobs and reminders in this member's queues. A *queue* is a partition of the stored
    entries, whose actor calls each entry's grain when it is due.
    """

    def __init__(
        self, reminders: ReminderRuntime, tasks: TaskSet, row_of: Callable[[StoredReminder], ReminderRow]
    ) -> None:
        self._reminders, self._tasks, self._row_of = reminders, tasks, row_of
        self._report: JobProblems | None = None
        self._expires_at = -inf
        self._lock = asyncio.Lock()

    def latest(self) -> JobProblems | None:
        """The last report, without waiting. Starts a refresh if it has expired. None if there is none yet."""
        if self._has_expired and not self._lock.locked():
            self._tasks.spawn(self._refresh(), "dbgrains job health")
        return self._report

    async def report(self) -> JobProblems:
        """A report that is at most `CACHE_S` old."""
        async with self._lock:
            if self._report is None or self._has_expired:
                self._report = await self._collect()
                self._expires_at = self._reminders.cluster.system.now() + CACHE_S
            return self._report

    @property
    def _has_expired(self) -> bool:
        return self._reminders.cluster.system.now() >= self._expires_at

    async def _refresh(self) -> None:
        with suppress(DbgrainsError):  # the database is unavailable, which other metrics show
            await self.report()

    async def _collect(self) -> JobProblems:
        """Count the entries with each problem, and find the backlog's age: the longest wait of due work to start."""
        report = JobProblems({one.value: 0 for one in JobProblem}, {one.value: [] for one in JobProblem}, 0.0)
        for workflow in self._reminders.workflows.values():  # its steps may wait for a slot
            report.include_backlog(int(workflow.longest_wait_s()))
        async for row in self._not_running(report):
            problem = self._problem_of(row)
            # An entry that has failed is late because of its error, which says nothing about the member's capacity.
            awaits_first_attempt = problem in (None, JobProblem.OVERDUE) and not row.failures
            if awaits_first_attempt:
                report.include_backlog((self._reminders.store.now_us - row.due_us) // SECOND_US)
            if problem is not None:
                report.counts[problem] += 1
                if report.counts[problem] <= EXAMPLES_MAX:
                    report.examples[problem].append(row)
        return report

    async def _not_running(self, report: JobProblems) -> AsyncIterator[ReminderRow]:
        """The entries of this member's queues, except for running jobs: a job is not overdue just because it is slow.

        A queue only knows that it has sent a job. The job may still wait at its receiver, because a member runs at most
        `jobs_max` jobs of a kind concurrently. So estimate: with `jobs_max=10` on 3 members, the 30 oldest jobs in
        flight count as running, and the others as waiting.
        """
        cluster = self._reminders.cluster
        in_flight: defaultdict[str, list[ReminderRow]] = defaultdict(list)
        for queue in range(self._reminders.store.queues):
            if not await self._owns(queue):
                continue
            actor = self._actor_of(queue)
            async for stored, row in self._entries(queue, report):
                # A job whose last error was a missing method or kind is always reported, even during a retry.
                if actor is not None and actor.is_running(stored) and not _NO_METHOD.match(row.error):
                    in_flight[receiver_of(stored, stored.read()[0]).kind].append(row)
                else:
                    yield row
        for kind, rows in in_flight.items():
            if (limit := jobs_max_of(cluster, kind)) is not None:
                slots = limit * len(cluster.member_list.select(kind))
                for row in sorted(rows, key=lambda row: row.due_us)[slots:]:
                    yield row

    async def _owns(self, queue: int) -> bool:
        """True if the queue is active on this member, or is inactive and would be activated here."""
        cluster, identity = self._reminders.cluster, ClusterIdentity(QUEUE_KIND, str(queue))
        if self._actor_of(queue) is not None:
            return True
        preferred = await cluster.lookup.locate(identity, frozenset())
        return preferred is not None and preferred.id == cluster.member_id and not await cluster.lookup.find(identity)

    async def _entries(self, queue: int, report: JobProblems) -> AsyncIterator[tuple[StoredReminder, ReminderRow]]:
        """The first failed and the first pending entries of a queue. Reading only a few pages keeps a report cheap."""
        store, begin = self._reminders.store, 0
        for stored in (await store.page(queue, 0, failed=True)).reminders:
            yield stored, self._row_of(stored)
        for _ in range(PAGES_MAX):
            page = await store.page(queue, begin, failed=False)
            for stored in page.reminders:
                _, progress = stored.read()
                if progress.over:  # finished reminders are last in their queue
                    return
                row = self._row_of(stored)
                # The queue is ordered by next attempt. Beyond the longest backoff, none is overdue or being retried.
                if row.due_us > store.now_us + _BACKOFF_MAX_US:
                    return
                yield stored, row
            if not (begin := page.next):
                return
        report.is_partial = True

    def _problem_of(self, row: ReminderRow) -> JobProblem | None:
        if row.failed:
            return JobProblem.FAILED
        if _NO_METHOD.match(row.error):
            return JobProblem.NO_METHOD
        return JobProblem.OVERDUE if row.due_us < self._reminders.store.now_us - OVERDUE_S * SECOND_US else None

    def _actor_of(self, queue: int) -> QueueActor | None:
        cell = internals(self._reminders.cluster).hosted_kinds[QUEUE_KIND].active.get(str(queue))
        return cell.actor if cell is not None and isinstance(cell.actor, QueueActor) else None
