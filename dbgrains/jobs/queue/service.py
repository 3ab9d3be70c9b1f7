"""ReminderService: the process that responds to remote requests about reminders and jobs."""

import asyncio
from typing import Final, Protocol, runtime_checkable

from msgspec.structs import replace

from dbgrains.actor.process import Headers, is_propagated
from dbgrains.config import Action
from dbgrains.core.cluster.service import TypedService, register_service_messages, serves
from dbgrains.interfaces.capabilities import as_given
from dbgrains.jobs.queue.calls import CallId, id_of
from dbgrains.jobs.queue.group_messages import (
    AuditPermits,
    NextPermit,
    Permits,
    PermitsInUse,
    ReportPermits,
    TakePermits,
)
from dbgrains.jobs.queue.health import JobHealth, row_of
from dbgrains.jobs.queue.job_entries import (
    find_job,
    parse_job_id,
    write_progress,
)
from dbgrains.jobs.queue.messages import (
    Called,
    CallReminded,
    CallStored,
    CancelJob,
    GetHolds,
    GetJobStatus,
    GiveUpReminder,
    Hold,
    Holds,
    JobFound,
    JobProblems,
    ListReminders,
    QueueTended,
    ReminderGivenUp,
    ReminderRetried,
    ReminderRows,
    ReportJobProblems,
    RetryReminder,
    StoreCall,
    TendQueue,
)
from dbgrains.jobs.queue.sending import call_from_here
from dbgrains.jobs.queue.stepped_jobs import is_stopped
from dbgrains.jobs.queue.store import ListPage, Place, ReminderChange
from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import CAUSE_HEADER
from dbgrains.model.identity import from_key_form, key_form, shard_of
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.runtime import ReminderRuntime
lazy from dbgrains.jobs.queue.store import ReminderStore, StoredReminder

SERVICE_REQUESTS_MAX: Final = 10_000
"""Concurrent requests from other members, clients and operators."""

CLOSE_GRACE_S: Final = 0.5

REMOVAL_SCANS: Final = 40
"""The number of scans for the jobs of a method when an operator removes them."""

REMOVAL_SCAN_S: Final = 0.05

log = get_logger(__name__)


def register_messages(cluster: CoreCluster) -> None:
    of_grains = TendQueue, QueueTended, TakePermits, Permits, ReportPermits, NextPermit
    register_service_messages(cluster.remote, ReminderService, "dbgrains.reminders.", *of_grains)


class ReminderService(TypedService):
    """Serves other members, clients and operators: calls to kinds that they do not host, and queries."""

    def __init__(self, reminders: ReminderRuntime, health: JobHealth) -> None:
        super().__init__("reminder service", SERVICE_REQUESTS_MAX)
        self._reminders, self._health = reminders, health

    async def close(self) -> None:
        """Let the requests in progress finish first. A client cannot retry one that may have stored its job."""
        await self._tasks.idle(CLOSE_GRACE_S)
        await super().close()

    @serves(Action.JOIN)  # it can reach any grain
    async def call(self, request: CallReminded) -> Called:
        await call_from_here(self._reminders.cluster, request)
        return Called()

    @serves(Action.JOIN)
    async def hold(self, request: Hold) -> Called:
        self._reminders.handover.receive(request)
        return Called()

    @serves(Action.JOIN)
    async def holds(self, request: GetHolds) -> Holds:
        if request.is_ping:
            await self._reminders.store.used([request.queue])
        return Holds(self._reminders.handover.holds_of(request.queue))

    @serves(Action.JOIN)
    def permits_in_use(self, request: AuditPermits) -> PermitsInUse:
        return self._reminders.permits.in_use(request.group)

    @serves(Action.CALL, lambda request: from_key_form(request.call.grain).kind)
    async def store_call(self, request: StoreCall) -> CallStored:
        headers = _context_of(request.headers)
        job = await self._reminders.store_call(request.call, request.due_us, request.delay_us, headers=headers)
        return CallStored(str(job))

    @serves(Action.CALL, lambda request: from_key_form(request.job).kind)
    async def job_status(self, request: GetJobStatus) -> JobFound:
        return JobFound(await self._reminders.job_status(parse_job_id(request.job)))

    @serves(Action.CALL, lambda request: from_key_form(request.job).kind)
    async def cancel_job(self, request: CancelJob) -> ReminderGivenUp:
        return ReminderGivenUp(await self._reminders.cancel_job(parse_job_id(request.job)))

    @serves(Action.LOOK, "reminders")
    async def list_reminders(self, request: ListReminders) -> ReminderRows:
        store = self._reminders.store
        page, after = await read_page(store, request)
        rows = [row_of(entry) for entry in page.reminders if not entry.read()[1].over]
        return ReminderRows(rows, page.next, store.queues, after)

    @serves(Action.LOOK, "reminders")
    async def report_problems(self, request: ReportJobProblems) -> JobProblems:
        return await self._health.report()

    @serves(Action.OPERATE, "give up a reminder")
    async def remove(self, request: GiveUpReminder) -> ReminderGivenUp:
        """Remove an entry by name, a job by id, or jobs by method.

        A running job may store another job for the same method, as a poller does. So once a job was found by its
        method, all further scans are made, even if some find nothing.
        """
        store, grain = self._reminders.store, key_form(request.kind, request.identity)
        has_found_any = False
        for _ in range(REMOVAL_SCANS):
            found = [stored for stored in await store.of_grain(grain) if _should_remove(stored, request)]
            await store.change(shard_of(grain, store.queues), [ReminderChange(stored, None) for stored in found])
            has_found_any = has_found_any or bool(found)
            if not has_found_any or any(stored.name == request.name for stored in found):  # a name has only one entry
                break
            await asyncio.sleep(REMOVAL_SCAN_S)
        if has_found_any:
            kind, identity = request.kind, request.identity
            log.warning("reminder removed by an operator", kind=kind, identity=identity, reminder=request.name)
        return ReminderGivenUp(has_found_any)

    @serves(Action.OPERATE, "retry a reminder")
    async def retry(self, request: RetryReminder) -> ReminderRetried:
        """Make an entry whose last attempt has failed due now."""
        store = self._reminders.store
        grain = key_form(request.kind, request.identity)
        # The id of a job with a key is longer than its name, so that it cannot match a later job with that key.
        stored = await store.get(grain, request.name) or await find_job(store, CallId(grain, request.name))
        if stored is None:
            return ReminderRetried(found=False)
        plan, progress = stored.read()
        if not plan.method or not progress.error:  # a reminder without an error runs when it is due
            return ReminderRetried(found=False)
        if row_of(stored).is_handled and not request.even_if_handled:
            return ReminderRetried(found=False)
        progress = progress.restarted()
        if plan.call is not None:  # makes the attempt tracked, so that even a receiver without state checks for steps
            progress = replace(progress, pauses=1)
        await write_progress(store, stored, progress, store.now_us)
        return ReminderRetried(found=True)


def _should_remove(stored: StoredReminder, request: GiveUpReminder) -> bool:
    plan, progress = stored.read()
    names = [stored.name]
    if plan.call is not None:
        names += [plan.method, id_of(stored.grain, stored.name, plan.call).number]
    return request.name in names and (is_stopped(plan, progress) or not request.if_failed)


def _context_of(headers: Headers) -> Headers:
    """Drop the internal headers from a client's job. With them, its call could pose as one of the grain's reminders."""
    return {name: text for name, text in headers.items() if is_propagated(name) or name == CAUSE_HEADER}


@runtime_checkable
class ListsByCursor(Protocol):
    """A built-in ReminderStore whose `page` has to read all entries before its offset."""

    async def page_after(self, queue: int, place: Place, *, failed: bool) -> tuple[list[StoredReminder], Place | None]:
        """The entries after `place`, in the order of `page`, and the cursor for the next page, if there is one."""
        ...


async def read_page(store: ReminderStore, request: ListReminders) -> tuple[ListPage, Place | None]:
    """Read a page of a queue for an operator, with a cursor if the store supports one."""
    queue = request.queue % store.queues
    place = request.after if request.begin else Place()
    given = as_given(store)
    if place is None or not isinstance(given, ListsByCursor):
        return await store.page(queue, request.begin, failed=request.failed), None
    entries, after = await given.page_after(queue, place, failed=request.failed)
    return ListPage(entries, 0 if after is None else request.begin + len(entries)), after
