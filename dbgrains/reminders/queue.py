"""QueueActor: the grain that works on one queue of reminders.

Each queue has one such grain in the whole cluster. When its member is lost, the grain starts on another one, which goes
on. So no reminder is called by two members at once, unless a lease has just been lost.

The queue is read forwards, page by page, without changing it. A reminder stays where it is until its call has ended,
and is then written with its next moment. So nothing must be cleaned up after a crash: the next member finds what is
unfinished, and calls again. Now and then what was read before is checked, in case the database has gone back to an
earlier state.

A grain that is slow, or hangs, holds up no other: the queue is read past what would wait for it, and read again from
there when some of its calls have ended.

After a night thousands of reminders are due at once. The queues of a member begin their calls in short pieces of work
(`Slices`), so that the event loop also gets to what these calls wait for, and to the renewal of the lease. No call has
a task of its own: making and waking one would take a tenth of the time that a reminder needs.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from dbgrains.actor.failure_text import text_of
from dbgrains.actor.gate import GatedHeaders
from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping
from dbgrains.actor.task_set import TaskSet
from dbgrains.errors import (
    DbgrainsError,
    GrainError,
    NoMemberForKindError,
    NonRetryableError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
)
from dbgrains.grains.idempotency_key import IDEMPOTENCY_HEADER
from dbgrains.grains.interleaving import TurnMode
from dbgrains.grains.job_attempt import SUSPENDED
from dbgrains.grains.method import CallMessage
from dbgrains.logger import get_logger
from dbgrains.reminders.calls import (
    FORGET,
    MethodMissingError,
    call_grain,
    call_of,
    counts_as_attempt,
    headers_for,
    is_unread,
    jobs_max_of,
    key_of,
    may_still_run,
    receiver_of,
)
from dbgrains.reminders.jobs import store_failure_handler, wake_job
from dbgrains.reminders.messages import QUEUE_KIND, QueueTended, TendQueue
from dbgrains.reminders.rules import (
    KeepAsFailed,
    Next,
    Over,
    Plan,
    Step,
    after_failure,
    after_skip,
    after_success,
    due_after_step_back,
    is_skipped,
)
from dbgrains.reminders.schedule import SECOND_US, from_us
from dbgrains.reminders.store import PAGE_MAX, Place, ReminderChange, StoredReminder
from dbgrains.reminders.store_clock import SET_BACK_US, loop_us
from dbgrains.sansio.identity import ClusterIdentity, from_key_form

if TYPE_CHECKING:
    from dbgrains.cluster.call import ClusterCall
    from dbgrains.grains.cell import GrainCell
    from dbgrains.reminders.extension import Reminders

DRAIN_SHARE: Final = 0.9
"""Part of `ClusterConfig.activation_timeout_s` for which a queue that ends waits for its calls. The next member joins
those that go on."""

BEGIN_SHARE: Final = 0.2
"""Part of that time in which calls may still begin."""

LONG_S: Final = 5.0
"""Duration from which a call counts as long. A queue that would have to wait for one stays where it is."""

MOVED_AFTER_S: Final = 15.0
"""Time that a queue stays where it is at least: members that disagree about its place must not keep it from working."""

PAUSE_S: Final = 0.5
"""Pause after the store did not answer, or while the lease is in doubt."""

REREAD_S: Final = 30.0
"""Pause between two checks of what was read before."""

REREAD_PAGE_S: Final = 1.0
"""Pause between the pages of such a check. Millions of calls may wait there, and the rest of the queue must go on."""

EMPTY_S: Final = 60.0
"""Time after which a queue without reminders ends."""

ROOM_S: Final = 0.05
"""Time for which a queue with many calls waits for more of them to end, to read more reminders at once."""

SLEEP_MAX_S: Final = 3600.0

UNREADABLE_S: Final = 60
"""Pause before the next look at a reminder that this member can't read. A newer one may have the queue by then."""

OF_RECEIVER_MAX: Final = 64
"""Calls of one grain that are under way at once. They run one after the other, and each may wait for only so long."""

CHANGES_MAX: Final = 256

BOOKKEEPING_RETRY_US: Final = SECOND_US // 4

log = get_logger(__name__)

_Key = tuple[str, str]


@dataclass(slots=True)
class _Call:
    """Call that has not ended, or whose outcome was not written yet."""

    version: int
    """Version of the reminder that was read."""
    receiver: ClusterIdentity
    began_at: float
    passed_at_us: int | None = None
    """Moment at which the queue was read past the reminder, which was written anew meanwhile."""
    request: ClusterCall | None = None
    """The call of a grain whose kind this member hosts, once it has begun."""
    withdraw: Callable[[], object] | None = None
    """Takes the call back. None if it has ended, if its method is `@reentrant`, or if another member makes it."""
    is_shared: bool = False
    """True if its method is `@readonly`, so that the next such call may run beside it."""


class QueueActor:
    def __init__(self, reminders: Reminders) -> None:
        self._reminders = reminders
        self._store = reminders.store
        self._queue = 0
        self._cell: Any = None
        self._tasks = TaskSet(log, "reminder queue failed")
        self._calls: dict[_Key, _Call] = {}
        """By grain and name of the reminder."""
        self._changes: list[ReminderChange] = []
        self._has_changes = asyncio.Event()
        self._has_room = asyncio.Event()
        self._lock = asyncio.Lock()
        """Held while the store is asked: what a page shows must not be older than what was written."""
        self._under_way = Counter[ClusterIdentity]()
        self._passed: dict[ClusterIdentity, int] = {}
        """Receivers with too many calls, and the moment of the first reminder that was read past for that reason."""
        self._place = Place()
        self._furthest: Place | None = None
        """Place up to which the queue was read, while it is read again from an earlier one."""
        self._returned_for: set[ClusterIdentity] = set()
        """Receivers for which it is read again."""
        self._ahead_us: int | None = None
        """Time on the store's clock less that of the event loop, as of the last page."""
        self._seems_set_back = False
        self._is_ending = False
        self._has_warned = False
        """True after the first reminder that this member can't read."""
        self._began_at = self._asked_at = 0.0
        """Times at which this activation began, and was asked for last."""

    async def receive(self, context: GrainCell) -> object:
        message = context.message
        match message:
            case TendQueue():
                return await self._tend(context, message)
            case Started():
                self._cell, self._queue = context, int(context.identity)
                self._began_at = self._asked_at = asyncio.get_running_loop().time()
                self._begin(self._read_for_ever())
                self._begin(self._write_for_ever())
                log.debug("reminder queue opened", member=context.system.id, queue=self._queue, token=context.token)
            case Stopping():
                await self._drain()
            case Stopped() | Restarting():
                self._tasks.cancel()
                for call in self._calls.values():
                    if call.request is not None:
                        call.request.withdraw()
        return None

    def is_running(self, reminder: StoredReminder) -> bool:
        """True if the reminder's call is in flight, and is not known to wait in a mailbox."""
        call = self._calls.get((reminder.grain, reminder.name))
        return call is not None and (call.request is None or call.request.has_begun is not False)

    async def _tend(self, context: GrainCell, message: TendQueue) -> QueueTended:
        """Give the queue to the member that asks, if this one agrees that it should have it."""
        self._asked_at = asyncio.get_running_loop().time()
        if message.member_id in ("", context.system.id) or self._asked_at - self._began_at < MOVED_AFTER_S:
            return QueueTended(moves=False)
        identity = ClusterIdentity(QUEUE_KIND, context.identity)
        preferred = await context.system.cluster.lookup.locate(identity, frozenset())
        has_long_call = any(self._asked_at - call.began_at > LONG_S for call in self._calls.values())
        moves = preferred is not None and preferred.id == message.member_id and not has_long_call
        if moves:
            context.deactivate()
        return QueueTended(moves)

    def _begin(self, work: Any) -> asyncio.Task[None]:
        # In a context of its own: these tasks outlive the turn that starts them.
        task = Context().run(self._tasks.spawn, work, f"dbgrains reminders {self._queue}")
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self._cell.deactivate()  # the next activation begins anew

    async def _drain(self) -> None:
        """Read no more, and let the calls end that are under way."""
        self._is_ending = True
        time_s = DRAIN_SHARE * self._reminders.cluster.config.activation_timeout_s
        await self._wait_for_calls(time_s * BEGIN_SHARE)
        self._withdraw_waiting_calls()
        await self._wait_for_calls(time_s * (1 - BEGIN_SHARE))

    async def _wait_for_calls(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._calls:
                    self._has_room.clear()
                    await self._has_room.wait()

    def _withdraw_waiting_calls(self) -> None:
        """Take back the calls that wait for their turn: one that ends after this queue would be made a second time.

        If it is not known which call of a receiver runs, the two oldest stay: the second may begin at any moment.
        """
        may_stay: dict[ClusterIdentity, int] = {}  # number of further calls that are kept for each receiver
        for key, call in list(self._calls.items()):
            if call.withdraw is None or (call.request is not None and call.request.done):
                continue
            has_begun = None if call.request is None else call.request.has_begun
            left = may_stay.get(call.receiver, 2)
            if has_begun is False or not left:
                call.withdraw()
                self._forget(key)
                may_stay[call.receiver] = 0
            elif call.is_shared:
                may_stay[call.receiver] = 1
            else:
                may_stay[call.receiver] = 0 if has_begun else left - 1

    # --- reading ------------------------------------------------------------------------------------------

    async def _read_for_ever(self) -> None:
        loop = asyncio.get_running_loop()
        reread_at, reread_from = loop.time() + REREAD_S, None
        is_away = False
        while not self._is_ending:
            room = await self._wait_for_room()
            if not self._cell.may_act:
                await asyncio.sleep(PAUSE_S)
                continue
            try:
                if loop.time() >= reread_at:
                    reread_from = await self._reread_page(reread_from or Place())
                    reread_at = loop.time() + (REREAD_S if reread_from is None else REREAD_PAGE_S)
                wait_s = await self._read_page(room)
            except DbgrainsError as error:
                if not is_away:
                    log.warning("reminders not read", queue=self._queue, error=str(error))
                is_away = True
                self._begin_anew()
                self._doubt_ends()
                await asyncio.sleep(PAUSE_S)
                continue
            is_away = False
            if wait_s > 0:
                await self._store.wait(self._queue, min(wait_s, SLEEP_MAX_S, max(0.0, reread_at - loop.time())))

    async def _wait_for_room(self) -> int:
        """Return the number of calls that may begin: at least one, and mostly several, which are read together."""
        calls_max = self._reminders.calls_max
        with suppress(TimeoutError):
            async with asyncio.timeout(ROOM_S):
                while calls_max - len(self._calls) < min(PAGE_MAX, calls_max) // 4:
                    self._has_room.clear()
                    await self._has_room.wait()
        while calls_max <= len(self._calls):
            self._has_room.clear()
            await self._has_room.wait()
        return calls_max - len(self._calls)

    async def _read_page(self, room: int) -> float:
        """Call for the reminders of the next page, `room` at most. Returns the time until there may be more."""
        found: list[StoredReminder] = []
        is_further = False
        async with self._lock:
            page = await self._store.due(self._queue, self._place, PAGE_MAX)
            if not self._cell.may_act:  # its calls would fail and be put off, so that later ones came first
                return 0.0
            if self._was_set_back(page.now_us):
                log.warning("the clock of the reminders was set back", queue=self._queue, now=str(from_us(page.now_us)))
                self._begin_anew()
                await self._correct(page.now_us)
                return 0.0
            for at_us, reminder in page.due:
                key = reminder.grain, reminder.name
                if (call := self._calls.get(key)) is not None:
                    if call.version != reminder.version:  # its method has set it again, and goes on
                        call.passed_at_us = at_us
                elif len(found) == room:
                    break
                elif not self._has_passed(receiver := receiver_of(reminder, reminder.read()[0]), at_us):
                    found.append(reminder)
                    self._calls[key] = _Call(reminder.version, receiver, asyncio.get_running_loop().time())
                    self._under_way[receiver] += 1
                self._place = Place(at_us, key)
                if self._furthest is not None and at_us > self._furthest.at_us:
                    self._furthest = None
                    self._returned_for.clear()
                elif self._furthest is not None and not self._returned_for:
                    self._place, self._furthest, is_further = self._furthest, None, True
                    break
        if found:
            await self._reminders.slices.spread(self._begin_calls(found))
        if page.is_full or is_further or len(found) == room:
            return 0.0
        if page.next_us is not None:
            return max(0.001, (page.next_us - self._store.now_us) / SECOND_US)
        if not self._calls and asyncio.get_running_loop().time() - self._asked_at > EMPTY_S:
            self._cell.deactivate()
        return EMPTY_S

    async def _reread_page(self, place: Place) -> Place | None:
        """Begin anew if a reminder has appeared in what was read before. Returns where to go on; None at the end."""
        async with self._lock:
            page = await self._store.due(self._queue, place, PAGE_MAX)
            for at_us, reminder in page.due:
                key = reminder.grain, reminder.name
                if at_us > self._place.at_us:
                    return None
                if key not in self._calls and receiver_of(reminder, reminder.read()[0]) not in self._passed:
                    self._begin_anew()
                    return None
                place = Place(at_us, key)
        return place if page.is_full else None

    def _has_passed(self, receiver: ClusterIdentity, at_us: int) -> bool:
        """Read past a reminder if its receiver has too many calls, or others that come first were passed."""
        if receiver not in self._passed and self._under_way[receiver] < OF_RECEIVER_MAX:
            return False
        self._passed[receiver] = min(at_us, self._passed.get(receiver, at_us))
        self._returned_for.discard(receiver)
        return True

    def _return_to(self, at_us: int, receiver: ClusterIdentity) -> None:
        """Read the queue again from a moment on, until there is no more to find for `receiver`."""
        if at_us <= self._place.at_us:
            self._furthest = self._furthest or self._place
            self._place = Place(at_us)
        if self._furthest is not None and at_us <= self._furthest.at_us:  # also while it is read again for another
            self._returned_for.add(receiver)

    def _begin_anew(self) -> None:
        self._place, self._furthest = Place(), None
        self._returned_for.clear()

    def _was_set_back(self, now_us: int) -> bool:
        """True if the store's clock is behind what it has shown before. One late answer proves nothing, two do."""
        ahead_us = now_us - loop_us()
        is_behind = self._ahead_us is not None and ahead_us < self._ahead_us - SET_BACK_US
        if is_behind and not self._seems_set_back:
            self._seems_set_back = True
            return False
        self._ahead_us, self._seems_set_back = ahead_us, False
        return is_behind

    async def _correct(self, now_us: int) -> None:
        """Bring forward what would be silent for as long as the clock was set back."""
        begin, is_over = 0, False
        while not is_over:
            page = await self._store.page(self._queue, begin, failed=False)
            changes = []
            for reminder in page.reminders:
                due_us = due_after_step_back(*reminder.read(), reminder.due_us, now_us)
                if due_us != reminder.due_us and (reminder.grain, reminder.name) not in self._calls:
                    changes.append(ReminderChange(reminder, replace(reminder, due_us=due_us), due_us))
            if changes:
                await self._store.change(self._queue, changes)
            begin, is_over = page.next, not page.next

    # --- calling ------------------------------------------------------------------------------------------

    def _begin_calls(self, reminders: Sequence[StoredReminder]) -> Iterator[None]:
        for reminder in reminders:
            if self._is_ending:  # the next member calls it
                self._forget((reminder.grain, reminder.name))
            else:
                Context().run(self._begin_call, reminder)  # the piece of work may have the context of any turn
            yield

    def _begin_call(self, reminder: StoredReminder) -> None:
        """Call the grain, unless it is too late for that, or this due time was called for already."""
        plan, progress = reminder.read()
        now_us = self._store.now_us
        if not plan.method:
            if not self._has_warned:  # `dbgrains reminders` lists all of them
                self._has_warned = True
                log.warning("reminder not readable", grain=reminder.grain, reminder=reminder.name, error=progress.error)
            self._write_later(ReminderChange(reminder, reminder, now_us + UNREADABLE_S * SECOND_US))
            return
        if plan.wakes is not None or (progress.failed and plan.on_failure is not None):
            self._begin(self._do_bookkeeping(reminder))
            return
        if progress.called:
            self._add_change(reminder, after_success(plan, progress, reminder.due_us, now_us))
            return
        if is_skipped(plan, progress, reminder.due_us, now_us):
            self._add_change(reminder, after_skip(plan, progress, reminder.due_us, now_us))
            return
        identity = receiver_of(reminder, plan)
        cluster, timeout_s = self._reminders.cluster, self._reminders.call_timeout_s
        headers = headers_for(reminder, progress, plan.call)
        is_limited = plan.call is not None and jobs_max_of(cluster, identity.kind) is not None
        if identity.kind not in cluster.kinds or plan.method == FORGET or is_limited:
            self._begin(self._call_in_task(reminder, identity, plan, headers))
            return
        begun = self._calls[reminder.grain, reminder.name]
        try:
            self._cell.check_gate()
            gated = GatedHeaders.of(self._cell, {**headers, IDEMPOTENCY_HEADER: key_of(headers)})
            message = call_of(cluster, identity.kind, plan.method, reminder.due_us, plan.call)
            if cluster.has_interceptors:
                withdraw: Callable[[], object] = self._begin(self._call_in_task(reminder, identity, plan, gated)).cancel
            else:
                call = begun.request = cluster.begin_request(
                    identity.identity, identity.kind, message, timeout_s, gated
                )
                call.asyncio_future.add_done_callback(partial(self._called, reminder, message))
                withdraw = call.withdraw
        except Exception as error:  # noqa: BLE001  whatever it is, the reminder must not fall silent
            self._not_called(reminder, error)
            return
        begun.withdraw = None if message.method.mode is TurnMode.FREE else withdraw
        begun.is_shared = message.method.mode is TurnMode.SHARED

    def _called(self, reminder: StoredReminder, message: CallMessage, answer: asyncio.Future[object]) -> None:
        """Decide what follows a call that has ended."""
        if answer.cancelled():
            return  # this activation has ended
        error = answer.exception()
        if error is None:
            self._succeeded(reminder)
            return
        if isinstance(error, DbgrainsError):
            message.method.name_in(error, receiver_of(reminder, reminder.read()[0]).identity)
        self._not_called(reminder, error)

    def _not_called(self, reminder: StoredReminder, error: BaseException) -> None:
        """Let a member of another version make a call that doesn't fit the class of this one, if there is one."""
        plan, progress = reminder.read()
        identity = receiver_of(reminder, plan)
        if is_unread(error) and self._reminders.cluster.other_versions(identity.kind):
            headers = GatedHeaders.of(self._cell, headers_for(reminder, progress, plan.call))
            self._begin(self._call_in_task(reminder, identity, plan, headers))
        else:
            self._begin(self._failed(reminder, error))

    async def _call_in_task(
        self, reminder: StoredReminder, identity: ClusterIdentity, plan: Plan, headers: dict[str, str]
    ) -> None:
        """Make a call that takes more than a request: another member has to make it, or interceptors run around it."""
        cluster, timeout_s = self._reminders.cluster, self._reminders.call_timeout_s
        try:
            await call_grain(cluster, identity, plan.method, reminder.due_us, timeout_s, headers, plan.call)
        except Exception as error:  # noqa: BLE001  as above
            await self._failed(reminder, error)
        else:
            self._succeeded(reminder)

    async def _do_bookkeeping(self, reminder: StoredReminder) -> None:
        """Deliver a wake-up, or store the handler of a failed job. Both are retried until they succeed."""
        plan, progress = reminder.read()
        is_done = False
        with suppress(DbgrainsError):
            self._cell.check_gate()
            if plan.wakes is not None:
                is_done = await wake_job(self._store, plan.wakes)
            elif plan.on_failure is not None:
                await store_failure_handler(self._store, reminder, plan.on_failure)  # voids the retry below
        retry_us = self._store.now_us + BOOKKEEPING_RETRY_US * 2 ** min(progress.pauses, 8)
        retry = Next(reminder.due_us, retry_us, replace(progress, pauses=progress.pauses + 1))
        self._add_change(reminder, Over() if is_done else retry)

    def _succeeded(self, reminder: StoredReminder) -> None:
        self._calls[reminder.grain, reminder.name].withdraw = None
        self._add_change(reminder, after_success(*reminder.read(), reminder.due_us, self._store.now_us))

    async def _failed(self, reminder: StoredReminder, error: BaseException) -> None:
        self._calls[reminder.grain, reminder.name].withdraw = None
        plan, progress = reminder.read()
        code = error.code if isinstance(error, GrainError) else ""
        if code == SUSPENDED:  # void if the grain has parked the job; otherwise the job is replayed
            self._write_later(ReminderChange(reminder, reminder, self._store.now_us))
            return
        if plan.call is not None and may_still_run(error) and await self._is_current(reminder):
            if self._is_ending:
                self._forget((reminder.grain, reminder.name))
            else:
                self._begin_call(reminder)  # joins the running turn, so that a long job is not restarted
            return
        step = after_failure(
            plan, progress, reminder.due_us, self._store.now_us, text_of(error),
            has_run=counts_as_attempt(error), random=self._reminders.cluster.system.random.random(),
            is_final=code == NonRetryableError.code,
        )  # fmt: skip
        is_last = step.progress.failed and await self._is_current(reminder)
        self._add_change(reminder, step)
        identity = from_key_form(reminder.grain)
        fields = {
            "kind": identity.kind, "identity": identity.identity, "reminder": reminder.name, "method": plan.method,
            "error": step.progress.error,
        }  # fmt: skip
        if is_last:
            log.error("reminder failed for good", **fields, attempts=step.progress.failures)
        elif isinstance(error, MethodMissingError) and not progress.pauses:
            log.warning("reminder without a method", **fields)
        elif isinstance(error, NoMemberForKindError):
            about = {"identity": (receiver := receiver_of(reminder, plan)).identity}
            self._cell.system.summary.warning("stored call waits for a member with its kind", about, kind=receiver.kind)
        elif plan.call is not None:
            self._warn_if_overtaken(receiver_of(reminder, plan), error)

    def _warn_if_overtaken(self, receiver: ClusterIdentity, error: BaseException) -> None:
        """Warn of a stored call that did not begin because of too much load. No caller gets its error."""
        if isinstance(error, RequestTimeoutError) and error.outcome is Outcome.NOT_STARTED:
            what, advice = "waited too long for its turn", "raise Reminders(call_timeout_s=)"
        elif isinstance(error, OverloadedError):
            what, advice = "found no room", "let more calls wait, by ClusterConfig.waiting_line"
        else:
            return
        text, about = f"stored call {what}, and later ones may come first", {"identity": receiver.identity}
        self._cell.system.summary.warning(text, about, kind=receiver.kind, help=advice)

    async def _is_current(self, reminder: StoredReminder) -> bool:
        """False if the reminder has another version: its call was acknowledged, or it was set again or cancelled."""
        try:
            stored = await self._store.get(reminder.grain, reminder.name)
        except DbgrainsError:
            return True
        return stored is not None and stored.version == reminder.version

    # --- writing ------------------------------------------------------------------------------------------

    def _add_change(self, reminder: StoredReminder, step: Step) -> None:
        """Write what follows a call, with the next others."""
        match step:
            case Next(due_us, at_us, progress):
                after = replace(reminder, due_us=due_us, progress=progress.as_text())
                change = ReminderChange(reminder, after, at_us)
            case KeepAsFailed(progress):
                change = ReminderChange(reminder, replace(reminder, progress=progress.as_text()))
            case Over():
                change = ReminderChange(reminder, None)
        self._write_later(change)

    def _write_later(self, change: ReminderChange) -> None:
        self._changes.append(change)
        self._has_changes.set()

    async def _write_for_ever(self) -> None:
        """Write what became of the calls, all that has ended meanwhile together."""
        is_away = False
        while True:
            await self._has_changes.wait()
            try:
                async with self._lock:
                    changes = self._changes[:CHANGES_MAX]
                    await self._store.change(self._queue, changes)
                    del self._changes[: len(changes)]
                    for change in changes:
                        self._forget((change.before.grain, change.before.name))
                is_away = False
            except DbgrainsError as error:
                if not is_away:
                    log.warning("reminders not written", queue=self._queue, count=len(self._changes), error=str(error))
                is_away = True
                self._begin_anew()  # some of them may have been written, and have left their places
                await asyncio.sleep(PAUSE_S)
                self._doubt_ends()
            if not self._changes:
                self._has_changes.clear()

    def _doubt_ends(self) -> None:
        """After a failure of the store, make calls of the outbox again instead of removing them.

        The store may have lost what their grains have saved. A grain that finds it still there doesn't run an `@atomic`
        method again.
        """
        now_us = self._store.now_us
        for number, change in enumerate(self._changes):
            if change.after is None and self._may_have_saved(change.before):
                self._changes[number] = ReminderChange(change.before, change.before, now_us)

    def _may_have_saved(self, reminder: StoredReminder) -> bool:
        """True for a call of the outbox to a grain that has states, or whose class is unknown here."""
        plan = reminder.read()[0]
        kind = self._reminders.cluster.kinds.get(receiver_of(reminder, plan).kind)
        return plan.call is not None and (kind is None or getattr(kind, "class_with_states", None) is not None)

    def _forget(self, key: _Key) -> None:
        call = self._calls.pop(key)
        receiver = call.receiver
        self._under_way[receiver] -= 1
        if call.passed_at_us is not None:
            self._return_to(call.passed_at_us, receiver)
        if self._under_way[receiver] <= OF_RECEIVER_MAX // 2 and receiver in self._passed:
            self._return_to(self._passed.pop(receiver), receiver)
        if not self._under_way[receiver]:
            del self._under_way[receiver]
        self._has_room.set()

    def __repr__(self) -> str:
        return f"QueueActor({self._queue}, calls={len(self._calls)})"
