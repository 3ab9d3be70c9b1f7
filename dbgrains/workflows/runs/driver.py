"""Driver: advances one run, in the activation of its grain.

`_commit` is the cycle: deliver inputs to the execution, store them with its decisions, and only then run the attempts
that it has started. So the journal has every attempt that may have had an effect.

The execution is ahead of the journal until that write succeeds. After any error the activation therefore ends, and the
run's job makes the next one replay the journal. A blocked or paused run has no execution, and only stores its inputs.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from contextvars import Context
from functools import partial
from itertools import chain
from typing import Final

from msgspec.structs import replace

from dbgrains.core.grains.method import InvalidValue
from dbgrains.errors import DbgrainsError, FencedError, GrainError, Outcome, StateError, StorageUnavailableError
from dbgrains.errors.full_database import freeing_memory, is_database_full
from dbgrains.jobs.queue.store import latest_us
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.workflows.records import (
    BATCH_ENTRIES_MAX,
    AnyInput,
    AttemptEnded,
    Cancel,
    Ending,
    Entry,
    Record,
    RunState,
    Signal,
    Start,
    Ticket,
    Timer,
)
from dbgrains.workflows.replay.execution import OPEN_EXECUTIONS, STALLED, Execution
from dbgrains.workflows.replay.journal_usage import FULL
from dbgrains.workflows.replay.loop import call_outside_task
from dbgrains.workflows.runs import transitions
from dbgrains.workflows.runs.host import WorkflowHost, stay_s
from dbgrains.workflows.runs.restart import next_round
from dbgrains.workflows.runs.rewind import Rewind
from dbgrains.workflows.runs.run_log import log_mistakes, log_new_state
from dbgrains.workflows.runs.running import NOTHING_FINISHED, Finished, RunningAttempts, is_active
from dbgrains.workflows.runs.store import Change, RunStore
lazy from dbgrains.api.grain import GrainCell

TIMER_MIN_S: Final = 0.005

_CANCEL_KEY: Final = "cancel"
"""Deduplicates cancellations, so that a journal has at most one."""


class Driver:
    """Advances one run of a workflow. It passes each input, such as a signal or the outcome of a step's attempt, to the
    `Execution` that runs the workflow's method. It stores the input and the method's decision in the run's journal, and
    only then starts further attempts. After a crash, the run's stored job makes a new driver replay that journal.
    A run is *blocked* by a problem such as code that does not match its journal, and *paused* after repeated crashes.

    The methods that change the run must be called within `locked`.
    """

    def __init__(self, cell: GrainCell, host: WorkflowHost, store: RunStore) -> None:
        self._cell, self._host, self._store = cell, host, store
        self._execution: Execution | None = None
        """None until the journal is replayed, and while the run is blocked, paused or ended."""
        self._attempts = RunningAttempts(cell, host.limits, self._flush)
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()
        """Wakes `wait_while` when the state changes, or the activation is ending."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False
        self._idle_us_at_commit = 0
        """The store's `idle_us` when the run last advanced."""

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[Record]:
        """Give one request exclusive access to the run, and yield its record. An unexpected error deactivates the run.

        `InvalidValue` only wraps an error that the caller must get as it is, instead of as a GrainError. The caller
        retries a FencedError automatically, and so reaches the next activation.
        """
        async with self._lock:
            if self._store.deactivate_at_us is not None:  # the run has ended, and is deleted soon after that time
                self.check_not_expiring()
            if self._is_stopped:
                raise self._deactivating_error()
            try:
                yield self._store.record
            except GrainError, InvalidValue, GeneratorExit:
                raise  # the request was rejected, or its coroutine is being closed
            except BaseException as error:
                # The execution may have handled an input that the journal lacks. Only a fresh replay can undo that.
                self.stop()
                self._cell.deactivate()
                is_transient = isinstance(error, StateError | FencedError | StorageUnavailableError)
                if is_transient and not is_database_full(error):
                    raise InvalidValue(FencedError(str(error))) from error
                raise

    def check_not_expiring(self) -> None:
        """Pass the request to the next activation if a queue may delete the run. The timer may be late for that."""
        if self._store.deactivate_at_us is not None and self._store.deactivate_at_us <= self._store.now_us:
            self._cell.deactivate()
            raise self._deactivating_error()

    def _deactivating_error(self) -> InvalidValue:
        text = f"run {self._store.name.id} is being deactivated. Retry the call"
        return InvalidValue(FencedError(text, outcome=Outcome.NOT_STARTED))

    async def start(self, record: Record, arguments: bytes) -> None:
        """Run the workflow's method for the first time, and store the new run."""
        self._open_execution(record)
        # `losses` counts a crash in advance, because a process that the first step kills cannot record that.
        await self._commit(Change(replace(record, losses=1)), [Start(payload=arguments)])

    async def add(self, received: AnyInput, key: str) -> None:
        """Handle a new input. `key` is stored with it, so that `RunStore.has_input` recognizes a duplicate."""
        await self._load()
        await self._commit(Change(self._store.record, input_key=key), [received])

    async def cancel(self) -> None:
        if not await self._store.has_input(_CANCEL_KEY):
            await self.add(Cancel(), _CANCEL_KEY)
        # A cancellation unblocks the run in two cases. It wakes a method that nothing else can wake (STALLED), and its
        # cleanup steps get a new allowance in a journal that has reached its size limit (FULL).
        if self._store.record.problem.startswith((STALLED, FULL)):
            await self._write(Change(transitions.unblocked(self._store.record)))
            await self.resume()

    async def grant(self, ticket: Ticket) -> Ticket:
        """Let the method enter a block of `workflow.limit`, because it is this run's turn.

        A limit restricts how many runs are inside such a block (`concurrency`), or how fast they enter (`per_second`).
        A run that reaches the block queues a *ticket*, and its method waits until the ticket is granted. A deployment
        may change the two settings during that wait, so this returns the ticket with their current values.
        """
        if ticket not in self._store.record.tickets:  # the run has stopped waiting, or this grant is a duplicate
            return ticket
        await self._load()
        if self._execution is None:  # a blocked or paused run cannot use a slot, so it leaves the queues
            await self._write(Change(transitions.without_queued_tickets(self._store.record)))
            return ticket
        claims = self._execution.claims  # the `workflow.limit` blocks that the method is in, or waits to enter
        current = claims.with_current_numbers(ticket)
        if claims.is_outdated(ticket):
            # An edit has added or removed one of the two settings, so this grant is void. Each commit recomputes the
            # run's tickets, and so queues a new one.
            await self._commit(Change(self._store.record))
        else:
            # The method waits for the grant as a signal, unless `retry(failed=True)` has resumed it inside the block.
            signals = [Signal(ticket.signal)] if claims.is_waiting_for(ticket.signal) else []
            await self._commit(Change(transitions.granted(self._store.record, ticket)), signals)
        return current

    async def resume(self) -> None:
        """Continue after a crash, a timer, a pause or a deployment."""
        await self._load()
        await self._commit(Change(self._store.record, rewrites_job=True))

    async def retry(self) -> None:
        """Replay a blocked or paused run now, at the request of an operator or the application.

        A step whose outcome is stored as "unusable" would block the replay again. Its journal entry is therefore
        rewritten first, to an outcome that starts another attempt.
        """
        change = Change(transitions.unblocked(self._store.record))
        async for batch in self._store.batches():
            for number, entry in batch.items():
                if isinstance(entry.input, AttemptEnded) and entry.input.outcome == "unusable":
                    # A call that is known to have failed needs a new idempotency key, which a "retry" has. Any other
                    # call may have taken effect, so its "rerun" keeps the key.
                    outcome = "retry" if entry.input.has_failed else "rerun"
                    change.rewrite(number, entry, replace(entry, input=replace(entry.input, outcome=outcome)))
        await self._write(change)
        await self.resume()

    async def retry_failed(self) -> None:
        """Resume a failed run at its failed step. Raises a GrainError with the reason if that is unsafe."""
        await self._write(await self._rewound())
        await self.resume()

    async def retry_refusal(self) -> str:
        try:
            await self._rewound()
        except GrainError as error:
            return str(error)
        return ""

    async def _rewound(self) -> Change:
        return await Rewind(self._store, self._open_dry_run, self._run_workflow_code).change()

    async def end_backoffs(self) -> bool:
        """Start the next attempt of each step that is in a backoff. False if there is none."""
        if (change := await shortened_backoffs(self._store)) is None:
            return False
        await self._write(change)
        self._unload()  # the execution still has the old timers
        await self.resume()
        return True

    async def restore_signals(self) -> bool:
        """Deliver the rejected signals that this member's code decodes. False if there are none."""
        record = self._store.record
        if not record.has_rejected_signals or record.state not in ("running", "waiting"):
            return False
        was_loaded = self._execution is not None
        await self._load()
        can_restore = self._can_restore_signals
        if can_restore or not was_loaded:  # a replay must be followed by a commit, which stores its result
            await self._commit(Change(self._store.record))
        return can_restore

    async def terminate(self) -> None:
        """End the run immediately, without running its cleanup steps."""
        with freeing_memory():  # allow this write on a full database, because a run must end before it can be deleted
            await self._write(Change(self._ended(self._store.record, Ending("cancelled", error="terminated"))))
        self._attempts.tasks.cancel()
        self._unload()
        self._host.release(self._cell)

    @property
    def is_blocked_by_other_deployment(self) -> bool:
        """True if the run was blocked by another deployment, and this member's code may have fixed that."""
        record = self._store.record
        return record.state == "blocked" and record.blocked_in != self._host.deployment and not record.has_diverged

    @property
    def has_attempts(self) -> bool:
        return bool(self._attempts) and self._store.record.ending is None

    @property
    def is_finished(self) -> bool:
        """True if the run has ended, and no step that `terminate` has cancelled is left to wait for."""
        return self._store.record.ending is not None and not self._attempts

    @property
    def delay(self) -> str:
        """A description of the oldest step call that is being resent. Empty if there is none."""
        return self._attempts.delay

    async def wait_while(self, *states: RunState) -> None:
        """Wait until the run has another state, or this activation is ending."""
        while self._store.record.state in states and self._is_active:
            self._changed.clear()
            await self._changed.wait()

    async def hold_job(self) -> None:
        """Keep the run's job in flight while steps run, unless they wait for other runs."""
        async with self._attempts.holding_job():
            await self.wait_while("running")

    async def drain(self) -> None:
        """Wait until the attempts in flight have their outcomes in the journal."""
        await self._attempts.drain()

    async def hand_over(self) -> None:
        """Leave the remaining steps to the next activation."""
        async with self.locked() as record:
            await self._store.hand_over(record if self._execution is None else transitions.survived(record))

    def stop(self) -> None:
        self._is_stopped = True
        self._attempts.close()
        self._unload()
        self._host.release(self._cell)
        self._changed.set()

    # --- replaying ------------------------------------------------------------------------------------------

    async def _load(self) -> None:
        """Rebuild the execution from the journal if needed. A run that is ended, blocked or paused gets none."""
        if self._is_idle_after_time_skip:  # only in tests, which must see the replay that real time would cause
            self._unload()
        record, now_us = self._store.record, self._store.now_us
        # Another deployment may have fixed the code, so it tries a blocked run again.
        stays_blocked = record.state == "blocked" and not self.is_blocked_by_other_deployment
        stays_paused = record.paused_until_us is not None and now_us < record.paused_until_us
        if self._execution is not None or record.ending is not None or stays_blocked or stays_paused:
            return
        if transitions.must_pause(record):  # its code may be what keeps crashing its members
            await self._write(Change(transitions.paused(record, now_us, self._cell.system.random)))
            return
        async with self._host.replaying(self._cell, record):
            # Count a crash before the workflow's code runs. If that code kills the process, it is too late.
            await self._write(Change(transitions.replaying(record)))
            await self._replay_journal(self._open_execution(record))

    async def _replay_journal(self, execution: Execution) -> None:
        """Deliver the stored inputs to a new execution, until the journal ends or an input blocks the run.

        Most entries have the method's recorded decision, which the replay only verifies. But inputs that arrived while
        the run was blocked or paused have none. The method sees those for the first time, so their decisions are stored
        now.
        """
        async with aclosing(self._store.batches()) as batches:
            async for batch in batches:
                if any(entry.decision is None for entry in batch.values()):
                    # The execution blocks the run if nothing can wake its method. It must know whether a cancellation
                    # follows later in the journal, because that would wake the method.
                    execution.has_cancellation = await self._store.has_input(_CANCEL_KEY)
                new_decisions = Change(self._store.record)
                await self._run_workflow_code(partial(self._replay_batch, execution, batch, new_decisions))
                if new_decisions.entries:
                    await self._write(new_decisions)
                if execution.problem:
                    return

    def _replay_batch(self, execution: Execution, batch: dict[int, Entry], change: Change) -> None:
        """Deliver stored entries until one blocks the run. Decisions that the journal lacks are added to `change`."""
        for number, entry in batch.items():
            if (decision := execution.deliver(entry, self._store.now_us)) is None:
                return
            if entry.decision is None:
                change.rewrite(number, entry, replace(entry, decision=decision))

    # --- advancing ------------------------------------------------------------------------------------------

    async def _commit(self, change: Change, inputs: Sequence[AnyInput] = ()) -> None:
        """Advance the run: pass finished attempts and `inputs` to the method, store its decisions, and act on them.

        `change` is the write in preparation, and is mutated here. It must be stored before any attempt starts.
        Otherwise a crash could leave an effect that the journal lacks. A blocked or paused run has no execution, so its
        inputs are only stored.
        """
        execution = self._execution
        finished = self._attempts.take()
        for ended in finished.outcomes:
            self._host.ended_attempts[ended.outcome] += 1
        received = [*finished.outcomes, *inputs]
        if not received and (self._is_timer_due or self._can_restore_signals):
            received = [Timer()]  # timers fire, and signals are restored, only as part of an input
        at_us = await self._time_of_inputs()
        await self._run_workflow_code(partial(self._deliver, received, at_us, change))  # appends entries to `change`

        if execution is not None:
            change = self._with_new_state(change, execution, finished)
        await self._write(change, finished)
        self._idle_us_at_commit = self._store.reminders.store.idle_us

        if execution is not None:
            self._act_on_decisions(execution, change)
        if not self._is_stopped:  # a `stop` during the write has released the run, and the host must not track it again
            self._host.update(self._cell, self._store.record, self._attempts)

    async def _time_of_inputs(self) -> int:
        """The method's time for the inputs that have arrived. Its timers start at this time, and expire by it.

        So it must not be before their arrival, and it must have passed if it makes a timer expire.
        """
        store = self._store
        try:
            at_us = max(await latest_us(store.reminders.store, store.key_form), store.now_us)
        except DbgrainsError:  # the results of steps must not be lost, so leave it to the write to wait for the store
            return store.now_us
        timer_us = None if self._execution is None else self._execution.loop.next_timer_us
        if timer_us is not None and timer_us <= at_us and (ahead_us := at_us - store.now_us) > 0:
            await asyncio.sleep(ahead_us / SECOND_US)
        return at_us

    def _with_new_state(self, change: Change, execution: Execution, finished: Finished) -> Change:
        """Complete a write with the run's state after the new entries. After a restart, it has a new journal."""
        change.record = self._next_record(execution, change.record, finished)
        if execution.restart is not None and not execution.problem:
            change = next_round(self._store, change, execution, execution.restart)
        change.abandoned_watches = self._take_abandoned_watches(execution)
        return change

    def _take_abandoned_watches(self, execution: Execution) -> list[tuple[str, str]]:
        """A blocked run keeps its watchers, because fixed code may decide to go on waiting."""
        abandoned, execution.abandoned_watches = execution.abandoned_watches, []
        return [] if execution.problem else abandoned

    def _deliver(self, inputs: Sequence[AnyInput], at_us: int, change: Change) -> None:
        """Add a journal entry for each input to `change`, with the method's decision if the method can run."""
        for received in chain(inputs, self._inputs_from_limits(change)):
            entry = change.new_entry(received, at_us)
            if self._execution is not None and not self._execution.problem:
                # After many retries, tracebacks are omitted to keep the journal small.
                entry = replace(entry, input=self._execution.usage.trimmed(received))
                entry = replace(entry, decision=self._execution.deliver(entry, entry.at_us))
            change.append(entry)

    def _inputs_from_limits(self, change: Change) -> Iterator[AnyInput]:
        """What the delivered inputs cause in blocks of `workflow.limit`: a cancelled retry stops waiting for its rate,
        and a slot that a branch has freed passes to another.
        """
        execution = self._execution
        while execution and change.record.tickets and len(change.entries) < BATCH_ENTRIES_MAX:
            if execution.problem or execution.ending or execution.restart:
                return
            if withdrawn := execution.withdrawn_retries(change.record.tickets):
                yield from withdrawn[:BATCH_ENTRIES_MAX]
            elif slots := execution.claims.pass_on_slots(change.record.tickets):
                change.record = transitions.passed_on(change.record, slots)
                yield from map(Signal, filter(execution.claims.is_waiting_for, slots))
            else:
                return

    def _next_record(self, execution: Execution, record: Record, finished: Finished) -> Record:
        """Return the run's record as it is to be stored, now that the method has handled the latest inputs.

        A problem comes first, because the execution's other results are then unreliable. An ending or a restart comes
        before the journal's size limit, because it needs no further entries.
        """
        if execution.problem:
            # A *ticket* is the run's request for a slot of a `workflow.limit`. A blocked run cannot use a new slot, so
            # it keeps only the tickets that were granted before this write.
            record = transitions.without_queued_tickets(replace(record, tickets=self._store.record.tickets))
            return transitions.blocked(record, execution.problem, self._host.deployment)
        if execution.ending is not None:
            return self._ended(record, execution.ending)
        if execution.restart is not None:  # the method has returned `workflow.restart(...)`
            return transitions.waiting(replace(record, failing="", tickets=()))  # `next_round` starts from this record

        # Keep one ticket for each `workflow.limit` block that the method is in or waits for, and drop the others.
        if record.tickets or execution.claims.open:
            tickets = execution.claims.assign_tickets(record.tickets, self._store.reminders.new_number)
            record = replace(record, tickets=tickets)

        # Some entries, such as retries, are exempt from the journal's size limit. Only an execution can tell which.
        # Store their size, so that a new signal can be checked against the limit without a replay.
        record = replace(record, exempt=execution.usage.exempt)
        if execution.usage.problem:  # the journal is full
            return transitions.blocked(record, execution.usage.problem, self._host.deployment)
        return self._running_or_waiting(execution, record, finished)

    def _running_or_waiting(self, execution: Execution, record: Record, finished: Finished) -> Record:
        """Return the record of a run that continues, with its next timer."""
        # Operators see the oldest step that keeps raising, or else a resent call, or else a rejected signal.
        failing = next(iter(execution.failing_steps.values()), finished.failing) or execution.signals.problem
        record = replace(record, timer_us=execution.loop.next_timer_us, failing=failing)
        record = replace(record, has_rejected_signals=execution.signals.has_rejected)
        if execution.has_attempts:
            return transitions.running(record, has_progressed=bool(finished.outcomes))
        return transitions.waiting(record)

    def _ended(self, record: Record, ending: Ending) -> Record:
        """Return the record of a run that ends now. Its timer becomes the time at which the run is deleted."""
        now_us = self._store.now_us
        expires_us = self._host.expiry_us(ending.state, now_us)
        record = replace(record, ending=ending, has_notified=False, problem="", is_running=False, tickets=())
        return replace(record, updated_us=now_us, timer_us=expires_us)

    def _act_on_decisions(self, execution: Execution, written: Change) -> None:
        """Carry out the method's decisions, now that they are in the journal."""
        record = self._store.record
        log_mistakes(self._cell.system.summary, self._store.name, record, execution)
        if written.replaces_journal:  # the method has returned `workflow.restart(...)`
            self._unload()
            self._attempts.spawn(self._run_after_restart())
        elif record.state not in ("running", "waiting"):  # it has ended or is blocked
            self._unload()
        elif self._is_active:  # during a deactivation, the attempts are left to the next activation's replay
            self._attempts.start(execution.take_attempts(), record.headers)
            self._attempts.withdraw(execution.take_cancelled())
            self._reset_timer()

    async def _run_after_restart(self) -> None:
        """Run the method after a restart. Queueing for the lock lets `cancel` reach a method that only restarts."""
        with suppress(DbgrainsError, InvalidValue):  # the job resumes the run
            async with self.locked() as record:
                if self._is_active and self._execution is None and record.state == "running":
                    await self._load()
                    await self._commit(Change(self._store.record))

    async def _flush(self) -> None:
        """Commit what happens between requests: an attempt finishes, a timer expires, or a call keeps failing."""
        with suppress(DbgrainsError, InvalidValue):  # the driver has stopped, and the run's job will resume the run
            async with self.locked() as record:
                # Another commit may have handled the event while this task waited for the lock.
                has_new_failure = self._attempts.failing and not record.failing
                needs_commit = self._attempts.has_outcomes or self._is_timer_due or has_new_failure
                if needs_commit and record.ending is None:
                    await self._commit(Change(record))
                else:
                    self._reset_timer()  # it may have fired before it was due on the database's clock

    def _reset_timer(self) -> None:
        """Cancel the driver's in-memory timer, and start the one that the run's current state needs, if any."""
        if self._timer is not None:
            self._timer.cancel()
        record = self._store.record
        if self._execution is not None and record.is_running and record.timer_us is not None:
            self._timer = self._wake_method_at(record.timer_us)
        elif self._store.deactivate_at_us is not None and not self._is_stopped:  # the run has ended
            self._timer = self._deactivate_at(self._store.deactivate_at_us)

    def _wake_method_at(self, due_us: int) -> asyncio.TimerHandle:
        """Start the timer for a sleep or a timeout of the workflow's method that is due while steps run.

        At other times the run's stored job wakes the method. But the job's call stays open for as long as steps run, so
        it cannot fire again.
        """
        delay_s = max((due_us - self._store.now_us) / SECOND_US, TIMER_MIN_S)
        loop = self._cell.system.loop
        return loop.call_later(delay_s, lambda: self._attempts.spawn(self._flush()), context=Context())

    def _deactivate_at(self, due_us: int) -> asyncio.TimerHandle:
        """Start the timer that deactivates an ended run before it expires, so that it can be deleted without a call."""
        delay_s = (due_us - self._store.now_us) / SECOND_US
        return self._cell.system.loop.call_later(delay_s, self._cell.deactivate, context=Context())

    async def _write(self, change: Change, finished: Finished = NOTHING_FINISHED) -> None:
        """Store `change`, which has the outcomes of `finished`. Wake the waiters, and report a new state of the run."""
        # Giving up on this write would lose the results of finished and running steps, which would then run again. If
        # there are any, the store keeps retrying even on a full database.
        change.has_steps_at_stake = bool(finished.outcomes or self._attempts)
        old_state = self._store.record.state
        await self._store.write(change, finished.epoch)
        has_new_state = change.record.state != old_state
        if has_new_state or not self._is_active:
            self._changed.set()
        if has_new_state:
            self._report_new_state(change.record)

    def _report_new_state(self, record: Record) -> None:
        if record.ending is not None:
            self._host.ended_runs[record.ending.state] += 1
        error = None if self._execution is None else self._execution.error
        log_new_state(self._cell.system.summary, self._store.name, record, error)

    # --- the execution --------------------------------------------------------------------------------------

    def _open_execution(self, record: Record) -> Execution:
        self._execution = self._host.new_execution(self._cell, record)
        OPEN_EXECUTIONS.add(self._cell.system.loop, self._execution)
        return self._execution

    @contextmanager
    def _open_dry_run(self) -> Iterator[Execution]:
        """Yield a temporary execution that starts no step. `Rewind` uses it to check if a failed run can resume."""
        execution = self._open_execution(self._store.record)
        execution.code = None  # if the run diverges, its real replay blocks it, which `retry()` can resolve
        try:
            yield execution
        finally:
            self._unload()

    def _unload(self) -> None:
        """Discard the execution and its timer. Closing it runs the method's `finally` blocks, but starts no step."""
        execution, self._execution = self._execution, None
        self._reset_timer()
        if execution is not None:
            self._run_workflow_code(partial(OPEN_EXECUTIONS.close, self._cell.system.loop, execution))

    def _run_workflow_code(self, function: Callable[[], None]) -> asyncio.Future[None]:
        """Schedule `function`, which runs the workflow's method. It runs even if the result is not awaited."""
        system = self._cell.system
        # A direct use of the cluster would bypass the journal, so it must raise, as on any other event loop.
        return call_outside_task(system.loop, partial(system.call_off_loop, function))

    @property
    def _is_idle_after_time_skip(self) -> bool:
        """True if a test has skipped so much of the run's wait that real time would have deactivated it.

        Each run checks this before its next input, which is when a replay happens. So it works on every member that
        shares the clock, and `Cluster.pass_time` need not wait for deactivations, which a pending `result` delays.
        """
        record = self._store.record
        skipped_us = self._store.reminders.store.idle_us - self._idle_us_at_commit
        return record.state == "waiting" and skipped_us >= stay_s(record) * SECOND_US

    @property
    def _is_timer_due(self) -> bool:
        execution = self._execution
        if execution is None or execution.problem:
            return False
        timer_us = execution.loop.next_timer_us
        return timer_us is not None and timer_us <= self._store.now_us

    @property
    def _can_restore_signals(self) -> bool:
        execution = self._execution
        return execution is not None and not execution.problem and bool(execution.signals.restorable())

    @property
    def _is_active(self) -> bool:
        return not self._is_stopped and is_active(self._cell)


async def shortened_backoffs(store: RunStore) -> Change | None:
    """Return the write that makes the next attempt of each step in a backoff due now. None if there is no such step.

    Backoff timers are not stored. A replay recreates each from the failed attempt's journal entry, as its `at_us` plus
    its `backoff_s`. So this rewrites `backoff_s`: if an attempt failed 10 s ago with a backoff of 60 s, that becomes
    10 s. Members of any release understand such an entry. Backoffs that have already elapsed are unchanged.
    """
    record = store.record
    if record.ending is not None or record.timer_us is None:
        return None
    # The timers must be due after the latest entry. Inexact decisions do not record which timers have fired, so
    # their replay fires all that are due, and would start the attempts earlier in the journal than they happened.
    due_us = max(store.now_us, record.updated_us + 1)
    # `losses` counts replays without progress, as suspected crashes. Reset it, or repeated requests would pause a run.
    change = Change(replace(record, timer_us=min(due_us, record.timer_us), losses=0))
    async for batch in store.batches():
        for number, entry in batch.items():
            if isinstance(entry.input, AttemptEnded) and entry.input.backoff_s:
                backoff_s = (due_us - entry.at_us) / SECOND_US
                if backoff_s < entry.input.backoff_s:
                    shortened = replace(entry.input, backoff_s=backoff_s, is_shortened=True)
                    change.rewrite(number, entry, replace(entry, input=shortened))
    return change if change.entries else None
