"""QueueActor: the grain that processes one queue of reminders and jobs.

Each queue has one such grain in the cluster, so no entry is called by two members concurrently, unless a lease has just
expired. If its member crashes, the grain is activated on another one.

The queue is read forwards, page by page, without being changed. An entry stays in place until its call has ended, and
only then is rescheduled or deleted. So a crash needs no cleanup: the next member finds the unfinished entries and calls
them again. The part that was already read is read again after possible data loss. It is also checked periodically,
because a store in a separate database sends no such signal.

After an outage, thousands of entries are due together. Their calls start at the pace of the member's `Intake`, and in
short time slices (`Slices`), because a method may run inline.

`queue_cursor` decides what to read, `queue_calls` makes the calls, and `handover` ends them when the queue stops. This
module does the reading and writing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.data_loss import on_possible_data_loss
from dbgrains.core.cluster.extensions import core_cluster
from dbgrains.core.cluster.slots import JOB_PUBLISHER
from dbgrains.core.cluster.timeline import epoch_of, pinned
from dbgrains.errors import DbgrainsError
from dbgrains.jobs.queue.calls import is_publish, receiver_of, skips_duplicates
from dbgrains.jobs.queue.cursor import Lane, QueueCursor
from dbgrains.jobs.queue.handover import QueueDrain
from dbgrains.jobs.queue.intake import resumes_run
from dbgrains.jobs.queue.messages import QUEUE_KIND, QueueTended, TendQueue
from dbgrains.jobs.queue.queue_calls import Call, QueueCalls
from dbgrains.jobs.queue.recovery import Recovery
from dbgrains.jobs.queue.rules import Plan, due_after_step_back, is_tracked
from dbgrains.jobs.queue.sending import jobs_max_of, runs_exclusively
from dbgrains.jobs.queue.store import PAGE_MAX, DuePage, Place, ReminderChange, StoredReminder
from dbgrains.jobs.queue.store_clock import SetBackDetector, loop_us
from dbgrains.jobs.reminders.schedule import SECOND_US, from_us
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ClusterIdentity

if TYPE_CHECKING:
    from dbgrains.core.activation.view import ActivationView
    from dbgrains.jobs.queue.runtime import ReminderRuntime

HELD_POLL_S: Final = 0.1
"""Interval between reads while grains are held, to notice their release."""

LONG_S: Final = 5.0
"""A queue does not move to another member while one of its calls has been in flight for longer than this."""

MOVED_AFTER_S: Final = 15.0
"""Minimum time on one member. Members that disagree about a queue's location must not keep it from working."""

PAUSE_S: Final = 0.5
"""Backoff while the store is unavailable, or the lease is in doubt."""

REREAD_S: Final = 30.0
"""Interval between checks of the part that was already read."""

REREAD_PAGE_S: Final = 1.0
"""Delay between the pages of such a check. It may cover millions of skipped entries."""

EMPTY_S: Final = 60.0
"""Time after which an empty queue is deactivated."""

BATCH_WAIT_S: Final = 0.05
"""A busy queue waits this long for more calls to end, so that it can read a larger batch."""

SLEEP_MAX_S: Final = 3600.0

LANE_MAX: Final = 64
"""Calls in flight to one grain. They run one at a time, and each may wait only for `call_timeout_s`."""

LANE_SHARE_MAX: Final = 8
"""Calls in flight to one grain of a kind with `jobs_max`. The rest of the kind's lane is left to its other grains."""

CHANGES_MAX: Final = 256

log = get_logger(__name__)


class QueueActor:
    """Processes one queue of reminders and jobs: one task reads due entries and starts their calls, and one writes the
    outcomes. An entry stays in the queue until then, so `_cursor` tracks how far it was read, and `_calls` has the
    entries in flight. A *lane* limits the calls to one receiver: the cursor skips the excess, and returns later.
    """

    def __init__(self, reminders: ReminderRuntime) -> None:
        self._reminders = reminders
        self._store = reminders.store
        self._queue = 0
        self._cell: ActivationView
        self._tasks = TaskSet(log, "reminder queue failed")
        self._cursor = QueueCursor()
        self._clock = SetBackDetector()
        self._calls: dict[tuple[str, str], Call] = {}
        """By grain and name of the entry."""
        self._call_ended = asyncio.Event()
        self._changes: list[ReminderChange] = []
        """Outcomes that are not written yet."""
        self._has_changes = asyncio.Event()
        self._lock = asyncio.Lock()
        """Held during each request to the store, so that no page is older than a change that was written."""
        self._is_page_in_doubt = False
        """True if possible data loss was signalled since the latest page was requested."""
        self._drain: QueueDrain
        self._held: set[ClusterIdentity] = set()
        """The grains that an earlier activation is still calling. Their entries are skipped."""
        self._idle: asyncio.Timeout | None = None
        """Ends the reader's wait for due entries early."""
        self._has_new_entry = False
        """True if an entry may have appeared since the latest read started."""
        self._started_at = self._last_request_at = 0.0
        self._recovery: Recovery | None = None
        """None before the first read."""

    async def receive(self, context: ActivationView) -> object:
        message = context.message
        match message:
            case TendQueue():
                if not message.member_id:  # an entry was just stored
                    self._end_wait_for_entries()
                return await self._stay_or_move(context, message)
            case Started():
                self._cell, self._queue = context, int(context.identity)
                self._started_at = self._last_request_at = asyncio.get_running_loop().time()
                self._drain = QueueDrain(
                    self._reminders.handover, context, self._calls, self._tasks,
                    release=lambda call: self._release(call.reminder),
                    wait_for_calls=lambda timeout_s: self._wait_until(lambda: not self._calls, timeout_s),
                )  # fmt: skip
                self._spawn(self._read_forever(QueueCalls(self._reminders, context, self._spawn, self._write_later)))
                self._spawn(self._write_forever())
                self._spawn(self._reread_after_data_loss())
                log.debug("reminder queue opened", member=context.system.id, queue=self._queue, token=context.token)
            case Stopping():
                await self._drain.run()
            case Stopped() | Restarting():
                self._drain.queue_stopped()
        return None

    def is_running(self, reminder: StoredReminder) -> bool:
        """True if the reminder's call is in flight, and is not known to wait in a mailbox."""
        call = self._calls.get((reminder.grain, reminder.name))
        return call is not None and (call.request is None or call.request.has_begun is not False)

    async def _stay_or_move(self, context: ActivationView, message: TendQueue) -> QueueTended:
        """Migrate the queue to the requesting member, if this member agrees that it belongs there."""
        now = self._last_request_at = asyncio.get_running_loop().time()
        if message.member_id in ("", context.system.id) or now - self._started_at < MOVED_AFTER_S:
            return QueueTended(moves=False)
        identity = ClusterIdentity(QUEUE_KIND, context.identity)
        preferred = await core_cluster(context.system).lookup.locate(identity, frozenset())
        has_long_call = any(now - call.began_at > LONG_S for call in self._calls.values())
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

    # --- calls in flight ----------------------------------------------------------------------------------

    async def _wait_until(self, condition: Callable[[], bool], timeout_s: float | None) -> None:
        """Wait for a condition that the end of a call can fulfil, or for the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    self._call_ended.clear()
                    await self._call_ended.wait()

    def _release(self, reminder: StoredReminder) -> None:
        call = self._calls.pop((reminder.grain, reminder.name))
        place = self._cursor.place
        if call.rewritten_at_us is not None:
            self._cursor.rewind(call.rewritten_at_us, call.lane)
        self._cursor.release(call.lane)
        if call.has_follow_up or self._cursor.place != place:  # or it was rewound, to entries that waited for this call
            self._end_wait_for_entries()
        self._call_ended.set()

    def _lane_of(self, reminder: StoredReminder, receiver: ClusterIdentity, plan: Plan) -> Lane:
        """A workflow, or a kind with `jobs_max`, has one lane. Otherwise its backlog would fill the whole queue."""
        cluster = self._reminders.cluster
        if resumes_run(reminder, plan):
            hosts = cluster.member_list.topology.hosting(receiver.kind)
            return self._reminders.intake.lane_of_runs(receiver.kind, hosts=len(hosts))
        if plan.call is None or (jobs_max := jobs_max_of(cluster, receiver.kind)) is None:
            return Lane(receiver, LANE_MAX)
        shared = Lane(receiver.kind, max(LANE_MAX, jobs_max))
        return Lane(receiver, LANE_SHARE_MAX, shared) if runs_exclusively(cluster, receiver.kind, plan.call) else shared

    # --- reading ------------------------------------------------------------------------------------------

    async def _read_forever(self, calls: QueueCalls) -> None:
        """Start due calls, at most `calls_max` at a time, and periodically recheck the part that was already read."""
        loop = asyncio.get_running_loop()
        calls_max = self._reminders.calls_max
        batch_min = min(PAGE_MAX, calls_max) // 4
        reread_at = loop.time() + REREAD_S
        reread_from: Place | None = None
        is_unavailable = False
        await self._reminders.handover.fetch_missed_holds(self._queue)
        while not self._drain.has_started:
            # Wait briefly for enough capacity to make a read worthwhile, and then without a limit for any capacity.
            await self._wait_until(lambda: calls_max - len(self._calls) >= batch_min, BATCH_WAIT_S)
            await self._wait_until(lambda: len(self._calls) < calls_max, None)
            if not self._cell.may_act:
                await asyncio.sleep(PAUSE_S)
                continue
            try:
                if loop.time() >= reread_at:
                    reread_from = await self._check_for_missed_entries(reread_from or Place())
                    reread_at = loop.time() + (REREAD_S if reread_from is None else REREAD_PAGE_S)
                self._has_new_entry = False  # `_end_wait_for_entries` sets it, if one is stored during the read
                wait_s = await self._read_page(calls, calls_max - len(self._calls))
            except DbgrainsError as error:
                if not is_unavailable:
                    log.warning("failed to read reminders", queue=self._queue, error=str(error))
                is_unavailable = True
                self._cursor.reset()
                self._retry_unwritten_jobs()
                await asyncio.sleep(PAUSE_S)
                continue
            is_unavailable = False
            if wait_s > 0 and not self._has_new_entry:
                until_reread_s = max(0.0, reread_at - loop.time())
                await self._wait_for_entries(min(wait_s, HELD_POLL_S if self._held else SLEEP_MAX_S, until_reread_s))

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
            self._is_page_in_doubt = True
            is_due.set()

        listener = on_possible_data_loss(self._cell.system, on_signal)
        try:
            while True:
                await is_due.wait()
                async with self._lock:
                    is_due.clear()
                    self._cursor.reset()
                    self._retry_unwritten_jobs()
                self._end_wait_for_entries()
        finally:
            listener.unsubscribe()

    async def _read_page(self, calls: QueueCalls, capacity: int) -> float:
        """Start at most `capacity` calls from the next page. Returns the time until more may be due, or 0 to read on.

        The lock keeps outcomes from being written during the read, or the page could list a call that has just ended.
        """
        async with self._lock:
            self._is_page_in_doubt = False  # set again if the database may lose data before these calls start
            held = self._reminders.handover.held_in(self._queue)  # before the read, which then sees their outcomes
            if self._held - held:
                self._cursor.reset()
            self._held = held
            sent_us = loop_us()
            page = await self._store.due(self._queue, self._cursor.place, PAGE_MAX)
            if self._drain.has_started or not self._cell.may_act:  # its calls would fail, and so lose their order
                return 0.0
            if self._clock.was_set_back(sent_us, page.now_us):
                log.warning(
                    "the clock of the reminders was set back",
                    queue=self._queue,
                    now=str(from_us(page.now_us)),
                    help="the database's clock has jumped backwards. Recurring reminders are rescheduled",
                )
                self._cursor.reset()
                await self._correct_due_times(page.now_us)
                return 0.0
            admitted, has_more = self._admit(page, capacity)
        if not await self._start_in_batches(calls, admitted) or has_more:
            return 0.0
        if page.next_us is not None:
            return max(0.001, (page.next_us - self._store.now_us) / SECOND_US)
        if not self._calls and asyncio.get_running_loop().time() - self._last_request_at > EMPTY_S:
            self._cell.deactivate()
        return EMPTY_S

    def _admit(self, page: DuePage, capacity: int) -> tuple[list[Call], bool]:
        """Choose at most `capacity` entries of a page to call, add them to `_calls`, and move the cursor past them.

        Returns the calls to start, and whether more entries may be due.
        """
        if self._recovery is None:
            self._recovery = Recovery(self._reminders.cluster, page.now_us)
        admitted: list[Call] = []
        epoch = epoch_of(self._store)
        now = asyncio.get_running_loop().time()
        for at_us, reminder in page.due:
            key = reminder.grain, reminder.name
            if (call := self._calls.get(key)) is not None:  # already in flight
                if call.reminder.version != reminder.version:  # its running method has rescheduled it
                    call.rewritten_at_us = at_us  # the cursor returns here when the call has ended
            elif len(admitted) == capacity:
                break
            else:
                plan, progress = reminder.read()
                receiver = receiver_of(reminder, plan)
                lane = self._lane_of(reminder, receiver, plan)
                if receiver not in self._held and self._cursor.admit(lane, at_us):  # False if the lane is full
                    call = self._calls[key] = Call(reminder, plan, progress, receiver=receiver, lane=lane, began_at=now)
                    call.is_early = reminder.due_us > page.now_us
                    # A job that may have run before must record its start, so that repeated crashes are counted.
                    call.is_tracked = is_tracked(plan, progress, is_recovered=self._recovery.admit(call, at_us))
                    call.is_tracked |= is_publish(plan.call) and at_us > reminder.due_us  # as in an operator's retry
                    call.epoch = epoch  # to detect a database failover during the call
                    admitted.append(call)
            if not self._cursor.advance(Place(at_us, key)):  # the cursor has jumped ahead, so read a new page
                return admitted, True
        return admitted, page.is_full or len(admitted) == capacity

    async def _start_in_batches(self, calls: QueueCalls, admitted: Sequence[Call]) -> bool:
        """Start the calls of a page in batches, whose size `intake` adapts to the member's load.

        Returns False if the remaining entries must be read again, for one of two reasons. The member's lease may have
        expired, so that their calls would fail and be retried out of order. Or the database may have lost the
        transaction that stored a job, and that job must not run.
        """
        while admitted:
            count = len(admitted)
            if not self._drain.has_started:
                count = await self._reminders.intake.take(count, self._queue)
            # Since the page was read, the database may have lost data, or failed over, which changes its epoch.
            may_be_lost = self._is_page_in_doubt or admitted[0].epoch != epoch_of(self._store)
            if may_be_lost or not self._cell.may_act:
                for call in admitted:
                    self._release(call.reminder)
                self._cursor.reset()
                return False
            await self._reminders.slices.spread(self._start(calls, admitted[:count]))  # lets other tasks run in between
            admitted = admitted[count:]
        return True

    def _start(self, calls: QueueCalls, admitted: Sequence[Call]) -> Iterator[None]:
        for call in admitted:
            if self._drain.has_started:  # the next member starts it
                self._release(call.reminder)
            else:
                Context().run(calls.start, call)  # a time slice may run in the context of any turn
            yield

    async def _check_for_missed_entries(self, place: Place) -> Place | None:
        """Check one page of the part that was already read, and reset the cursor if it has missed an entry there.

        A database that loses a write can bring a deleted entry back. Returns where to continue, or None at the end.
        """
        async with self._lock:
            if not self._calls:  # an idle queue has nothing to pass over, so its next read can serve as the check
                self._cursor.reset()
                return None
            page = await self._store.due(self._queue, place, PAGE_MAX)
            for at_us, reminder in page.due:
                if at_us > self._cursor.place.at_us:  # normal reads will reach the rest
                    return None
                key, plan = (reminder.grain, reminder.name), reminder.read()[0]
                lane = self._lane_of(reminder, receiver_of(reminder, plan), plan)
                # An entry behind the cursor should be in flight, or be waiting because its lane was full.
                if key not in self._calls and not self._cursor.has_skipped(lane):
                    self._cursor.reset()
                    return None
                place = Place(at_us, key)
        return place if page.is_full else None

    async def _correct_due_times(self, now_us: int) -> None:
        """Bring recurring reminders forward, which would otherwise pause for as long as the clock was set back."""
        begin = 0
        while True:
            page = await self._store.page(self._queue, begin, failed=False)
            changes = []
            for reminder in page.reminders:
                due_us = due_after_step_back(*reminder.read(), reminder.due_us, now_us)
                if due_us != reminder.due_us and (reminder.grain, reminder.name) not in self._calls:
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
                        self._release(change.before)
                is_unavailable = False
            except DbgrainsError as error:
                if not is_unavailable:
                    log.warning(
                        "failed to write reminders", queue=self._queue, count=len(self._changes), error=str(error)
                    )
                is_unavailable = True
                self._cursor.reset()  # some may have been written, and so have moved in the queue
                await asyncio.sleep(PAUSE_S)
                self._retry_unwritten_jobs()
            if not self._changes:
                self._has_changes.clear()

    def _valid_in(self, epoch: int | None, change: ReminderChange) -> ReminderChange:
        """Replace the outcome of a call that has spanned a failover by a retry, because its commit may be lost."""
        entry = change.before
        if self._calls[entry.grain, entry.name].epoch == epoch:
            return change
        return ReminderChange(entry, entry, self._store.now_us)

    def _retry_unwritten_jobs(self) -> None:
        """After a failure of the store, repeat finished `@transaction` jobs and publishes instead of deleting them.

        A store without epochs cannot tell whether it has lost their commits. If it has not, they skip the duplicate,
        which other methods and non-persistent topics cannot.
        """
        cluster, now_us = self._reminders.cluster, self._store.now_us
        for number, change in enumerate(self._changes):
            call = self._calls[change.before.grain, change.before.name]
            job = call.plan.call
            if change.after is not None or job is None:
                continue
            publisher = JOB_PUBLISHER.get(cluster) if is_publish(job) else None
            is_stored_publish = publisher is not None and publisher.is_persistent(call.receiver.identity)
            if is_stored_publish or skips_duplicates(cluster, call.receiver.kind, job.method):
                self._changes[number] = ReminderChange(change.before, change.before, now_us)
