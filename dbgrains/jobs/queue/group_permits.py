"""GroupPermits: a member's side of the limits of groups, whose grain is in `group_limit`.

A limited job waits in the scheduler at its group's gate, which costs no write. The gate asks the limit for permits when
a job could start, and soon returns those that no job has used. The call carries its permit in a header. So the
receiver's member can report the start, from which the rate counts, and knows the permit if the sender's member crashes.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import Context
from functools import partial
from typing import Any, Final, override
from urllib.parse import unquote
from weakref import WeakValueDictionary

from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.grains.method import InvalidValue
from dbgrains.errors import DbgrainsError, Outcome, RequestError
from dbgrains.jobs.queue.group_messages import WAIT_S, Permits, PermitsInUse, ReportPermits, TakePermits
from dbgrains.jobs.queue.tickets import Gate
from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import PERMIT_HEADER, UNSURE_HEADER
from dbgrains.model.identity import GROUP_KIND, encoded
lazy from dbgrains.jobs.queue.rules import JobOptions
lazy from dbgrains.jobs.queue.slot import ReminderAccess
lazy from dbgrains.jobs.queue.tickets import Ticket

PERMITS_MAX: Final = 256
"""In one request. A gate starts with one, and doubles that while it gets and uses all."""

UNUSED_S: Final = 0.1
"""A permit is returned after this time, unless a job that waits only for its turn will use it."""

BACKOFF_S: Final = 0.5
WARN_AFTER_S: Final = 30.0
REPORT_ATTEMPTS: Final = 20
"""Afterwards, the limit's audit finds what the report had."""

log = get_logger(__name__)

type _Attempt = Callable[[], Awaitable[object]]


class GroupGate(Gate):
    """For the jobs of one group that have the same of the two limits. It exists while they have tickets."""

    def __init__(self, owner: GroupPermits, reminders: ReminderAccess, options: JobOptions) -> None:
        super().__init__()
        self._owner, self._reminders, self._group = owner, reminders, options.group
        self._newest = 0, options
        """The due time and the options of the job whose numbers apply."""
        self._keys = deque[str]()
        """The permits without a call: its `permits`, and one for each ticket that is about to start."""
        self._in_use: dict[Ticket, str] = {}
        self._asked: list[str] = []
        self._count = 1
        self._is_wanted = self._is_asking = self._is_returning = False

    @property
    def held(self) -> list[str]:
        return [*self._asked, *self._keys, *self._in_use.values()]

    def note_job(self, due_us: int, options: JobOptions) -> None:
        if due_us >= self._newest[0]:
            self._newest = due_us, options

    def use(self, ticket: Ticket) -> str:
        """Assign a permit to a ticket that starts, and return the header of its call."""
        key = self._in_use[ticket] = self._keys.popleft()
        return f"{key} {encoded(self._group)}"

    def end(self, ticket: Ticket, *, may_still_run: bool) -> None:
        """Return the permit of a call. If its attempt may still run, the limit asks its receiver's member."""
        key, report = self._in_use.pop(ticket), self._owner.report_for(self._group)
        if may_still_run:
            report.is_in_doubt = True
        else:
            report.ended.append(key)

    @override
    def on_release(self, ticket: Ticket) -> None:
        if ticket not in self._in_use:  # it was dropped before its start, so the next one gets its permit
            self._owner.spawn(self._reuse())

    @override
    def on_empty(self) -> None:
        self._is_wanted = True
        if not self._is_asking:
            self._is_asking = True
            self._owner.spawn(self._ask_while_wanted())

    async def _reuse(self) -> None:
        self._allow(1)

    async def _ask_while_wanted(self) -> None:
        since_us = self._reminders.store.now_us
        while self._is_wanted:
            keys = await self._ask(since_us)
            if keys:
                since_us = self._reminders.store.now_us
                self._count = min(PERMITS_MAX, 2 * len(keys))
            self._keys += keys
            self._asked, self._is_wanted = [], False
            self._allow(len(keys))  # calls `on_empty` if a job still waits
        self._is_asking = False

    async def _ask(self, since_us: int) -> list[str]:
        """Resend one request until it is answered, because the limit may have granted it."""
        cluster, number = self._reminders.cluster, self._reminders.new_number()
        self._asked = [f"{number}.{index}" for index in range(self._count)]
        warn_at = cluster.system.now() + WARN_AFTER_S
        while True:
            due_us, options = self._newest
            request = TakePermits(
                cluster.member_id, self._asked, options.concurrency, options.per_second, due_us, since_us
            )
            try:
                reply: Permits = await cluster.request(self._group, GROUP_KIND, request, 2 * WAIT_S)
            except DbgrainsError as error:
                if cluster.system.now() > warn_at:
                    about = {"group": self._group, "error": str(error)}
                    cluster.system.summary.warning("jobs wait, because the limit of their group is unavailable", about)
                await asyncio.sleep(BACKOFF_S)
            else:
                return reply.keys

    def _allow(self, count: int) -> None:
        self._reminders.pacer.allow(self, count)
        if self.permits and not self._is_returning:
            self._is_returning = True
            self._owner.spawn(self._return_unused())

    async def _return_unused(self) -> None:
        while self.permits:
            await asyncio.sleep(UNUSED_S)
            reserved = 0 if self.woken is None else 1
            if (unused := self.permits - reserved) > 0:
                self.permits, self._count = reserved, max(1, self._count // 2 - unused)
                self._owner.report_for(self._group).unused += [self._keys.pop() for _ in range(unused)]
        self._is_returning = False


class GroupPermits:
    """One per member."""

    def __init__(self, reminders: ReminderAccess) -> None:
        self._reminders = reminders
        self._gates = WeakValueDictionary[tuple[str, bool, bool], GroupGate]()
        self._running: dict[str, list[str]] = {}
        """The permits of the attempts that run on this member, by group."""
        self._reports: dict[str, ReportPermits] = {}
        """What a group's next report has. A group is listed while its reports are being sent."""
        self._tasks = TaskSet(log, "failed to limit a group of jobs")
        self._reporting = TaskSet(log, "failed to report to the limit of a group")

    def gate_for(self, options: JobOptions, due_us: int) -> GroupGate | None:
        """None for a job without `concurrency` and `per_second`."""
        if not (options.concurrency or options.per_second):
            return None
        key = options.group, bool(options.concurrency), bool(options.per_second)
        if (gate := self._gates.get(key)) is None:
            gate = self._gates[key] = GroupGate(self, self._reminders, options)
        gate.note_job(due_us, options)
        return gate

    def counted(self, headers: Mapping[str, str], attempt: _Attempt) -> _Attempt:
        """Wrap the attempt of a job that has a permit, on its receiver's member.

        A call that is resent after a crash has used up its permit. All calls of that member would start together, so
        each goes back to its queue instead.
        """
        if UNSURE_HEADER in headers:
            text = "the job's attempt was interrupted, and the next one must wait for the limit of its group"
            raise InvalidValue(RequestError(text, outcome=Outcome.MAY_HAVE_RUN))  # this counts as no failure
        key, _, group = headers[PERMIT_HEADER].partition(" ")
        return partial(self._run, unquote(group), key, attempt)

    async def _run(self, group: str, key: str, attempt: _Attempt) -> object:
        running = self._running.setdefault(group, [])
        running.append(key)
        self.report_for(group).started.append(key)
        try:
            return await attempt()
        finally:
            running.remove(key)
            if not running:
                del self._running[group]

    def in_use(self, group: str) -> PermitsInUse:
        gates = (self._gates.get((group, *limits)) for limits in ((True, False), (False, True), (True, True)))
        held = [key for gate in gates if gate is not None for key in gate.held]
        return PermitsInUse(held, list(self._running.get(group, ())))

    def report_for(self, group: str) -> ReportPermits:
        """The next report to a group's limit. Add to it before the next `await`."""
        if group not in self._reports:
            self._reports[group] = ReportPermits()
            Context().run(self._reporting.spawn, self._send_reports(group), "dbgrains group permits")
        return self._reports[group]

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        Context().run(self._tasks.spawn, work, "dbgrains group permits")

    async def close(self) -> None:
        await self._tasks.close()
        await self._reporting.close()
        self._gates.clear()
        self._reports.clear()

    async def _send_reports(self, group: str) -> None:
        while (report := self._reports[group]) != ReportPermits():
            self._reports[group] = ReportPermits()
            for _ in range(REPORT_ATTEMPTS):
                try:
                    await self._reminders.cluster.request(group, GROUP_KIND, report)
                    break
                except DbgrainsError:
                    await asyncio.sleep(BACKOFF_S)
        del self._reports[group]
