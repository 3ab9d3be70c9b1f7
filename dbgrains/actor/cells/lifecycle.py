"""LifecycleCell: the start, failure, restart and stop of an actor. `status.Phase` lists the states.

Each step is a coroutine that a worker runs as one turn of the cell, so no other turn overlaps with it:

    start      create the actor, Started
    restart    Restarting, stop the children, create the actor, Started
    stop       Stopping, reject queued messages, stop the children, Stopped, notify watchers and parent

Without a valid lease:

- Stopping is skipped, because the actor may send messages in that turn.
- Stopped still runs, because the actor cleans up in that turn. If the actor was cut off, Stopped runs as soon as the
  stuck turn has ended.
- A restart is postponed, because the new instance may send messages.

A failure suspends the cell until its supervisor has decided (`supervision.py`). Exceptions in Stopping, Stopped and
Restarting are only logged.

Start at `LifecycleCell.start`, or at `_run_system`, which handles the system messages.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, cast

from dbgrains.actor.cells.status import (
    ALWAYS_BOX,
    ASYNC,
    BUSY,
    ENDED,
    MAY_WAIT,
    OF_ONE_TURN,
    PARKED,
    RUNNING,
    STOPPED,
    STOPPING,
    SUSPENDED,
    SYSTEM,
    SYSTEM_TURN,
    UNSTARTED,
    Phase,
)
from dbgrains.actor.cells.turns import TurnCell
from dbgrains.actor.cells.watching import Watched
from dbgrains.actor.dead_letter import DeadLetterProcess
from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.messages import (
    RECEIVE_TIMEOUT,
    RESTARTING,
    STARTED,
    Lifecycle,
    Stop,
    Terminated,
    Unwatch,
    Watch,
)
from dbgrains.actor.messages import STOPPED as STOPPED_MESSAGE
from dbgrains.actor.messages import STOPPING as STOPPING_MESSAGE
from dbgrains.actor.middleware import compose_decorators, compose_receive
from dbgrains.actor.pid import PID
from dbgrains.actor.props import FunctionActor, ReceiveMiddleware
from dbgrains.actor.reply import Continuation, actor_failed
from dbgrains.actor.scheduler.turn_context import TurnRunner
from dbgrains.actor.scheduler.workers import Waiting
from dbgrains.actor.supervision import (
    DEFAULT_STRATEGY,
    Escalated,
    Failure,
    Guardian,
    Restart,
    Resume,
    Supervising,
    SupervisorStrategy,
    apply_strategy,
)
from dbgrains.errors import RequestError
from dbgrains.logger import get_logger
from dbgrains.util.awaitables import is_awaitable, returned_awaitable, step_to_end
from dbgrains.util.backoff import pause_before_start_s
from dbgrains.util.can_wait import Handling
from dbgrains.util.failure import is_exit_by_signal, is_failure
from dbgrains.util.failure_text import repr_of

_log = get_logger(__name__)

_STOP: Final = Stop()
_PLAIN: Final = Handling.PLAIN
_ASYNC_CANNOT_WAIT: Final = Handling.ASYNC_CANNOT_WAIT

_TIMER_SLACK_S: Final = 0.002
"""Event loops have millisecond resolution, and may fire a timer slightly early."""


class LifecycleCell(TurnCell, Supervising):
    """Starts, restarts and stops one actor, and supervises its children. These steps never overlap with the actor's
    *turns*, each of which handles one message. A *suspended* actor waits for its supervisor. A *fenced* actor has no
    valid lease, and is *parked* until it has one. `_status` has the phase and scheduling state as bits, and `_rare` has
    the fields that most actors never need, or is None.
    """

    __slots__ = ()

    # --- for subclasses -----------------------------------------------------------------------------------

    def _on_cell_started(self) -> None:
        """Called after each successful Started turn, including those after restarts."""

    def _on_cell_stopped(self) -> None:
        """Unregister the cell. Called once, after the Stopped turn and before watchers and the parent are notified."""
        self._system.registry.remove(self.id)

    def _defers_stop(self) -> bool:
        """Return True to postpone a stop. The subclass must call `stop_cell` again later."""
        return False

    def _on_failure(self, reason: BaseException, message: object) -> None:
        """Decide what happens to this actor, which is suspended after failing on `message` (STARTED for a failed
        start).

        The parent's strategy decides, or the guardian's if there is no parent.
        """
        parent = self._parent
        if self._system.is_stopping:
            self.stop_cell()
        elif self.props._always_resumes:
            self.post_system(Resume())
        elif parent is not None:
            parent._child_failed(Failure(self, reason, message))
        else:
            Guardian(self).handle(self, reason, message)

    # --- start --------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the actor: inline, in the caller's stack, if its handler cannot wait. Otherwise schedule it on a
        worker.

        The start is a turn, so `RUNNING` makes messages queue up until it has ended. Every path must clear that bit.
        """
        system = self._system
        if self.props.mailbox_always:
            self._status |= ALWAYS_BOX
        if self._is_fenced():
            self._park()
            return
        if system.in_turn:  # inline turns do not nest
            self._schedule()
            return
        runner = system.runner
        system.in_turn = True
        self._status |= RUNNING
        try:
            has_started = self._try_start_inline(runner)
        except BaseException as error:  # noqa: BLE001 - every failure is supervised
            runner.reset()
            system.in_turn = False
            self._start_failed(error)
            self._end_turn()
            return
        if runner.context:  # the next turn must not see this turn's context variables
            runner.renew()
        system.in_turn = False
        if not has_started:
            self._status &= ~RUNNING
            self._schedule()
            return
        self._mark_started()
        # `_end_turn`, inlined for the usual case that nothing was queued during the start.
        if self.box is None and self._rare is None and self._mailbox_turn is None:
            self._message = self._sender = self._headers = None
            self._status &= ~(RUNNING | OF_ONE_TURN)
        else:
            self._end_turn()

    async def _start_on_worker(self) -> None:
        try:
            if self._actor is None:
                self._create_actor()
            await self._run_lifecycle_turn(STARTED)
        except BaseException as error:
            if isinstance(error, GeneratorExit) and not is_failure(error):
                raise
            self._start_failed(error)
        else:
            self._mark_started()

    def _try_start_inline(self, runner: TurnRunner) -> bool:
        """Create the actor and run its Started turn. Returns False, without running it, if that turn can wait."""
        runner.run(self._create_actor)  # `run` calls a function with the turn's own context variables
        if self._starts_without_a_turn():
            return True
        status = self._status  # `_create_actor` has recorded the handler's type in it
        if status & MAY_WAIT:
            return False
        self._message = STARTED
        if status & ASYNC:  # an `async def` without `await`, whose coroutine `runner.send` finishes in one step
            runner.run(runner.send, self._actor.receive(self))
            return True
        result = runner.run(self._actor.receive, self)  # a plain `def`
        if result is not None and is_awaitable(result):
            raise returned_awaitable(self._actor, result)
        return True

    def _starts_without_a_turn(self) -> bool:
        return self.props.messages_only

    def _mark_started(self) -> None:
        self._status &= ~(UNSTARTED | SUSPENDED)  # inlined `_enter(Phase.ACTIVE)`: every activation comes here
        self._on_cell_started()

    def _start_failed(self, error: BaseException) -> None:
        self._message = STARTED
        self._failed(error)

    def _create_actor(self, replacement: tuple[object, Handling] | None = None) -> None:
        """Create the actor object or take its `replacement`, and record its handler type in `_status`."""
        props = self.props
        actor, handling = replacement or props.produce(self)  # type: ignore[arg-type]
        if props.receive_middleware or props.context_decorators:
            actor, handling = self._wrap(actor, handling)
        self._actor = actor
        if handling is _PLAIN:
            handler_bits = 0
        elif handling is _ASYNC_CANNOT_WAIT:
            handler_bits = ASYNC
        else:
            handler_bits = MAY_WAIT
        self._status = (self._status & ~(ASYNC | MAY_WAIT)) | handler_bits

    def _wrap(self, actor: Any, handling: Handling) -> tuple[Any, Handling]:
        """Wrap the actor in its middleware and context decorators."""
        self._rare_state().actor = actor
        receive, handling = compose_receive(self._receive_middleware(), actor.receive, handling)
        decorate = compose_decorators(self.props.context_decorators)
        if decorate is not None:
            inner = receive
            decorated = decorate(self)  # type: ignore[arg-type]
            receive = lambda _: inner(decorated)  # noqa: E731
        return FunctionActor(receive), handling

    def _receive_middleware(self) -> tuple[ReceiveMiddleware, ...]:
        return self.props.receive_middleware

    # --- system messages ----------------------------------------------------------------------------------

    def post_system(self, message: object) -> None:
        """Update watches immediately. Queue other system messages, which run ahead of user messages."""
        if isinstance(message, Watch):
            self._watched_by(message.watcher)
        elif isinstance(message, Unwatch):
            if self._rare is not None and self._rare.watchers:
                self._rare.watchers.pop(self._key_of(message.watcher), None)
        elif self._status & STOPPED:
            pass
        elif isinstance(message, Terminated):
            watching = None if self._rare is None else self._rare.watching
            watched = watching.ended(message.who, message.why) if watching else None
            if watched is not None:
                self._push_urgent(watched)
        else:
            self._queue_system(message)

    def _queue_system(self, message: object) -> None:
        rare = self._rare_state()
        if rare.system is None:
            rare.system = deque()
        rare.system.append(message)
        self._status |= SYSTEM
        if not self._status & BUSY:
            self._schedule()

    def _run_lifecycle_step(self) -> Waiting | None:
        coroutine = self._run_system if self._status & SYSTEM else self._start_on_worker
        self._status |= SYSTEM_TURN
        self._system.workers.turns += 1
        return self._first_lifecycle_step(coroutine)

    async def _run_system(self) -> None:
        """Handle the queued system messages in order, including those that arrive while one of them waits."""
        rare = self._rare
        assert rare is not None
        while rare.system:
            message = rare.system.popleft()
            if isinstance(message, Stop):
                # A grain may postpone its stop to finish queued calls. It then posts another Stop.
                if self._phase is not Phase.ACTIVE or not self._defers_stop():
                    await self._stop()
            elif isinstance(message, Restart):
                await self._restart(message.reason)
            elif isinstance(message, Resume):
                self._resume()
            elif isinstance(message, Failure):  # of a child, for this actor's own `handle_failure`
                self._decide(cast("SupervisorStrategy", self.actor), message)
            elif isinstance(message, Escalated):  # a child's failure now counts as this actor's
                if not self._status & ENDED:
                    self._suspend()
                    self._on_failure(message.reason, message.message)
            else:
                _log.warning("unknown system message", actor=self.describe(), message=type(message).__name__)
        rare.system = None
        self._status &= ~SYSTEM  # no system message is queued any more

    # --- lifecycle turns ----------------------------------------------------------------------------------

    async def _run_lifecycle_turn(self, message: Lifecycle) -> None:
        """Call the actor's handler with a lifecycle message, such as Started, and await it if it can wait.

        A handler without `await` is run to its end with `system.in_turn` set, as it is for ordinary messages. The
        messages that it sends are then queued, instead of running their receivers in the middle of this handler.
        """
        if self.props.messages_only:
            return
        system = self._system
        self._message = message
        self._sender = self._headers = None
        if self._mailbox_turn is not None:  # one lifecycle step can run several turns
            self._close_mailbox_turn()
        was_in_turn = system.in_turn
        system.in_turn = not self._status & MAY_WAIT  # the status bits give the handler's type
        try:
            result = self._actor.receive(self)
            if result is not None and self._status & ASYNC:  # an `async def` without `await`
                result = step_to_end(result)
        finally:
            system.in_turn = was_in_turn
        if result is not None and is_awaitable(result):
            if not self._status & MAY_WAIT:  # a plain `def` has returned a coroutine or a future
                raise returned_awaitable(self._actor, result)
            await result

    async def _run_teardown_turn(self, message: Lifecycle) -> None:
        """Run Stopping, Stopped or Restarting. An exception is only logged, so that it cannot prevent the stop."""
        if self._actor is None:
            return
        try:
            await self._run_lifecycle_turn(message)
        except BaseException as error:
            if isinstance(error, GeneratorExit) and not is_failure(error):
                raise  # Python is closing this coroutine, which must not continue
            self._report_teardown_error(message, error)

    def _report_teardown_error(self, message: Lifecycle, error: BaseException) -> None:
        """Log the error of a Stopping, Stopped or Restarting turn once. An exit by signal still ends the process."""
        event, about = "actor failed while stopping", {"actor": self.describe()}
        is_logged_as_bug = self._system.summary.report_bug(event, about, error)
        if is_logged_as_bug:
            return
        workers = self._system.workers
        is_cancelled_by_system = isinstance(error, asyncio.CancelledError) and workers.cancels(asyncio.current_task())
        write = _log.debug if is_cancelled_by_system else _log.warning  # the canceller has logged the reason
        write(event, **about, message=repr_of(message), error=repr_of(error))
        self._schedule_exit_if_signal(error)

    # --- failure ------------------------------------------------------------------------------------------

    def _failed(self, error: BaseException) -> RequestError:
        """Log the current turn's error, and suspend the actor for its supervisor. Returns the error for the caller."""
        message = self._message
        if isinstance(error, asyncio.CancelledError) and (reason := self._take_cancel_reason()) is not None:
            # `cancel_turn` has cancelled the handler. That is not the actor's fault, so it keeps running.
            if message is STARTED:  # a cancelled start leaves no usable actor
                self._suspend()
                self._on_failure(reason, message)
            return reason
        if not is_failure(error):  # such as Ctrl-C: the process is exiting, so stop without asking the supervisor
            if message is STARTED:  # leave the starting phase, in which a stop would skip the Stopped turn
                self._suspend()
            self._schedule_exit_if_signal(error)
            self.stop_cell()
        elif self._status & ENDED:  # already stopping, so the supervisor has nothing to decide
            event, about = "actor failed while stopping", {"actor": self.describe()}
            if not self._system.summary.report_bug(event, about, error):
                _log.warning(event, **about, error=repr_of(error))
        else:  # the usual case: the handler has raised
            about = {"actor": self.describe()}
            self._system.summary.failure(
                "actor failed", about, error, message=type(message).__name__, type=type(error).__name__
            )
            self._suspend()
            self._on_failure(error, message)
        return actor_failed(f"{self.describe()}, handling {type(message).__name__},", error)

    def _take_cancel_reason(self) -> RequestError | None:
        """Return and clear the error that was passed to `cancel_turn`. None if that has not cancelled this turn."""
        if self._rare is None:
            return None
        reason, self._rare.abort = self._rare.abort, None
        return reason

    def _suspend(self) -> None:
        self._enter(Phase.START_FAILED if self._status & UNSTARTED else Phase.FAILED)

    def _schedule_exit_if_signal(self, error: BaseException) -> None:
        """Raise a signal's KeyboardInterrupt or SystemExit in the event loop, so that the process exits."""
        if is_exit_by_signal(error):
            self._system.loop.call_soon(_raise, error)

    def cancel_turn(self, error: RequestError) -> bool:
        """Cancel the waiting turn, and fail its caller with `error`. Returns False if no turn is waiting.

        The handler gets a CancelledError. This does not count as a failure, and the actor keeps running.
        """
        rare = self._rare_state()
        if self._awaits_children:
            return False  # the cell waits for its children, not in a handler
        rare.abort = error
        if self._system.workers.cancel_turn(self):
            return True
        rare.abort = None
        return False

    def cancel_awaited(self, error: RequestError) -> None:
        """Cancel the waiting turn. If the actor is waiting for its children to stop, cancel their turns instead."""
        if self._awaits_children:
            for child in self._cells_of(self.children):
                child.cancel_awaited(error)
        else:
            self.cancel_turn(error)

    def abort(self, error: RequestError) -> None:
        """Cancel the waiting turns of this actor and its descendants, except Stopped turns."""
        if not (self._status & STOPPING and self._message is STOPPED_MESSAGE):
            self.cancel_turn(error)
        if self._rare is not None and self._rare.children:
            for child in list(self._rare.children.values()):
                child.abort(error)

    def cut_off(self) -> None:
        """Mark the actor as stopped although its turn has not ended, for example because it ignores cancellation.

        The caller logs the reason, once for all affected actors.
        """
        if not self._status & STOPPED:
            _log.debug("actor marked as stopped, but its turn is still running", actor=self.describe())
            self._stop_early()

    def _lifecycle_step_failed(self, error: BaseException) -> None:
        if not self._status & STOPPED:
            _log.warning(
                "actor marked as stopped, but its turn is still running", actor=self.describe(), error=repr_of(error)
            )
            self._stop_early()

    def _stop_early(self) -> None:
        """Report the actor as stopped now, although one of its turns is stuck, so that watchers and the parent
        continue.

        The actor and its children still get Stopped when their current turns end, so that they can release resources.
        """
        actor = self._actor
        self._finalize()
        rare = self._rare_state()
        for child in (rare.children or {}).values():
            child.stop_cell()
        if actor is not None:
            # `_finalize` has dropped the actor. Put it back, and replace all queued system messages with one Stop.
            # `_stop` then finds a stopped cell that still has an actor, and runs only its Stopped turn.
            self._actor = actor
            rare.system = deque()
            self._queue_system(_STOP)

    # --- restart ------------------------------------------------------------------------------------------

    def restart(self, reason: BaseException, after_s: float = 0.0) -> None:
        """Replace the actor with a new instance after `after_s` seconds. Messages stay queued."""
        stats = self._rare.stats if self._rare is not None else None
        if stats is not None and stats.failed_starts and self._status & SUSPENDED:
            after_s = max(after_s, pause_before_start_s(stats.failed_starts))
        if after_s <= 0:
            self.post_system(Restart(reason))
            return
        rare = self._rare_state()
        if rare.restart_handle is not None:
            rare.restart_handle.cancel()
        self._suspend()
        rare.restart_handle = self._system.loop.call_later(after_s, self.post_system, Restart(reason))

    async def _restart(self, reason: BaseException) -> None:
        """Replace the actor with a new instance: run Restarting, stop the children, and start the new instance.

        Queued messages stay for the new instance. Both instances may send messages, which needs a valid lease. Without
        one the cell is parked, and `fence_opened` continues the restart.
        """
        if self._status & ENDED:
            return
        self._discard_unstarted()
        if self._is_fenced():
            self._rare_state().postponed_restart = reason  # the restart then runs from the beginning
            self._suspend()
            self._park()
            return
        children = self.children
        self._stop_undecided(self._cells_of(children))  # first, because Restarting may wait for a failed child
        await self._run_teardown_turn(RESTARTING)
        self._cancel_instance_work()
        if self._rare is not None and self._rare.watching:
            # The new instance must not get `Terminated` for old children, including those spawned in Restarting.
            for child in (*children, *self.children):
                self._rare.watching.remove(child)
        await self._stop_children()
        self._actor = self._message = None  # clears `_is_ending`: the new constructor may spawn children
        if self._rare is not None:
            self._rare.store = None  # the values of `context.set`
        self._enter(Phase.STARTING)
        if self._is_fenced():  # the lease has expired during the awaits above; only the start is left to do
            self._park()
        else:
            await self._start_on_worker()

    def fence_opened(self) -> None:
        super().fence_opened()
        rare = self._rare
        if rare is not None and rare.postponed_restart is not None:
            reason, rare.postponed_restart = rare.postponed_restart, None
            self.post_system(Restart(reason))

    def _discard_unstarted(self) -> None:
        """Discard an instance that never got Started, so that it gets no Restarting, Stopping or Stopped either."""
        if self._phase is Phase.STARTING:
            self._actor = None

    def _resume(self) -> None:
        """Continue with the same instance after a failure, as the supervisor has decided."""
        if self._status & ENDED:
            return
        if self._actor is None:  # the constructor failed, so there is nothing to resume
            self.restart(RuntimeError("resumed before it was created"))
            return
        self._enter(Phase.ACTIVE)
        if self._rare is not None and self._rare.children:
            # A child whose failure was escalated to this actor is still suspended, and resumes with it. A child whose
            # `Failure` is still queued here will get a decision of its own.
            awaiting_decision = {one.child for one in self._rare.system or () if isinstance(one, Failure)}
            for child in self._rare.children.values():
                if child._is_undecided and child not in awaiting_decision:
                    child.post_system(Resume())

    # --- stop ---------------------------------------------------------------------------------------------

    async def _stop(self) -> None:
        """Run Stopping, reject the queued messages, stop the children, and run Stopped.

        Stopping may send messages, so it needs a valid lease. Stopped only cleans up, and runs without one.
        """
        if self._status & ENDED:
            # `_stop_early` has reported the actor as stopped while a turn was stuck. Only Stopped is left to run.
            if self._status & STOPPED and self._actor is not None:
                await self._run_teardown_turn(STOPPED_MESSAGE)
                self._actor = None
            return
        self._discard_unstarted()
        self._enter(Phase.STOPPING)
        self._status &= ~PARKED  # a stop does not wait for the lease
        if self.fence is not None:
            self.fence.forget(self)
        self._cancel_instance_work()
        if not self._is_fenced():
            # Failed children wait for a supervision decision that will never come, and Stopping may wait for them.
            self._stop_undecided(self._cells_of(self.children))
            await self._run_teardown_turn(STOPPING_MESSAGE)
        self._reject_queued()  # before waiting for the children, which may be waiting for these requests
        await self._stop_children()
        await self._run_teardown_turn(STOPPED_MESSAGE)
        self._actor = None
        self._finalize()

    def _finalize(self) -> None:
        """Enter `Phase.STOPPED`: reject queued messages, unregister, and notify watchers and the parent.

        The notifications come last, so that a watcher finds the actor's name free. They are sent even if a subclass's
        `_on_cell_stopped` raises, or the parent would wait forever.
        """
        if self._status & STOPPED:
            return
        self._cancel_instance_work()
        self._enter(Phase.STOPPED)
        self._status &= ~(SYSTEM | PARKED)  # neither system messages nor a renewed lease schedule it again
        self._reject_queued()
        self.box = None
        self._actor = None  # break the reference cycle between actor and context
        try:
            self._on_cell_stopped()
        finally:
            rare = self._rare
            if rare is not None:
                rare.actor = rare.store = None
                watchers, rare.watchers = rare.watchers, None
                for watcher in (watchers or {}).values():
                    self._notify(watcher)
                watching, rare.watching = rare.watching, None
                for watched in watching.pids if watching else ():
                    self._system.registry.resolve(watched).post_system(Unwatch(self.self))
            if self._parent is not None:
                self._parent._child_stopped(self)

    def _cancel_instance_work(self) -> None:
        """Cancel the timers, timeouts and continuations of this instance, and set its cancellation event."""
        rare = self._rare
        if rare is None:
            return
        if rare.cancellation is not None:
            rare.cancellation.set()
            rare.cancellation = None
        for handle in (rare.restart_handle, rare.receive_timeout_handle):
            if handle is not None:
                handle.cancel()
        rare.restart_handle = rare.receive_timeout_handle = rare.postponed_restart = None
        rare.receive_timeout_s = 0.0
        if rare.timers is not None:
            rare.timers.close()
            rare.timers = None
        reentering, rare.reentering = rare.reentering, None
        for continuation in reentering or ():
            if continuation.owns_task:
                continuation.done.cancel()
            self._cancel_continuation(continuation)
        if rare.urgent:
            # Watches survive a restart, so the next instance still gets their `Terminated` messages.
            kept: deque[Continuation | Watched] = deque(turn for turn in rare.urgent if isinstance(turn, Watched))
            for turn in rare.urgent:
                if isinstance(turn, Continuation):
                    self._cancel_continuation(turn)
            rare.urgent = kept

    # --- children -----------------------------------------------------------------------------------------

    @property
    def children(self) -> Sequence[PID]:
        """The running actors that this actor has spawned, oldest first."""
        rare = self._rare
        return [child.self for child in rare.children.values()] if rare is not None and rare.children else []

    def _add_child(self, child: LifecycleCell) -> None:
        rare = self._rare_state()
        if rare.children is None:
            rare.children = {}
        rare.children[child.id] = child

    def _child_stopped(self, child: LifecycleCell) -> None:
        rare = self._rare
        if rare is None or rare.children is None:
            return
        rare.children.pop(child.id, None)
        if not rare.children and rare.children_stopped is not None and not rare.children_stopped.done():
            rare.children_stopped.set_result(None)

    async def _stop_children(self) -> None:
        """Stop all children, youngest first, and wait for them."""
        rare = self._rare
        if rare is None or not rare.children:
            return
        for child in reversed(list(rare.children.values())):
            child.stop_cell()
        while rare.children:
            rare.children_stopped = asyncio.get_running_loop().create_future()
            try:
                await rare.children_stopped
            finally:
                rare.children_stopped = None

    @property
    def _awaits_children(self) -> bool:
        """True while a stop or restart is waiting for the children to stop."""
        return self._rare is not None and self._rare.children_stopped is not None

    def _child_failed(self, failure: Failure) -> None:
        """Supervise a failed child.

        A strategy decides immediately, because this actor's turn may be waiting for the child. An actor that has its
        own `handle_failure` method decides between its turns.
        """
        try:
            has_own_handler = callable(getattr(self.actor, "handle_failure", None))
        except Exception:  # noqa: BLE001  from a custom `__getattr__`
            has_own_handler = False
        if not has_own_handler:
            self._decide(self.props.supervisor or DEFAULT_STRATEGY, failure)
        elif not self._is_ending:
            self.post_system(failure)
        if self._is_ending:  # then this actor will never decide, so a child that is still suspended must stop
            self._stop_undecided([failure.child])

    @property
    def _is_ending(self) -> bool:
        """True while this instance is stopping or restarting."""
        return bool(self._status & ENDED) or self._message is RESTARTING or self._awaits_children

    @property
    def _is_undecided(self) -> bool:
        """True if this actor has failed and its supervisor has not decided yet."""
        rare = self._rare
        is_decided = rare is not None and (
            any(not isinstance(one, Failure) for one in rare.system or ())  # a `Failure` is about one of its children
            or rare.restart_handle is not None
            or rare.postponed_restart is not None
        )
        return bool(self._status & SUSPENDED) and not is_decided and not self._is_ending

    @staticmethod
    def _stop_undecided(children: Sequence[LifecycleCell]) -> None:
        """Stop the failed children of a stopping parent. It will never decide, and its last turn may wait for them."""
        for child in children:
            if child._is_undecided:
                child.stop_cell()

    def _decide(self, strategy: SupervisorStrategy, failure: Failure) -> None:
        child = failure.child
        if not child._status & ENDED:
            apply_strategy(strategy, self, child, failure.reason, failure.message)

    def escalate_failure(self, reason: BaseException, message: object) -> None:
        """Fail with a child's error once no turn is running. Ignored while this instance is stopping or restarting."""
        if not self._is_ending:
            self.post_system(Escalated(reason, message))

    def _cells_of(self, pids: Sequence[PID]) -> list[LifecycleCell]:
        children = self._rare.children if self._rare is not None else None
        if not children:
            return []
        return [children[pid.id] for pid in pids if pid.id in children]

    # --- watchers -----------------------------------------------------------------------------------------

    def _watched_by(self, watcher: PID) -> None:
        if self._status & STOPPED:
            self._notify(watcher)
            return
        rare = self._rare_state()
        if rare.watchers is None:
            rare.watchers = {}
        rare.watchers[self._key_of(watcher)] = watcher

    def _notify(self, watcher: PID) -> None:
        process = self._system.registry.resolve(watcher)
        if not isinstance(process, DeadLetterProcess):
            process.post_system(Terminated(self.self))

    # --- receive timeout ----------------------------------------------------------------------------------

    def _receive_timeout_due(self) -> None:
        """Send ReceiveTimeout if the timeout has expired, and rearm the timer."""
        rare = self._rare
        assert rare is not None
        left_s = rare.receive_timeout_s - (self._system.clock.now() - rare.receive_timeout_from)
        due = left_s <= _TIMER_SLACK_S
        rare.receive_timeout_handle = self._system.loop.call_later(
            rare.receive_timeout_s if due else left_s, self._receive_timeout_due
        )
        if due and self.is_idle:  # a long turn does not count as idle time
            self.post_user(RECEIVE_TIMEOUT, None, FencedHeaders.of(self, None))


def _raise(error: BaseException) -> None:
    raise error
