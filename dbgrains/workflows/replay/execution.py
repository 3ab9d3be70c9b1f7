"""Execution: runs a workflow's method as a pure function of its journal.

`deliver` passes one input to the method, and runs it until every task waits. The attempts that it has requested by then
are its decision. For a new input the decision is returned, to be stored before those attempts run. In a replay it is
compared with the stored one. Nothing here does I/O.
"""

import asyncio
import atexit
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final, NoReturn

from msgspec.structs import replace

from dbgrains.errors import ConfigError
from dbgrains.errors.failure_text import headline_of, traceback_of
from dbgrains.workflows.records import (
    AnyInput,
    AttemptEnded,
    AttemptId,
    Cancel,
    ChildEnded,
    Decision,
    Ending,
    Entry,
    Signal,
    Start,
    Started,
    StartRequest,
    Taken,
    Ticket,
    Timer,
)
from dbgrains.workflows.replay import cpython
from dbgrains.workflows.replay.attempt import Action, Attempt
from dbgrains.workflows.replay.claims import ENCLOSING, Claim, Claims
from dbgrains.workflows.replay.code_digest import CodeDigest
from dbgrains.workflows.replay.cpython import is_in_unordered_loop, is_unfinished
from dbgrains.workflows.replay.findings import Finding, Findings
from dbgrains.workflows.replay.journal_usage import WARNING_FULLNESS, JournalUsage
from dbgrains.workflows.replay.loop import WorkflowLoop
from dbgrains.workflows.replay.matching import MismatchError, StepMatcher, check_compensation, check_same
from dbgrains.workflows.replay.signals import Received, Signals
from dbgrains.workflows.replay.task import WorkflowTask
from dbgrains.workflows.replay.unwinding import unwind
from dbgrains.workflows.replay.verdict import Verdicts
from dbgrains.workflows.replay.waits import WaitMatcher, was_dropped
from dbgrains.workflows.replay.write_watch import WriteWatch

STALLED: Final = (
    "the method waits for no step, timer, signal or child, so nothing can wake it. Use clients, pools and locks from "
    "outside the method only in a `workflow.step`"
)
"""The problem of a run that only `cancel()` can advance. Stored runs are recognized by this text."""


class OutsideMethodError(ConfigError):
    """Code outside a workflow's method uses a function of `workflow`. In a step, that blocks the run."""


@dataclass(slots=True, eq=False)
class Request:
    """The method's request for an attempt."""

    action: Action
    failures: int = 0
    id: AttemptId | None = None
    """A step's first attempt gets its id with the decision."""
    uncounted_failures: int = 0
    task: asyncio.Task[object] | None = field(default_factory=asyncio.current_task)
    claims: tuple[Claim, ...] = field(default_factory=ENCLOSING.get)
    """The attempt runs only while these blocks of `workflow.limit` have their slots."""
    _ended: AttemptEnded | None = None
    _waiter: asyncio.Future[None] | None = None

    async def outcome(self) -> AttemptEnded:
        """Wait for the attempt's end. A wait that was cancelled can be repeated."""
        while self._ended is None:
            self._waiter = asyncio.Future()
            await self._waiter
        return self._ended

    def end(self, ended: AttemptEnded) -> None:
        self._ended = ended
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class Execution:
    """Runs a workflow's method, one input at a time: a signal, a timer, or the outcome of a step's attempt. Its
    response, such as the attempts that it requests, is its *decision*. The run's journal stores both. A *replay*
    rebuilds the method's state from the stored inputs. A `problem` *blocks* the run until its code is fixed.

    A request is in `_requested` until the decision, and can be withdrawn until then. It is then in `_unfinished` until
    its outcome arrives, and also in `_to_run` until the driver takes it. After a replay, `_to_run` therefore has
    exactly the attempts whose outcomes the journal lacks.
    """

    def __init__(self, seed: str, body: Callable[[bytes], Coroutine[object, None, bytes | StartRequest]]) -> None:
        """`body` takes the encoded arguments, and returns the encoded result or the request for the next round."""
        self.loop = WorkflowLoop()
        self.verdicts = Verdicts()
        self.waits = WaitMatcher()
        self.claims = Claims()
        self.problem = ""
        """The reason why the run is blocked. Such an execution takes no further input."""
        self.earlier_problem = ""
        """The reason why another deployment has blocked the run. Empty after `retry()`."""
        self.ending: Ending | None = None
        self.restart: StartRequest | None = None
        """Set instead of `ending` if the run continues in another round."""
        self.has_called_restart = False
        """True once the method has called `workflow.restart`."""
        self.keyed_inputs = 0
        """The signals and endings of children that have arrived in this round."""
        self.error: BaseException | None = None
        """The exception that has escaped from the method."""
        self.findings = Findings()
        self.write_watch: WriteWatch | None = None
        self.code: CodeDigest | None = None
        """None if a replay should take changed arguments for an edit."""
        self.accepted_entries = 0
        """See `Record.accepted_entries`."""
        self.signals = Signals(self.findings)
        self.abandoned_watches: list[tuple[str, str]] = []
        """The run id and the token of each wait for a result that a new input has cancelled. The driver takes them."""
        self.usage = JournalUsage()
        self.failing_steps: dict[object, str] = {}
        """The problem of each unfinished step that keeps failing, oldest first."""
        self.has_cancellation = False
        """Set by the driver if the journal has a `Cancel`. Until that arrives, the method may wait for nothing else."""
        self.is_closed = False
        self._is_cancelled = False
        self._may_restart = True
        """False once a cancellation was raised in the method, or carried into this round. A cancelled run must end."""
        self._has_started = False
        self._seed, self._body = seed, body
        self._method_task: WorkflowTask | None = None
        self._matcher = StepMatcher(self.findings)
        self._decision = Decision(0)
        self._recorded: Decision | None = None
        """The stored decision for the input that is being replayed."""
        self._requested: dict[Request, None] = {}
        """The requests since the latest input, as an ordered set."""
        self._unfinished: dict[AttemptId, Request] = {}
        self._to_run: dict[AttemptId, Attempt] = {}
        self._cancelled: list[AttemptId] = []
        self._entry = -1
        """The number of the latest input."""
        self._children: defaultdict[str, asyncio.Queue[Ending]] = defaultdict(asyncio.Queue)
        self._waits: Counter[str] = Counter()
        """The number of waits in progress for a "signal" and for a "child"."""
        self._counts: defaultdict[str, int] = defaultdict(int)
        """The calls of `unique` so far, by purpose."""
        self._next_wait = 0
        self._patches: dict[str, bool] = {}

    # --- called by the driver -------------------------------------------------------------------------------

    def deliver(self, entry: Entry, now_us: int) -> Decision | None:
        """Run the workflow's method on one input, until it waits again or ends. Call this outside of any task.

        Returns the method's *decision*: what it did in response, such as the steps that it started. If the entry
        already has a decision, this is a replay, and the method must decide the same again. Each stage may set
        `self.problem`, for example because edited code starts other steps. That blocks the run, and None is returned.
        """
        self._start_decision(entry.decision, now_us)
        try:
            if self.write_watch is not None and self.write_watch.inputs_left and entry.decision is None:
                with self.write_watch.watching():
                    self._run_with_input(entry)
            else:
                self._run_with_input(entry)
            if not self.problem:
                self._check_waits(entry)
                self._queue_requested_attempts()
        except MismatchError as error:
            self.problem = self.problem or str(error)
        self._block_if_stalled()
        as_stored = replace(entry, decision=entry.decision or self._decision)
        self.usage.add(as_stored, self._unfinished)  # toward the journal's size limit

        # Findings are logged as warnings, and do not block the run.
        if self.loop.branches.has_orphans:  # a `gather` has failed while some of its branches were running
            self.findings.add(Finding("failed_gather"))
        if self.usage.counted.fullness >= WARNING_FULLNESS:
            self.findings.add(Finding("long_journal"))
        return None if self.problem else self._decision

    def take_attempts(self) -> list[Attempt]:
        """The attempts without an outcome that may run, and that no earlier call has returned."""
        if self.claims.open:
            ready = [attempt for attempt in self._to_run if self.claims.are_granted(self._unfinished[attempt].claims)]
            return [self._to_run.pop(attempt) for attempt in ready]
        attempts, self._to_run = self._to_run, {}
        return list(attempts.values())

    def withdrawn_retries(self, tickets: Collection[Ticket]) -> list[AttemptEnded]:
        """Outcomes for the cancelled retries that still wait for a rate, given the run's stored `tickets`."""
        granted = {ticket.signal for ticket in tickets if ticket.is_granted}
        return [
            self._to_run[attempt].withdrawn()
            for attempt in dict.fromkeys(self._cancelled)
            if attempt in self._to_run
            and any(claim.is_retry and claim.signal not in granted for claim in self._unfinished[attempt].claims)
        ]

    def take_cancelled(self) -> list[AttemptId]:
        """The attempts for which a new cancellation waits. Those that have not started need not run."""
        cancelled, self._cancelled = self._cancelled, []
        return cancelled

    @property
    def has_attempts(self) -> bool:
        """True if an attempt is running, or may start."""
        if self.claims.open:
            return any(self.claims.are_granted(request.claims) for request in self._unfinished.values())
        return bool(self._unfinished)

    @property
    def awaits_child(self) -> bool:
        return self._waits["child"] > 0

    def awaits_attempt(self, attempt: AttemptId) -> bool:
        return attempt in self._unfinished

    def action_of(self, attempt: AttemptId) -> Action | None:
        """None unless the method awaits that attempt."""
        return self._unfinished[attempt].action if attempt in self._unfinished else None

    def take_unconsumed(self) -> list[Signal | Cancel]:
        """The inputs that the next round gets."""
        return [*self.signals.take_unconsumed(), *([Cancel()] if self._is_cancelled else [])]

    def close(self) -> None:
        """Unwind the tasks, instead of leaving that to the garbage collector. The steps that they start never run."""
        self.is_closed = True
        self.loop.uses_legacy_cleanup = True  # so that no task withholds a cancellation
        self.loop.set_timers(None, [])
        unwind(self.loop)
        self.signals.close()
        self._method_task = None  # its context refers to this object

    def _start_decision(self, recorded: Decision | None, now_us: int) -> None:
        """Start to collect the method's response to the next input. `recorded` is the stored response, if any."""
        self._entry += 1
        self._recorded = recorded
        # An unscoped or inexact decision lacks its flag, and is replayed under the rules that wrote it.
        self._decision = Decision(now_us, is_scoped=recorded is None, is_exact=True)
        self.loop.uses_legacy_cleanup = recorded is not None and not recorded.is_scoped
        # Signals that earlier code could not decode return to their queues if this code can.
        self._decision.restored = recorded.restored if recorded else self.signals.restorable()
        self.signals.restore(self._decision.restored)

    def _run_with_input(self, entry: Entry) -> None:
        """Fire the timers that expired before the input arrived, and then pass the input to the method.

        A replay fires the recorded timers, whatever their durations are now. So a timeout that once beat a signal
        always does. An inexact decision has no such record, so its timers fire by the clock, as for new inputs.
        """
        recorded = entry.decision if entry.decision and entry.decision.is_exact else None
        self.loop.set_timers(recorded.fired_before if recorded else None, self._decision.fired_before)
        self._run(entry.at_us)
        self.loop.call_soon(self._accept, entry.input, context=Context())
        self.loop.set_timers(recorded.fired_after if recorded else None, self._decision.fired_after)
        self._run(entry.at_us)

    def _block_if_stalled(self) -> None:
        """Block a run whose method nothing can wake: it has no step, wait or timer, and no cancellation to come."""
        if self.restart or not self._has_started:
            return
        if self.problem or self.ending or self._unfinished or self._waits.total() or self.loop.next_timer_us:
            return
        self._decision.awaits_cancel = self.has_cancellation and not self._is_cancelled
        if not (self._recorded or self._decision).awaits_cancel:
            self.problem = STALLED

    def _run(self, now_us: int) -> None:
        if not self.problem and not self.loop.run(now_us):
            self.problem = "the method loops without awaiting a step, a signal or a sleep"

    def _accept(self, received: AnyInput) -> None:
        """Apply one input, which wakes the tasks that wait for it. This runs as a callback on the workflow's loop."""
        if self._has_started and isinstance(received, Signal | ChildEnded):
            self.keyed_inputs += 1  # each has a stored deduplication key, and restarts prune those by their number
        match received:
            case Start():
                _EXECUTION.set(self)
                self._method_task = self.loop.spawn(self._body(received.payload))
                self.loop.spawn(self._supervise(self._method_task))
                self._has_started = True
                if self._is_cancelled:  # `cancel()` arrived just before a restart, so it precedes this input
                    self._may_restart = False
                    self._cancel_method()
            case AttemptEnded():
                self._to_run.pop(received.id, None)
                self._unfinished.pop(received.id).end(received)
            case Signal() if self.claims.is_late_grant(received.name):
                pass  # a slot of `workflow.limit` that the method no longer waits for
            case Signal():
                self.signals.put(Received(self._entry, received))
            case ChildEnded():
                self._children[received.token].put_nowait(Ending(received.state, received.payload))
            case Cancel():
                self._is_cancelled = True
                self._cancel_method()
            case Timer():  # it only advances the clock
                pass

    def _cancel_method(self) -> None:
        # A cancelled `gather` discards the results of its steps, so the method could not undo them. Running attempts
        # therefore finish first, unless the method is about to start another one.
        if self._method_task is not None:
            self._method_task.cancel_later(not_while=lambda: self._unfinished and not self._requested)
        self._cancelled += self._unfinished

    def _check_waits(self, entry: Entry) -> None:
        """Compare the waits after a replayed input with the recorded ones. Raises MismatchError."""
        if entry.decision is None:
            return
        unconsumed = None
        if isinstance(entry.input, Signal) and self.signals.is_queued(entry.input.name):
            unconsumed = entry.input.name
        seems_unchanged = self.waits.check(entry.decision, self._decision, unconsumed)
        if not seems_unchanged:
            self.findings.add(Finding("changed_wait"))

    def _queue_requested_attempts(self) -> None:
        """Add the attempts that the method has requested to its decision, and queue them for the driver to run.

        In a replay, `_ids_of_new_steps` raises MismatchError unless the journal has the same attempts. Replayed
        attempts are queued too, and leave the queue when their stored outcomes arrive. So only unfinished ones run.
        """
        requests, self._requested = self._requested, {}
        recorded = self._recorded
        if not requests and recorded is None:  # a replay must still check that the journal has no attempts either
            return
        # Warn about steps in a loop over a set, whose order may differ in a replay.
        for request in requests:
            if request.task is not None and is_in_unordered_loop(request.task.get_coro()):
                self.findings.add(Finding("unordered_loop", request.action.signature.name))
        new_ids = iter(self._ids_of_new_steps(requests))
        if recorded is None and self.code is not None:
            self._decision.code = self.code.value
        for request in requests:
            attempt_id = request.id = request.id or next(new_ids)  # a retry already has its id
            signature = request.action.signature
            # The journal stores only hashes of the step's arguments, by which a replay recognizes the step.
            self._decision.started.append(
                Started(attempt_id, signature.kind, signature.digest, signature.stable_digest, signature.closure_digest)
            )
            self._unfinished[attempt_id] = request  # the method waits on it for the outcome
            self._to_run[attempt_id] = Attempt(
                id=attempt_id,
                action=request.action,
                call_id=self.call_id(attempt_id),
                failures=request.failures,
                uncounted_failures=request.uncounted_failures,
                started_us=(recorded or self._decision).at_us,
                may_have_run=recorded is not None,  # the member that stored the decision may have started it
            )

    def _ids_of_new_steps(self, requests: Collection[Request]) -> list[AttemptId]:
        """Return an id for each request that is not a retry, in order. Raises MismatchError.

        A replayed step gets the id that it has in the journal, because its stored outcome is delivered by that id.
        """
        new_steps = [request.action.signature for request in requests if request.id is None]
        if (recorded := self._recorded) is None:
            return self._matcher.number(new_steps)
        first_attempts = [step for step in recorded.started if step.id.attempt == 1]
        ids = self._matcher.match(new_steps, first_attempts, self._is_recorded_by_same_code)
        recorded_retries = (_as_retry(step.id) for step in recorded.started if step.id.attempt > 1)
        check_same(recorded_retries, (_as_retry(request.id) for request in requests if request.id is not None))
        check_compensation(recorded, self._decision)
        return ids

    def _is_recorded_by_same_code(self) -> bool:
        """True if this code has made the decision that is being replayed, and no operator has accepted a difference."""
        if self.code is None or self._recorded is None or not self._recorded.code:
            return False
        return self._entry >= self.accepted_entries and self.code.is_unchanged_since(self._recorded.code)

    async def _supervise(self, method: WorkflowTask) -> None:
        """Wait for the method, end the tasks and async generators that it has left, and set `ending` or `restart`."""
        await asyncio.wait((method,))
        if self._is_cancelled and method.has_seen_cancellation:
            self._may_restart = False  # or a method that catches `cancel()` and restarts would run forever
        outcome = await self._outcome_of(method)
        await self._end_other_tasks()
        await self._close_generators()
        if isinstance(outcome, Ending):  # otherwise it is the method's request to restart
            # A *decline* is a deliberate failure, such as a rejected payment, and raises no alarm. It also requires
            # that no cleanup step has failed, which is only known now.
            is_decline = self.error is not None and self.verdicts.is_decline(self.error)
            self.ending = replace(outcome, is_decline=is_decline)
        elif self._may_restart:
            self.restart = outcome
        else:
            self.ending = Ending("cancelled")

    async def _outcome_of(self, method: WorkflowTask) -> Ending | StartRequest:
        """Return how the finished method ends its run, or its request to restart. A bug blocks the run instead."""
        if method.cancelled():
            return Ending("cancelled")
        if (error := method.exception()) is None:
            result = method.result()
            return result if isinstance(result, StartRequest) else Ending("done", result)
        self.error = error
        if (failure := self.verdicts.ending_for(error)) is None:
            await self.block_forever(f"the method raised {headline_of(error)}\n{traceback_of(error)}")
        return failure

    async def _close_generators(self) -> None:
        while self.loop.generators:
            generator, context = self.loop.generators.popleft()
            if is_unfinished(generator):
                await asyncio.wait((self.loop.spawn(generator.aclose(), context=context),))
                await self._end_other_tasks()

    async def _end_other_tasks(self) -> None:
        while others := [task for task in self.loop.tasks if task is not asyncio.current_task()]:
            for task in others:
                task.cancel_later(not_while=task.cancelling)
            await asyncio.wait(others)

    # --- called by the method, on `loop` --------------------------------------------------------------------

    @property
    def is_live(self) -> bool:
        """False in a replay, and while the run leaves memory."""
        return self._recorded is None and not self.is_closed

    def note_if_compensating(self, handled: BaseException | None) -> None:
        """Record that a step starts while the method handles this exception, if any."""
        self._decision.compensates |= self.verdicts.note_compensation(handled)

    def request(self, request: Request) -> None:
        self._requested[request] = None

    def withdraw(self, request: Request) -> bool:
        """Take a request back. False if it is already part of a decision, so that its attempt may be running."""
        is_undecided = request in self._requested
        self._requested.pop(request, None)
        if not is_undecided and request.id is not None:
            self._cancelled.append(request.id)
        return is_undecided

    def note_taken(self, received: Received, function: str, task: WorkflowTask | None) -> None:
        self._decision.taken.append(Taken(received.signal.name, received.entry, function))
        self.signals.note_taken(received, task)

    def was_rejected(self, received: Received) -> bool:
        """True if the wait that has just got this signal did not return it in the journal, whatever its type now."""
        if self._recorded is None:
            return False
        wait = self._decision.ended_waits[-1]
        return received.entry in self._recorded.rejected or was_dropped(received, self._recorded, wait, self._next_wait)

    def reject(self, received: Received, problem: str) -> None:
        """Keep a signal that its wait does not return, unless the journal shows it as a dropped signal."""
        self.waits.note_undecodable(received.signal.name)
        if self._recorded is None or received.entry in self._recorded.rejected:
            self._decision.rejected.append(received.entry)
            self.signals.set_aside(received, problem)

    async def next_signal(self, name: str) -> Received:
        number = self._next_wait
        self._next_wait += 1
        self._decision.waits.append((number, name))
        try:
            with self._waiting("signal"):
                return await self.signals.get(name)
        finally:
            self._decision.ended_waits.append(number)

    async def child_ending(self, token: str) -> Ending:
        with self._waiting("child"):
            ending = await self._children[token].get()
        del self._children[token]
        return ending

    async def block_forever(self, problem: str) -> NoReturn:
        """Block the run, and suspend the calling task permanently. Fixed code continues the run in a new execution.

        No exception is raised, because the method would catch it and undo its earlier steps.
        """
        self.problem = self.problem or problem
        while True:
            await self.loop.create_future()

    def call_id(self, attempt: AttemptId) -> str:
        return self._hash(f"step {attempt.name} {attempt.count}")

    def unique(self, purpose: str) -> str:
        """32 hexadecimal digits that differ in each call, and are the same in each replay."""
        self._counts[purpose] += 1
        return self._hash(f"unique {purpose} {self._counts[purpose]}")

    def patched(self, name: str) -> bool:
        if name not in self._patches:
            self._patches[name] = self._recorded is None or name in self._recorded.patches
            self._decision.patches.append(name)
        return self._patches[name]

    def _hash(self, text: str) -> str:
        return sha256(f"{self._seed} {text}".encode()).hexdigest()[:32]

    @contextmanager
    def _waiting(self, kind: str) -> Iterator[None]:
        self._waits[kind] += 1
        try:
            yield
        finally:
            self._waits[kind] -= 1


_EXECUTION: Final = ContextVar[Execution | None]("dbgrains_execution", default=None)


def running_execution() -> Execution | None:
    """The execution whose method is running. None in a step, and outside workflows."""
    return _EXECUTION.get() if isinstance(cpython.running_loop(), WorkflowLoop) else None


def require_execution(what: str) -> Execution:
    if (execution := running_execution()) is not None:
        return execution
    raise OutsideMethodError(f"{what} is only available in a @workflow method, outside its steps")


def _as_retry(attempt: AttemptId) -> str:
    return f"{attempt.name} #{attempt.count}, attempt {attempt.attempt}"


class OpenExecutions:
    """Keeps each execution reachable until it is closed.

    An event loop may end before its member has stopped, as in a simulated crash. Its executions are then closed by the
    next event loop that runs a workflow, or when the process exits.
    """

    def __init__(self) -> None:
        self._by_loop: dict[asyncio.AbstractEventLoop, dict[Execution, None]] = {}

    def add(self, loop: asyncio.AbstractEventLoop, execution: Execution) -> None:
        if loop not in self._by_loop:
            self._by_loop[loop] = {}
            ended = [loop for loop in list(self._by_loop) if loop.is_closed()]
            loop.call_soon(self._close_all, ended, context=Context())
        self._by_loop[loop][execution] = None

    def close(self, loop: asyncio.AbstractEventLoop, execution: Execution) -> None:
        self._by_loop.get(loop, {}).pop(execution, None)
        execution.close()

    def close_at_exit(self) -> None:
        if ended := [loop for loop, held in list(self._by_loop.items()) if held and not loop.is_running()]:
            loop = asyncio.new_event_loop()
            loop.call_soon(self._close_all, ended)
            loop.call_soon(loop.stop)
            loop.run_forever()
            loop.close()

    def _close_all(self, loops: list[asyncio.AbstractEventLoop]) -> None:
        for loop in loops:
            for execution in self._by_loop.pop(loop, ()):
                execution.close()


OPEN_EXECUTIONS: Final = OpenExecutions()
atexit.register(OPEN_EXECUTIONS.close_at_exit)
