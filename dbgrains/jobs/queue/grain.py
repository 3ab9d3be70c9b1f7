"""QueueActor: the grain that processes one queue of reminders and jobs.

Each queue has one such grain in the cluster, so no entry is called by two members concurrently, unless a lease has just
expired. If its member crashes, the grain is activated on another one.

The queue is read forwards, page by page, without being changed. An entry stays in place until its call has ended, and
only then is rescheduled or deleted. So a crash needs no cleanup: the next member finds the unfinished entries and calls
them again. The part that was already read is read again after possible data loss. It is also checked periodically,
because a store in a separate database sends no such signal.

`backlog` decides what to read, `starts` what becomes of each page, and `handover` ends the calls when the queue stops.
This module does the reading and writing.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from contextvars import Context
from typing import Any, Final

from msgspec.structs import replace

from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.data_loss import on_possible_data_loss
from dbgrains.core.cluster.extensions import core_cluster
from dbgrains.core.cluster.slots import JOB_PUBLISHER
from dbgrains.core.cluster.timeline import epoch_of, pinned
from dbgrains.errors import DbgrainsError
from dbgrains.jobs.queue.calls import is_publish, skips_duplicates
from dbgrains.jobs.queue.handover import QueueDrain
from dbgrains.jobs.queue.messages import QUEUE_KIND, WAKE_TO_READ, QueueTended, TendQueue
from dbgrains.jobs.queue.rules import due_after_step_back
from dbgrains.jobs.queue.starts import PAUSE_S, QueueStarts
from dbgrains.jobs.queue.store import PAGE_MAX, DuePage, Place, ReminderChange
from dbgrains.jobs.queue.store_clock import SetBackDetector, loop_us
from dbgrains.jobs.reminders.schedule import SECOND_US, from_us
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.jobs.queue.runtime import ReminderRuntime

HELD_POLL_S: Final = 0.1
"""Interval between reads while grains are held, to notice their release."""

LONG_S: Final = 5.0
"""A queue does not move to another member while one of its calls has been in flight for longer than this."""

MOVED_AFTER_S: Final = 15.0
"""Minimum time on one member. Members that disagree about a queue's location must not keep it from working."""

REREAD_S: Final = 30.0
"""Interval between checks of the part that was already read."""

REREAD_PAGE_S: Final = 1.0
"""Delay between the pages of such a check. It may cover millions of waiting entries."""

EMPTY_S: Final = 60.0
"""Time after which an empty queue is deactivated."""

SLEEP_MAX_S: Final = 3600.0

CHANGES_MAX: Final = 256

log = get_logger(__name__)


class QueueActor:
    """Processes one queue of reminders and jobs: one task reads the due entries, and one writes the outcomes."""

    def __init__(self, reminders: ReminderRuntime) -> None:
        self._reminders = reminders
        self._store = reminders.store
        self._queue = 0
        self._cell: ActivationView
        self._tasks = TaskSet(log, "reminder queue failed")
        self.is_open = False
        self.starts: QueueStarts
        """The waiting entries and the calls in flight, once the queue `is_open`."""
        self._clock = SetBackDetector()
        self._changes: list[ReminderChange] = []
        """Outcomes that are not written yet."""
        self._has_changes = asyncio.Event()
        self._lock = asyncio.Lock()
        """Held during each request to the store, so that no page is older than a change that was written."""
        self._drain: QueueDrain
        self._idle: asyncio.Timeout | None = None
        """Ends the reader's wait for due entries early."""
        self._has_new_entry = False
        """True if an entry may have appeared since the latest read started."""
        self._started_at = self._last_request_at = 0.0

    async def receive(self, context: ActivationView) -> object:
        message = context.message
        match message:
            case TendQueue():
                self._last_request_at = asyncio.get_running_loop().time()
                if message != WAKE_TO_READ:
                    return await self._stay_or_move(context, message)
                self._end_wait_for_entries()
                return QueueTended(moves=False)
            case Started():
                self._open(context)
            case Stopping():
                self._stop_starting()
                await self._drain.run()
            case Stopped() | Restarting():
                self._stop_starting()
                self._drain.queue_stopped()
        return None

    def _open(self, cell: ActivationView) -> None:
        self._cell, self._queue = cell, int(cell.identity)
        self._started_at = self._last_request_at = asyncio.get_running_loop().time()
        self.starts = QueueStarts(
            self._reminders, cell, spawn=self._spawn, write=self._write_later, read_soon=self._end_wait_for_entries
        )
        self.is_open = True
        self._drain = QueueDrain(
            self._reminders.handover, cell, self.starts.calls, self._tasks,
            release=self.starts.abandon, wait_for_calls=self.starts.wait_for_calls,
        )  # fmt: skip
        self._spawn(self._read_forever())
        self._spawn(self._write_forever())
        self._spawn(self._reread_after_data_loss())
        log.debug("reminder queue opened", member=cell.system.id, queue=self._queue, token=cell.token)

    def _stop_starting(self) -> None:
        self.starts.close()
        self._reminders.pacer.note_page(self._queue, is_full=False)

    async def _stay_or_move(self, context: ActivationView, message: TendQueue) -> QueueTended:
        """Migrate the queue to the requesting member, if this member agrees that it belongs there."""
        if message.member_id == context.system.id or self._last_request_at - self._started_at < MOVED_AFTER_S:
            return QueueTended(moves=False)
        identity = ClusterIdentity(QUEUE_KIND, context.identity)
        preferred = await core_cluster(context.system).lookup.locate(identity, frozenset())
        has_long_call = any(context.system.now() - call.began_at > LONG_S for call in self.starts.calls.values())
        moves = preferred is not None and preferred.id == message.member_id and not has_long_call
        if moves:
            context.deactivate()
        return QueueTended(moves)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        # In an empty context, because these tasks outlive the turn that starts them.
        task = Context().run(self._tasks.spawn, work, f"dbgrains reminders {self._queue}")
        task.add_done_callback(self._deactivate_if_failed)
        return task

    def _deactivate_if_failed(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self._cell.deactivate()  # the next activation rereads the queue

    # --- reading ------------------------------------------------------------------------------------------

    async def _read_forever(self) -> None:
        """Read new entries and those in gaps, and periodically recheck the part that was already read."""
        loop, starts = asyncio.get_running_loop(), self.starts
        reread_at = loop.time() + REREAD_S
        reread_from: Place | None = None
        is_unavailable = False
        await self._reminders.handover.fetch_missed_holds(self._queue)
        while not starts.is_closed:
            if not self._cell.may_act:
                await asyncio.sleep(PAUSE_S)
                continue
            try:
                if loop.time() >= reread_at:
                    reread_from = await self._check_for_missed_entries(reread_from or Place())
                    reread_at = loop.time() + (REREAD_S if reread_from is None else REREAD_PAGE_S)
                self._has_new_entry = False  # `_end_wait_for_entries` sets it, if one is stored during the read
                wait_s = await self._read_new_entries()
                if (gap := starts.backlog.next_gap()) is not None:
                    await self._read_page(*gap)
                    continue
            except DbgrainsError as error:
                if not is_unavailable:
                    log.warning("failed to read reminders", queue=self._queue, error=str(error))
                is_unavailable = True
                self._reminders.pacer.note_page(self._queue, is_full=False)
                starts.clear()
                self._retry_unwritten_jobs()
                await asyncio.sleep(PAUSE_S)
                continue
            is_unavailable = False
            if wait_s > 0 and not self._has_new_entry:
                until_reread_s = max(0.001, reread_at - loop.time())  # a virtual clock skips no shorter time
                await self._wait_for_entries(min(wait_s, HELD_POLL_S if starts.held else SLEEP_MAX_S, until_reread_s))

    async def _wait_for_entries(self, timeout_s: float) -> None:
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as self._idle:
                    await self._store.wait(self._queue, timeout_s)
        finally:
            self._idle = None

    def _end_wait_for_entries(self) -> None:
        self._has_new_entry = True
        if self._idle is not None and not self._idle.expired():
            self._idle.reschedule(0)

    async def _reread_after_data_loss(self) -> None:
        """Entries that were deleted may be back, before the cursor."""
        is_due = asyncio.Event()

        def on_signal() -> None:
            self.starts.clear()  # a job must not run if the transaction that stored it is lost
            is_due.set()

        listener = on_possible_data_loss(self._cell.system, on_signal)
        try:
            while True:
                await is_due.wait()
                async with self._lock:
                    is_due.clear()
                    self.starts.clear()
                    self._retry_unwritten_jobs()
        finally:
            listener.unsubscribe()

    async def _read_new_entries(self) -> float:
        """Read the next page. Returns the time until more may be due, or 0 to read on."""
        page = await self._read_page(None)
        if page is None or page.is_full:
            return 0.0
        if page.next_us is not None:
            return max(0.001, (page.next_us - self._store.now_us) / SECOND_US)
        if self.starts.is_empty and asyncio.get_running_loop().time() - self._last_request_at > EMPTY_S:
            self._cell.deactivate()
        return EMPTY_S

    async def _read_page(self, place: Place | None, count: int = PAGE_MAX) -> DuePage | None:
        """Give the entries after `place`, or else the new ones, their tickets. Returns None if the page is obsolete.

        The lock keeps outcomes from being written during the read, or the page could list a call that has just ended.
        """
        starts, pacer = self.starts, self._reminders.pacer
        async with self._lock:
            held = self._reminders.handover.held_in(self._queue)  # before the read, which then sees their outcomes
            if (held, epoch := epoch_of(self._store)) != (starts.held, starts.epoch):
                starts.held, starts.epoch = held, epoch
                starts.clear()
            if place is not None and not starts.backlog.has_passed(place):
                return None
            sent_us, read_until = loop_us(), starts.backlog.place
            page = await self._store.due(self._queue, place or read_until, count)
            if starts.backlog.place is not read_until or starts.is_closed:  # it was cleared during the read
                return None
            if self._clock.was_set_back(sent_us, page.now_us):
                log.warning(
                    "the clock of the reminders was set back",
                    queue=self._queue,
                    now=str(from_us(page.now_us)),
                    help="the database's clock has jumped backwards. Recurring reminders are rescheduled",
                )
                starts.clear()
                await self._correct_due_times(page.now_us)
                return None
            starts.add_page(place or read_until, page)
        if place is None:
            pacer.note_page(self._queue, is_full=page.is_full)
        pacer.advance()
        return page

    async def _check_for_missed_entries(self, place: Place) -> Place | None:
        """Read one page of the part that was already read. Returns where to continue, or None at the end.

        A database that loses a write can bring a deleted entry back.
        """
        if self.starts.is_empty:  # an idle queue has nothing to pass over, so its next read can serve as the check
            self.starts.clear()
            return None
        page = await self._read_page(place)
        return page.end if page is not None and page.is_full else None

    async def _correct_due_times(self, now_us: int) -> None:
        """Bring recurring reminders forward, which would otherwise pause for as long as the clock was set back."""
        begin = 0
        while True:
            page = await self._store.page(self._queue, begin, failed=False)
            changes = []
            for reminder in page.reminders:
                due_us = due_after_step_back(*reminder.read(), reminder.due_us, now_us)
                if due_us != reminder.due_us and (reminder.grain, reminder.name) not in self.starts.calls:
                    changes.append(ReminderChange(reminder, replace(reminder, due_us=due_us), due_us))
            if changes:
                await self._store.change(self._queue, changes)
            if not (begin := page.next):
                return

    # --- writing ------------------------------------------------------------------------------------------

    def _write_later(self, change: ReminderChange) -> None:
        self._changes.append(change)
        self._has_changes.set()

    async def _write_forever(self) -> None:
        """Write the outcomes of calls in batches."""
        is_unavailable = False
        while True:
            await self._has_changes.wait()
            try:
                async with self._lock:
                    # The epoch changes with a database failover, which may lose what a call has saved. Such a call is
                    # retried instead of being marked as done. `pinned` rejects the write if the epoch changes again.
                    epoch = epoch_of(self._store)
                    changes = [self._valid_in(epoch, change) for change in self._changes[:CHANGES_MAX]]
                    with pinned(epoch):
                        await self._store.change(self._queue, changes)
                    del self._changes[: len(changes)]
                    for change in changes:
                        self.starts.release(self.starts.calls[change.before.grain, change.before.name])
                self._reminders.pacer.advance()
                is_unavailable = False
            except DbgrainsError as error:
                if not is_unavailable:
                    log.warning(
                        "failed to write reminders", queue=self._queue, count=len(self._changes), error=str(error)
                    )
                is_unavailable = True
                self.starts.clear()  # some may have been written, and so have moved in the queue
                await asyncio.sleep(PAUSE_S)
                self._retry_unwritten_jobs()
            if not self._changes:
                self._has_changes.clear()

    def _valid_in(self, epoch: int | None, change: ReminderChange) -> ReminderChange:
        """Replace the outcome of a call that has spanned a failover by a retry, because its commit may be lost."""
        entry = change.before
        if self.starts.calls[entry.grain, entry.name].epoch == epoch:
            return change
        return ReminderChange(entry, entry, self._store.now_us)

    def _retry_unwritten_jobs(self) -> None:
        """After a failure of the store, repeat finished `@transaction` jobs and publishes instead of deleting them.

        A store without epochs cannot tell whether it has lost their commits. If it has not, they skip the duplicate,
        which other methods and non-persistent topics cannot.
        """
        cluster, now_us = self._reminders.cluster, self._store.now_us
        for number, change in enumerate(self._changes):
            call = self.starts.calls[change.before.grain, change.before.name]
            job = call.plan.call
            if change.after is not None or job is None:
                continue
            publisher = JOB_PUBLISHER.get(cluster) if is_publish(job) else None
            is_stored_publish = publisher is not None and publisher.is_persistent(call.receiver.identity)
            if is_stored_publish or skips_duplicates(cluster, call.receiver.kind, job.method):
                self._changes[number] = ReminderChange(change.before, change.before, now_us)
