"""QueueCalls: calls the grains for the due entries of one queue, and decides from each outcome what to write.

An ordinary call has no task of its own: creating and waking one would add a tenth to the cost of a reminder.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final, cast

from msgspec.structs import replace

from dbgrains.actor.fence import FencedHeaders
from dbgrains.core.activation.turns.job_attempt import is_suspension
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.slots import JOB_TRACKER
from dbgrains.core.cluster.timeline import pinned
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.core.messaging.call import ClusterCall
from dbgrains.errors import (
    ActivationFailedError,
    DbgrainsError,
    MessageError,
    NoMemberForKindError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
    SerializationError,
)
from dbgrains.errors.failure_text import text_of
from dbgrains.errors.full_database import is_database_full
from dbgrains.errors.non_retryable import is_non_retryable
from dbgrains.jobs.queue.calls import FORGET, MethodMissingError, headers_for, id_of, is_publish
from dbgrains.jobs.queue.job_entries import end_of, find_job, store_failure_handler
from dbgrains.jobs.queue.messages import CallReminded
from dbgrains.jobs.queue.rules import (
    ERROR_LENGTH_MAX,
    LATE_MAX,
    KeepAsFailed,
    Next,
    Over,
    Plan,
    Progress,
    Step,
    StoredCall,
    after_failure,
    after_skip,
    after_success,
    counts_as_attempt,
    is_skipped,
    may_still_run,
    skipped_due_times,
)
from dbgrains.jobs.queue.sending import call_grain, call_of, hosted_workflow, is_unsupported_call, key_of
from dbgrains.jobs.queue.slot import RUN_JOBS
from dbgrains.jobs.queue.stepped_jobs import held, shows_steps
from dbgrains.jobs.queue.store import ReminderChange, StoredReminder
from dbgrains.jobs.queue.tickets import Ticket
from dbgrains.jobs.reminders.schedule import SECOND_US, from_us
from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import IDEMPOTENCY_HEADER, PERMIT_HEADER, TRACKED_HEADER, URGENT_HEADER
from dbgrains.model.identity import ClusterIdentity, from_key_form
from dbgrains.util.backoff import backoff_s
lazy from dbgrains.actor.cells.cell import Cell
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.jobs.queue.slot import ReminderAccess

UNREADABLE_S: Final = 60
"""Delay before an entry that this member cannot decode is read again. A newer member may have the queue by then."""

BOOKKEEPING_RETRY_S: Final = 0.25
BOOKKEEPING_RETRY_MAX_S: Final = 64.0

FULL_PAUSES_MAX: Final = 5
"""Limits the backoff to about half a minute while the database is full, so that calls resume soon afterwards."""

SKIPPED_COUNT_MAX: Final = 1000
"""A warning counts no more skipped due times, because a cron schedule must compute each."""

REREAD_BACKOFF_S: Final = 0.5

_REJECTIONS: Final = (ActivationFailedError, MessageError, MethodMissingError, NoMemberForKindError)
"""The errors of a job that has not reached its receiver's own check for steps, and may never reach it."""

log = get_logger(__name__)


@dataclass(slots=True)
class Call:
    """An entry that the queue has started, until its outcome is written."""

    reminder: StoredReminder
    plan: Plan
    progress: Progress
    receiver: ClusterIdentity
    ticket: Ticket
    began_at: float
    next_ticket: Ticket | None = None
    """For a newer version of the entry, which the queue has read while this call was in flight."""
    request: ClusterCall | None = None
    """The request, if this member has sent it without a task."""
    withdraw: Callable[[], object] | None = None
    """Cancels the call. None if it has ended, if its method is `@reentrant`, or if another member sends it."""
    is_readonly: bool = False
    """True if its method is `@readonly`, so that the next such call may run concurrently."""
    is_early: bool = False
    """True if the store has listed the entry before its due time, as after its clock was set back."""
    is_tracked: bool = False
    """See `rules.is_tracked`."""
    has_follow_up: bool = False
    """True if its outcome makes another job due: its successor, or its `on_failure` handler."""
    permit: str = ""
    """The header of a job whose group has a limit: see `group_permits`."""
    may_still_run: bool = False
    """True from its request until a response shows that its method has ended, or will not start."""
    epoch: int | None = None
    """The store's epoch when the entry was read."""

    def headers(self) -> dict[str, str]:
        headers = headers_for(self.reminder, self.progress, self.plan.call)
        if self.is_tracked:
            headers[TRACKED_HEADER] = "1"
        if self.ticket.flow.is_urgent:
            headers[URGENT_HEADER] = "1"
        if self.permit:
            headers[PERMIT_HEADER] = self.permit
        return headers


class QueueCalls:
    """Turns each due entry of a queue into a grain call, and its outcome into a change of the entry, which the queue
    writes. An entry is a reminder or a job: its `plan` is its definition, and its `progress` has its attempts so far.
    Each change is a compare-and-set, so the store ignores it if other code has changed the entry since it was read.
    """

    def __init__(
        self,
        reminders: ReminderAccess,
        cell: ActivationView,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        write: Callable[[ReminderChange], None],
        put_back: Callable[[Call], None],
    ) -> None:
        """`cell` is the queue's activation. Each call is withdrawn, goes to `put_back`, or gives `write` one change."""
        self._reminders, self._cluster, self._store = reminders, reminders.cluster, reminders.store
        self._cell, self._spawn, self._write, self._put_back = cell, spawn, write, put_back
        self._fenced = partial(FencedHeaders.of, cast("Cell", cell))
        self._has_warned = False
        """True after the first entry that this member cannot decode."""

    def start(self, call: Call) -> None:
        """Call the grain for a due entry. Internal entries, and a few special cases, need something else."""
        reminder, plan, progress, now_us = call.reminder, call.plan, call.progress, self._store.now_us
        if not plan.method:  # the entry could not be decoded
            self._postpone_unreadable(call, now_us)
        elif call.is_early:
            self._write(ReminderChange(reminder, reminder, reminder.due_us))
        elif progress.failed and plan.on_failure is not None:
            self._spawn(self._store_failure_handler(call, plan.on_failure))
        elif shows_steps(plan, progress):
            self._write(held(reminder))
        elif plan.expiry is not None:  # the retention of a finished workflow run has expired
            self._spawn(self._delete_expired_run(call))
        elif progress.called:  # the call has already succeeded, but computing the next due time failed
            self._succeeded(call)
        elif is_skipped(plan, progress, reminder.due_us, now_us):  # too late for a reminder with missed="skip"
            self._finish(call, after_skip(plan, progress, reminder.due_us, now_us))
        else:
            self._send(call)

    def _postpone_unreadable(self, call: Call, now_us: int) -> None:
        """Reschedule an entry that this member cannot decode. A newer member may have the queue by then."""
        reminder = call.reminder
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "reminder not readable",
                grain=reminder.grain,
                reminder=reminder.name,
                error=call.progress.error,
                help="this member cannot decode the entry, and keeps retrying. `dbgrains reminders` lists all of them",
            )
        self._write(ReminderChange(reminder, reminder, now_us + UNREADABLE_S * SECOND_US))

    def _send(self, call: Call) -> None:
        """Start the grain call of a due reminder or job, and record in `call` how to cancel it.

        Most calls take the fast path: a direct request with a callback, which needs no task.
        """
        cluster, plan, receiver = self._cluster, call.plan, call.receiver
        headers, call.may_still_run = call.headers(), True
        if not self._can_request_directly(receiver.kind, plan):
            self._spawn(self._send_in_task(call, headers))
            return
        try:
            self._cell.check_fence()  # without a valid lease, another member may be calling the same entry
            # The call may wait before it is sent. Fenced headers make it check this queue's lease again then.
            fenced = self._fenced({**headers, IDEMPOTENCY_HEADER: key_of(headers)})
            message = call_of(cluster, receiver.kind, plan.method, call.reminder.due_us, plan.call)
            if internals(cluster).has_interceptors:  # they are coroutines, so they need a task
                withdraw: Callable[[], object] = self._spawn(self._send_in_task(call, fenced)).cancel
            else:
                timeout_s = self._timeout_of(call)
                request = internals(cluster).begin_request(receiver.identity, receiver.kind, message, timeout_s, fenced)
                request.asyncio_future.add_done_callback(partial(self._on_reply, call, message))
                call.request, withdraw = request, request.withdraw
        except Exception as error:  # noqa: BLE001  every call needs an outcome
            self._on_error(call, error)
            return
        # A queue that stops withdraws the calls that still wait in a mailbox. A `@reentrant` call never waits there.
        is_reentrant = message.method.mode is TurnMode.FREE
        call.withdraw = None if is_reentrant else withdraw
        call.is_readonly = message.method.mode is TurnMode.SHARED

    def _timeout_of(self, call: Call) -> float:
        """Only the first request has the ticket's deadline."""
        timeout_s, deadline, call.ticket.deadline = self._reminders.call_timeout_s, call.ticket.deadline, None
        return timeout_s if deadline is None else max(timeout_s / 4, deadline - self._cell.system.now())

    def _can_request_directly(self, kind: str, plan: Plan) -> bool:
        """True if `plan` calls an ordinary method, and this member can encode and send that call without waiting."""
        cluster, job = self._cluster, plan.call
        if kind not in cluster.kinds:  # encoding needs the grain's class, which only a member that hosts it has
            return False
        if plan.method == FORGET:  # an internal entry that deletes stored data
            return False
        if job is not None:
            may_wait_for_other_jobs = cluster.kinds[kind].jobs_max is not None
            if may_wait_for_other_jobs or is_publish(job):
                return False
        method = plan.method if job is None else job.method
        return hosted_workflow(cluster, kind, method) is None

    async def _send_in_task(self, call: Call, headers: dict[str, str]) -> None:
        """Send a call that needs more than one request: another member, a job slot or interceptors."""
        request = CallReminded(
            kind=call.receiver.kind,
            identity=call.receiver.identity,
            method=call.plan.method,
            due_us=call.reminder.due_us,
            timeout_s=self._timeout_of(call),
            headers=headers,
            call=call.plan.call,
        )
        try:
            await call_grain(self._cluster, request)
        except Exception as error:  # noqa: BLE001  every call needs an outcome
            await self._failed(call, error)
        else:
            self._succeeded(call)

    async def _store_failure_handler(self, call: Call, handler: StoredCall) -> None:
        """Store the `on_failure` handler of a job without attempts left as a new job. Retried until it succeeds."""
        with suppress(DbgrainsError):
            self._cell.check_fence()
            await store_failure_handler(self._store, call.reminder, handler)
            self._reminders.waker.wake_now(call.reminder.grain)
        # Always request a retry. If the handler was stored, that has also taken the entry out of the queue and changed
        # its version, so the retry's compare-and-set does nothing.
        self._finish(call, self._retry_after_backoff(call))

    def _retry_after_backoff(self, call: Call) -> Next:
        """The outcome that processes an entry again later, without counting a failed attempt."""
        progress = call.progress
        delay_s = backoff_s(progress.pauses, first_s=BOOKKEEPING_RETRY_S, max_s=BOOKKEEPING_RETRY_MAX_S)
        retry_us = self._store.now_us + round(delay_s * SECOND_US)
        return Next(call.reminder.due_us, retry_us, replace(progress, pauses=progress.pauses + 1))

    async def _delete_expired_run(self, call: Call) -> None:
        """Delete a run without activating it if possible, and call it after any failure, even of a store's wrapper."""
        runs, expiry = RUN_JOBS.get(self._cluster), call.plan.expiry
        # After a failover that has lost the job, the run may reach the same version again with other contents.
        with suppress(Exception), pinned(call.epoch):
            if runs is not None and expiry is not None and await runs.delete_expired_run(call.receiver, expiry):
                self._succeeded(call)
                return
        self._send(call)

    # --- outcomes -----------------------------------------------------------------------------------------

    def _on_reply(self, call: Call, message: CallMessage, reply: asyncio.Future[object]) -> None:
        if reply.cancelled():
            return  # it was withdrawn
        if (error := reply.exception()) is None:
            self._succeeded(call)
            return
        if isinstance(error, DbgrainsError):
            message.method.name_in(error, call.receiver.identity)
        self._on_error(call, error)

    def _on_error(self, call: Call, error: BaseException) -> None:
        """If this member's class cannot take the call, let a member with another version of it try."""
        if is_unsupported_call(error) and internals(self._cluster).other_versions(call.receiver.kind):
            self._spawn(self._send_in_task(call, self._fenced(call.headers())))
        else:
            self._spawn(self._failed(call, error))

    def _succeeded(self, call: Call) -> None:
        now_us, call.may_still_run = self._store.now_us, False
        self._finish(call, after_success(call.plan, call.progress, call.reminder.due_us, now_us))
        if call.progress.late >= LATE_MAX:
            self._warn_of_skipped(call, now_us)

    def _warn_of_skipped(self, call: Call, now_us: int) -> None:
        """Not summarized, because an operator needs each grain's range to make up for the calls."""
        due_times = skipped_due_times(call.plan, call.progress, call.reminder.due_us, now_us)
        if skipped := list(islice(due_times, SKIPPED_COUNT_MAX + 1)):
            log.warning(
                "a reminder skips missed due times",
                kind=call.receiver.kind,
                identity=call.receiver.identity,
                reminder=call.reminder.name,
                skipped=len(skipped) if len(skipped) <= SKIPPED_COUNT_MAX else f"over {SKIPPED_COUNT_MAX}",
                first=from_us(skipped[0]).isoformat(),
                until=from_us(now_us).isoformat(),
                help=f'missed="all" catches up on at most {LATE_MAX} in a row. To cover a longer gap, store the last '
                "`due` in the grain, and handle the time since then",
            )

    async def _failed(self, call: Call, error: BaseException) -> None:
        """Reschedule the entry or mark it as failed, unless its grain has decided that, or it may still be running."""
        call.withdraw = None
        call.may_still_run = isinstance(error, DbgrainsError) and error.outcome is Outcome.MAY_HAVE_RUN
        is_job = call.plan.call is not None
        if is_suspension(error):
            # Normally the grain has rescheduled the entry, so that the store ignores this change. If the grain has
            # failed to do that, this change makes the job run again.
            self._write(ReminderChange(call.reminder, call.reminder, self._store.now_us))
            return
        if is_job and isinstance(error, RequestTimeoutError) and self._has_only_waited(call, error):
            self._put_back(call)
            return
        if is_job:
            await self._reread_job(call)  # the attempt may have recorded its start, which changes the entry's version
        reason = text_of(error)
        if is_database_full(error):
            reason = "the database is full"  # short, because every due entry stores it there
            call.progress = replace(call.progress, running=False, pauses=min(call.progress.pauses, FULL_PAUSES_MAX))
        if is_job and may_still_run(error) and await self._is_current(call.reminder):
            # Only the request has timed out. Sending it again joins the running method, so a long job is not restarted.
            call.is_tracked = True
            self._send(call)
        elif is_job and isinstance(error, _REJECTIONS) and await self._has_steps(call):
            self._write(held(call.reminder))
        else:
            await self._record_failure(call, error, reason)

    def _has_only_waited(self, call: Call, timeout: RequestTimeoutError) -> bool:
        """True if a job has timed out in its receiver's mailbox. Another member may be too late to report that."""
        is_abandoned = call.ticket.taken_at is None
        if is_abandoned or not call.ticket.flow.is_queued:
            return False
        may_be_running = call.is_readonly or self._reminders.pacer.scheduler.is_oldest_in_mailbox(call.ticket)
        return timeout.outcome is Outcome.NOT_STARTED or (may_still_run(timeout) and not may_be_running)

    async def _has_steps(self, call: Call) -> bool:
        job = id_of(call.reminder.grain, call.reminder.name, call.plan.call)
        with suppress(DbgrainsError):  # the next attempt checks again
            return await JOB_TRACKER.require(self._cluster).has_steps(job, call.receiver)
        return False

    async def _record_failure(self, call: Call, error: BaseException, reason: str) -> None:
        """Schedule a retry of a failed call, or mark its entry as failed if no attempt is left."""
        reminder = call.reminder
        step = after_failure(
            call.plan, call.progress, reminder.due_us, self._store.now_us, reason,
            has_run=counts_as_attempt(error), is_final=is_non_retryable(error),
            random=self._cluster.system.random.random(),
        )  # fmt: skip
        # If the entry was replaced or cancelled during the call, the store ignores this outcome: log no final failure.
        is_last = step.progress.failed and await self._is_current(reminder)
        is_out_of_attempts = counts_as_attempt(error) and (call.progress.failures + 1) % call.plan.attempts == 0
        if is_out_of_attempts and not step.progress.failed and await self._is_current(reminder):
            self._report_due_time(call, reason)
        call.has_follow_up = step.progress.failed and call.plan.on_failure is not None
        self._finish(call, step)
        self._log_failure(call, error, step.progress, is_last=is_last)

    def _report_due_time(self, call: Call, reason: str) -> None:
        """Not summarized, because an operator needs each grain's due time to make up for the call."""
        is_retried = call.plan.missed == "all"
        log.error(
            "a due time of a recurring reminder has used up its attempts",
            kind=call.receiver.kind,
            identity=call.receiver.identity,
            reminder=call.reminder.name,
            due=from_us(call.reminder.due_us).isoformat(),
            error=reason[:ERROR_LENGTH_MAX],
            help='with missed="all" it is retried' if is_retried else "the reminder continues with the next one",
        )

    def _finish(self, call: Call, step: Step) -> None:
        call.withdraw, reminder = None, call.reminder
        match step:
            case Next(due_us, at_us, progress):
                progress = replace(progress, retry_us=at_us if progress.error else 0)
                after = replace(reminder, due_us=due_us, progress=progress.as_text())
                self._write(ReminderChange(reminder, after, at_us))
            case KeepAsFailed(progress):
                self._write(ReminderChange(reminder, replace(reminder, progress=progress.as_text())))
            case Over():
                call.has_follow_up = call.plan.successor is not None
                self._write(end_of(reminder, call.plan))

    async def _reread_job(self, call: Call) -> None:
        """Update `call` if the job's attempt has marked its entry as `running`. Retried until the queue stops.

        That write has changed the entry's version, so the store would ignore an outcome that is based on the old one.
        After any other change, `call` keeps the old version, so that its outcome cannot overwrite that change.
        """
        job = id_of(call.reminder.grain, call.reminder.name, call.plan.call)
        while True:
            try:
                stored = await find_job(self._store, job)
                break
            except DbgrainsError:
                await asyncio.sleep(REREAD_BACKOFF_S)
        if stored is not None and stored.read()[1].running:
            call.reminder = stored
            call.plan, call.progress = stored.read()

    async def _is_current(self, reminder: StoredReminder) -> bool:
        """False if the entry was acknowledged, replaced or cancelled since the queue read it."""
        try:
            stored = await self._store.get(reminder.grain, reminder.name)
        except DbgrainsError:
            return True
        return stored is not None and stored.version == reminder.version

    def _log_failure(self, call: Call, error: BaseException, progress: Progress, *, is_last: bool) -> None:
        holder, receiver = from_key_form(call.reminder.grain), call.receiver
        fields = {
            "kind": holder.kind, "identity": holder.identity, "reminder": call.reminder.name,
            "method": call.plan.method, "error": progress.error,
        }  # fmt: skip
        warn = partial(self._cell.system.summary.warning, kind=receiver.kind)
        about = {"identity": receiver.identity}
        is_job = call.plan.call is not None
        if is_last:
            log.error(
                "job failed for good" if is_job else "reminder failed for good",
                **fields,
                attempts=progress.failures,
                help="it has no attempts left, and is not called again. `dbgrains reminders --failed` lists it",
            )
        elif isinstance(error, MethodMissingError) and not call.progress.pauses:
            log.warning(
                "job without a method" if is_job else "reminder without a method",
                **fields,
                help="the grain's class lacks this method. Add it again, or cancel the reminder or job",
            )
        elif isinstance(error, NoMemberForKindError):
            warn("job waits for a member that hosts its kind", about)
        elif call.plan.call is None:
            return
        elif isinstance(error, SerializationError) and error.outcome is Outcome.NOT_STARTED:
            advice = "deploy code that accepts the stored arguments, as with a default for a new field, or cancel it"
            details = about | {"error": progress.error, "help": advice}
            warn("job arguments cannot be decoded", details, method=call.plan.call.method)
        elif isinstance(error, RequestTimeoutError) and error.outcome is Outcome.NOT_STARTED:
            event = "job timed out waiting for its turn, and later jobs may overtake it"
            warn(event, about, help="raise Reminders(call_timeout_s=)")
        elif isinstance(error, OverloadedError):
            event = "job was rejected by a full wait queue, and later jobs may overtake it"
            warn(event, about, help="raise ClusterConfig.waiting_line")
