"""JobHealth: the jobs and reminders that need an operator, for metrics, `dbgrains doctor` and the dashboard.

Each member reports on its own queues, so the reports of all members add up. A report is made only on demand, is cached,
and reads a bounded number of pages however many jobs are stored. A queue is ordered by the next attempt, so everything
that is late or being retried is near its head. Counts are lower bounds if the pages do not cover that part.
The backlog of each group is counted from the queues' tickets instead, because a small group may be anywhere in a queue.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from math import inf
from operator import attrgetter
from typing import Final

from dbgrains.core.cluster.internals import internals
from dbgrains.errors import DbgrainsError
from dbgrains.jobs.queue.grain import QueueActor
from dbgrains.jobs.queue.group_backlogs import count_by_group
from dbgrains.jobs.queue.messages import QUEUE_KIND, BacklogReport, JobProblem, JobProblems, ReminderRow
from dbgrains.jobs.queue.rules import PAUSE_MAX_S
from dbgrains.jobs.queue.sending import jobs_max_of
from dbgrains.jobs.queue.stepped_jobs import HAS_STEPS, is_stopped, shows_steps
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.model.identity import ClusterIdentity, from_key_form
lazy from dbgrains.jobs.queue.runtime import ReminderRuntime
lazy from dbgrains.jobs.queue.starts import QueueStarts
lazy from dbgrains.jobs.queue.store import StoredReminder
lazy from dbgrains.jobs.queue.tickets import Key, Ticket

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

    def __init__(self, reminders: ReminderRuntime) -> None:
        self._reminders = reminders
        self._report: JobProblems | None = None
        self._expires_at = -inf
        self._lock = asyncio.Lock()

    def latest(self) -> JobProblems | None:
        """The last report, without waiting. Starts a refresh if it has expired. None if there is none yet."""
        if self._has_expired and not self._lock.locked():
            self._reminders.run_in_background(self._refresh, "dbgrains job health")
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
        report = JobProblems(
            {problem.value: 0 for problem in JobProblem}, {problem.value: [] for problem in JobProblem}, 0.0
        )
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
        report.backlog = await self._count_backlog()
        for group in report.backlog.groups:
            report.include_backlog(group.age_s)
        return report

    async def _count_backlog(self) -> BacklogReport:
        queues = self._active_queues()
        running = self._running(queues)
        waiting: list[Ticket] = []
        for starts in queues:  # a copy, because the queues continue during the count
            waiting += starts.backlog.tickets.values()
            waiting += (call.ticket for key, call in starts.calls.items() if key not in running)
        is_partial = self._reminders.pacer.is_reading or any(starts.backlog.has_gaps for starts in queues)
        return await count_by_group(waiting, self._reminders.store.now_us, is_partial=is_partial)

    def _running(self, queues: Sequence[QueueStarts]) -> set[Key]:
        """The calls in flight that do not wait in a mailbox or for a slot. A job is not late just because it is slow.

        A queue is notified of a start only by a local mailbox, so this is an estimate. Of the calls that a grain runs
        one at a time, the first counts as running. With `jobs_max=10` on 3 members, the 30 oldest jobs in flight do.
        """
        cluster = self._reminders.cluster
        by_kind: defaultdict[str, list[Ticket]] = defaultdict(list)
        busy: set[ClusterIdentity] = set()
        for call in sorted((call for starts in queues for call in starts.calls.values()), key=attrgetter("began_at")):
            has_begun = None if call.request is None else call.request.has_begun
            if has_begun is None and call.ticket.flow.is_queued and not call.is_readonly:
                has_begun = call.receiver not in busy
                busy.add(call.receiver)
            if has_begun is not False:
                by_kind[call.receiver.kind].append(call.ticket)
        running: set[Key] = set()
        for kind, tickets in by_kind.items():
            if (limit := jobs_max_of(cluster, kind)) is not None:
                tickets.sort(key=attrgetter("at_us"))
                del tickets[limit * len(cluster.member_list.select(kind)) :]
            running.update(ticket.key for ticket in tickets)
        return running

    async def _not_running(self, report: JobProblems) -> AsyncIterator[ReminderRow]:
        """The first entries of this member's queues, except for the running ones."""
        entries = [
            entry
            for queue in range(self._reminders.store.queues)
            if await self._owns(queue)
            async for entry in self._entries(queue, report)
        ]
        running = self._running(self._active_queues())
        for stored, row in entries:
            # A job whose last error was a missing method or kind is always reported, even during a retry.
            if (stored.grain, stored.name) not in running or _NO_METHOD.match(row.error):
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
            yield stored, row_of(stored)
        for _ in range(PAGES_MAX):
            page = await store.page(queue, begin, failed=False)
            for stored in page.reminders:
                _, progress = stored.read()
                if progress.over:  # finished reminders are last in their queue
                    return
                row = row_of(stored)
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

    def _active_queues(self) -> list[QueueStarts]:
        found = map(self._actor_of, range(self._reminders.store.queues))
        return [actor.starts for actor in found if actor is not None and actor.is_open]

    def _actor_of(self, queue: int) -> QueueActor | None:
        cell = internals(self._reminders.cluster).hosted_kinds[QUEUE_KIND].active.get(str(queue))
        return cell.actor if cell is not None and isinstance(cell.actor, QueueActor) else None


def row_of(stored: StoredReminder) -> ReminderRow:
    identity = from_key_form(stored.grain)
    plan, progress = stored.read()
    options = None if plan.call is None else plan.call.options
    return ReminderRow(
        kind=identity.kind,
        identity=identity.identity,
        name=stored.name,
        method=plan.method,
        due_us=stored.due_us,
        every_us=plan.every_us,
        cron=plan.cron,
        zone=plan.zone,
        failures=progress.failures,
        error=HAS_STEPS if shows_steps(plan, progress) and not progress.failed else progress.error,
        failed=is_stopped(plan, progress),
        is_handled=progress.failed and plan.on_failure is not None,
        retry_us=0 if is_stopped(plan, progress) else progress.retry_us,
        group="" if options is None else options.group,
        is_urgent=options is not None and options.urgent,
    )
