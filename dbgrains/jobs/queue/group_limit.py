"""GroupLimit: the grain that enforces the `concurrency` and `per_second` of one group of jobs, which is its identity.

Each attempt needs a *permit*. Members wait here for permits (`group_permits`), and take turns. `Usage` decides when one
is free, as it does for `workflow.limit`. A permit is stored before it is sent, so the limit survives a crash.

The member that starts a job returns its permit. If that member crashes, or stops waiting for the job, an *audit* asks
all members which permits they still use. So a job keeps its slot for as long as it runs on a live member.

The record is an entry in the store of the jobs, because a cluster may have no store for state. It is marked as
called, so a queue of any release deletes it when it is due. That is its expiry.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from itertools import starmap
from math import inf
from typing import Any, Final

import msgspec

from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping
from dbgrains.actor.pid import PID
from dbgrains.actor.process import ReplyTo
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.errors import DbgrainsError
from dbgrains.errors.full_database import freeing_memory
from dbgrains.jobs.queue.group_messages import (
    WAIT_S,
    AuditPermits,
    NextPermit,
    Permits,
    PermitsInUse,
    ReportPermits,
    TakePermits,
)
from dbgrains.jobs.queue.messages import REMINDERS_ID
from dbgrains.jobs.queue.rules import Plan, Progress
from dbgrains.jobs.queue.store import current_us
from dbgrains.jobs.queue.usage import Usage
from dbgrains.jobs.reminders.schedule import NEVER_US, SECOND_US
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import GROUP_KIND, key_form
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.jobs.queue.runtime import ReminderRuntime

RECORD: Final = "usage"
"""The name of the entry, and of the header in its progress that has the record."""

KEEP_US: Final = 3600 * SECOND_US
"""A record with holders outlasts its latest write by this time. An active limit renews it."""

CHECK_S: Final = 1.0
"""The interval of audits while a permit may have lost its member, and the backoff after an error of the store."""

AUDIT_S: Final = 60.0
"""Their interval otherwise."""

IDLE_S: Final = 30.0
SLEEP_MIN_S: Final = 0.001

log = get_logger(__name__)


class _Permit(msgspec.Struct, frozen=True, array_like=True):
    key: str
    concurrency: int | None
    per_second: float | None
    since_us: int = 0
    """The start of its job's wait is unknown. So a grant may catch up on the rate."""


class _Record(msgspec.Struct, omit_defaults=True):
    """Later releases must read it: only add fields with defaults."""

    usage: Usage = msgspec.field(default_factory=Usage)
    holders: list[_Permit] = []
    members: dict[str, str] = {}
    """The addresses of those that may use the permits, by id. One that is leaving still does, but is not listed."""
    concurrency_us: int = 0
    per_second_us: int = 0
    """The due time of the job whose number applies."""


@dataclass(slots=True)
class _Waiter:
    request: TakePermits
    sender: ReplyTo
    until: float
    granted: int
    """The first keys of its request."""

    @property
    def next_permit(self) -> _Permit:
        return _Permit(self.request.keys[self.granted], self.request.concurrency, self.request.per_second)


class GroupLimit:
    """One task makes all changes, so those that arrive during a write share the next one."""

    def __init__(self, reminders: ReminderRuntime) -> None:
        self._reminders, self._store, self._cluster = reminders, reminders.store, reminders.cluster
        self._now = reminders.cluster.system.now
        self._cell: GrainCell
        self._tasks = TaskSet(log, "limit of a group failed")
        self._inbox: list[tuple[TakePermits | ReportPermits, ReplyTo | None]] = []
        self._has_news = asyncio.Event()
        self._record = _Record()
        self._holders: dict[str, _Permit] = {}
        self._waiters: dict[str, _Waiter] = {}
        """By their first keys."""
        self._stored = b""
        """The record as it is stored. Empty if there is none."""
        self._renew_us = 0
        self._is_in_doubt = False
        """True if a permit may have lost its member."""

    async def receive(self, context: GrainCell) -> None:
        match message := context.message:
            case TakePermits() | ReportPermits() if isinstance(sender := context.kept_sender, ReplyTo):
                self._post(message, sender)
            case Started():
                self._cell = context
                self._spawn(self._serve_forever())
            case Stopping() | Stopped() | Restarting():
                self._tasks.cancel()
                for waiter in self._waiters.values():  # they ask the next activation
                    waiter.sender.reply(Permits([]))
                for _, sender in self._inbox:
                    if sender is not None:
                        sender.fail(self._cell.rejection())
                self._waiters, self._inbox = {}, []

    def _post(self, message: TakePermits | ReportPermits, sender: ReplyTo | None) -> None:
        self._inbox.append((message, sender))
        self._has_news.set()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = Context().run(self._tasks.spawn, work, "dbgrains group limit")
        task.add_done_callback(self._deactivate_unless_cancelled)

    def _deactivate_unless_cancelled(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():  # the limit is idle, or the next activation must read its record again
            self._cell.deactivate()

    async def _serve_forever(self) -> None:
        """Returns when the limit has been unused for `IDLE_S`."""
        await self._load()
        self._spawn(self._audit_forever())
        used_at = self._now()
        while self._now() - used_at < IDLE_S:
            self._has_news.clear()
            if self._inbox or self._waiters or self._holders:
                used_at = self._now()
            self._read_inbox()
            due_us = self._grant_in_turns()
            try:
                await self._save()
            except DbgrainsError as error:
                log.debug("failed to store the limit of a group", group=self._cell.identity, error=str(error))
                await asyncio.sleep(CHECK_S)
                continue
            answer_at = self._answer_waiters()
            sleep_s = min((due_us - self._store.now_us) / SECOND_US, answer_at - self._now(), IDLE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(max(sleep_s, SLEEP_MIN_S)):
                    await self._has_news.wait()
                used_at = self._now()

    # --- permits ------------------------------------------------------------------------------------------

    def _read_inbox(self) -> None:
        inbox, self._inbox = self._inbox, []
        for message, sender in inbox:
            if isinstance(message, ReportPermits):
                self._apply(message)
                if sender is not None:  # before the write, because the next activation begins with an audit
                    sender.reply(NextPermit(0 if self._holders else self._record.usage.earliest_grant_us(_PACED)))
            elif sender is not None:
                self._adopt_numbers(message)
                granted = max((count for count, key in enumerate(message.keys, 1) if key in self._holders), default=0)
                self._waiters[message.keys[0]] = _Waiter(message, sender, self._now() + WAIT_S, granted)

    def _apply(self, report: ReportPermits) -> None:
        usage, holders = self._record.usage, self._holders
        now_us = current_us(self._store, self._grain)  # not before these attempts have started
        for key in report.started:
            if key in holders:
                usage.confirm(holders[key], now_us)
        for key in report.ended:
            if key in holders:
                usage.release(holders.pop(key), now_us)
        for key in report.unused:
            if key in holders:
                usage.take_back(holders.pop(key))
        self._is_in_doubt |= report.is_in_doubt

    def _adopt_numbers(self, request: TakePermits) -> None:
        """The newest job's numbers apply, because they may come from a deployment. But senders may also disagree."""
        record, concurrency, per_second = self._record, None, None
        if request.concurrency and request.due_us >= record.concurrency_us:
            concurrency, record.concurrency_us = request.concurrency, request.due_us
        if request.per_second and request.due_us >= record.per_second_us:
            per_second, record.per_second_us = request.per_second, request.due_us
        numbers = _Permit("", concurrency, per_second)
        if conflicts := record.usage.conflicts_with(numbers):
            self._cluster.system.summary.warning(
                "a job has changed the numbers of a group that is in use",
                {"group": self._cell.identity, "change": conflicts},
                help="they now apply to all its jobs. Pass the same numbers wherever you use this group",
            )
        record.usage.adopt_numbers(numbers)

    def _grant_in_turns(self) -> int:
        """Give each waiter one permit per round, longest wait first. Returns the time at which the rate allows more.

        A member that this one does not list gets none: it has crashed, or an audit would miss it.
        """
        usage, now_us, topology = self._record.usage, self._store.now_us, self._cluster.member_list.topology
        turns = sorted(self._waiters.values(), key=lambda waiter: waiter.request.since_us)
        due_us = NEVER_US
        for waiter in turns:  # a waiter that gets a permit is appended for another turn
            if waiter.granted == len(waiter.request.keys) or waiter.request.member_id not in topology:
                continue
            if (at_us := usage.earliest_grant_us(permit := waiter.next_permit)) > now_us:
                due_us = min(due_us, at_us)
                continue
            usage.grant(permit, now_us)
            self._holders[permit.key] = permit
            waiter.granted += 1
            turns.append(waiter)
        return due_us

    def _answer_waiters(self) -> float:
        """Returns the time at which the next of the remaining ones has waited for `WAIT_S`."""
        for key, waiter in list(self._waiters.items()):
            if waiter.granted or waiter.until <= self._now():
                del self._waiters[key]
                waiter.sender.reply(Permits(waiter.request.keys[: waiter.granted]))
        return min((waiter.until for waiter in self._waiters.values()), default=inf)

    # --- the record ---------------------------------------------------------------------------------------

    @property
    def _grain(self) -> str:
        return key_form(GROUP_KIND, self._cell.identity)

    async def _load(self) -> None:
        while True:
            try:
                entry = await self._store.get(self._grain, RECORD)
                break
            except DbgrainsError:
                await asyncio.sleep(CHECK_S)
        if entry is not None and (stored := entry.read()[1].headers.get(RECORD)):
            self._stored, self._record = stored.encode(), msgspec.json.decode(stored, type=_Record)
            self._holders = {permit.key: permit for permit in self._record.holders}
            self._is_in_doubt = True

    async def _save(self) -> None:
        """Store the record if it has changed. Afterwards, no other activation can have read an earlier one."""
        record, now_us = self._record, self._store.now_us
        record.holders = list(self._holders.values())
        record.members = record.members | self._hosts() if record.holders else {}
        expires_us = now_us + record.usage.window_us + KEEP_US if record.holders else record.usage.rate_expires_us
        stored = msgspec.json.encode(record, order="deterministic") if expires_us > now_us else b""
        self._cell.check_fence()
        if stored and (stored != self._stored or (record.holders and now_us >= self._renew_us)):
            self._stored = b"?"  # unknown if the write fails
            progress = Progress(called=True, headers={RECORD: stored.decode()}).as_text()
            with freeing_memory():  # a full database needs its jobs to run
                await self._store.set(self._grain, RECORD, _PLAN, progress, due_us=expires_us, delay_us=0, keep=False)
            self._renew_us = now_us + KEEP_US // 2
            self._reminders.waker.wake_if_inactive(self._grain)
        elif self._stored and not stored:
            self._stored = b"?"
            await self._store.cancel(self._grain, RECORD)
        self._stored = stored
        self._cell.check_fence()

    # --- audits -------------------------------------------------------------------------------------------

    async def _audit_forever(self) -> None:
        audited, audited_at = self._hosts(), self._now()
        while True:
            hosts = self._hosts()
            if self._is_in_doubt or hosts != audited or self._now() - audited_at >= AUDIT_S:
                self._is_in_doubt, audited, audited_at = False, hosts, self._now()
                if self._holders:
                    self._post(await self._audit(hosts), None)
            await asyncio.sleep(CHECK_S)

    async def _audit(self, hosts: dict[str, str]) -> ReportPermits:
        """Find the permits that no member uses. One of `hosts` that does not respond may be using any."""
        keys, members = set(self._holders), self._record.members | hosts
        replies = dict(zip(members, await asyncio.gather(*starmap(self._permits_of, members.items())), strict=True))
        for gone in [member for member, reply in replies.items() if reply is None and member not in hosts]:
            del replies[gone]
            self._record.members.pop(gone, None)
        held = {key for reply in replies.values() if reply is not None for key in reply.held}
        running = {key for reply in replies.values() if reply is not None for key in reply.running}
        ended = set[str]() if None in replies.values() else keys - held - running
        is_any_leaving = len(replies) > len(hosts)
        return ReportPermits(sorted(running), sorted(ended), is_in_doubt=is_any_leaving or bool(keys - held - ended))

    async def _permits_of(self, member_id: str, address: str) -> PermitsInUse | None:
        service, request = PID(address, REMINDERS_ID, member_id), AuditPermits(self._cell.identity)
        try:
            reply: PermitsInUse = await self._cluster.system.root.request_async(service, request, WAIT_S)
        except DbgrainsError:
            return None
        return reply

    def _hosts(self) -> dict[str, str]:
        """The address of each member that knows of permits, by its id."""
        return {member.id: member.address for member in self._cluster.member_list.topology.hosting(GROUP_KIND)}


_PACED: Final = _Permit("", None, 1.0)
"""Any permit under the rate."""

_PLAN: Final = Plan("expire").as_text()
