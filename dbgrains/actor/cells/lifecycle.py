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

Start at `LifecycleCell.start`, or at `_run_system_messages`.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final, cast

from dbgrains.actor.cells.children import (
    Failure,
    Guardian,
    Parent,
    awaits_children,
    children_of,
    is_undecided,
    stop_undecided,
)
from dbgrains.actor.cells.lifecycle_turns import (
    first_lifecycle_step,
    mark_started,
    run_teardown_turn,
    schedule_exit_if_signal,
    start_failed,
    start_on_worker,
    try_start_inline,
)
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
from dbgrains.actor.cells.urgent import cancel_continuation, push_urgent
from dbgrains.actor.cells.watching import Watched, Watchers, send_terminated
from dbgrains.actor.messages import RESTARTING, STARTED, Stop, Terminated, Unwatch, Watch
from dbgrains.actor.messages import STOPPED as STOPPED_MESSAGE
from dbgrains.actor.messages import STOPPING as STOPPING_MESSAGE
from dbgrains.actor.middleware import compose_decorators, compose_receive
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Actor, FunctionActor, ReceiveMiddleware
from dbgrains.actor.reply import Continuation, actor_failed
from dbgrains.actor.scheduler.workers import Waiting
from dbgrains.actor.supervision import Escalated, Restart, Resume, SupervisorStrategy
from dbgrains.errors import RequestError
from dbgrains.errors.failure import is_failure
from dbgrains.errors.failure_text import repr_of
from dbgrains.logs.logger import get_logger
from dbgrains.util.backoff import pause_before_start_s
from dbgrains.util.can_wait import Handling

_log = get_logger(__name__)

_PLAIN: Final = Handling.PLAIN
_ASYNC_CANNOT_WAIT: Final = Handling.ASYNC_CANNOT_WAIT


class LifecycleCell(TurnCell):
    """Starts, restarts and stops one actor."""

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
            parent._supervisor.handle(Failure(self, reason, message))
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
        if self.is_fenced():
            self._park()
            return
        if system.in_turn:  # inline turns do not nest
            self._schedule()
            return
        runner = system.runner
        system.in_turn = True
        self._status |= RUNNING
        try:
            has_started = try_start_inline(self, runner)
        except BaseException as error:  # noqa: BLE001 - every failure is supervised
            runner.reset()
            system.in_turn = False
            start_failed(self, error)
            self._end_turn()
            return
        if runner.context:  # the next turn must not see this turn's context variables
            runner.renew()
        system.in_turn = False
        if not has_started:
            self._status &= ~RUNNING
            self._schedule()
            return
        mark_started(self)
        # `_end_turn`, inlined for the usual case that nothing was queued during the start.
        if self.box is None and self._rare is None and self._mailbox_turn is None:
            self._message = self._sender = self._headers = None
            self._status &= ~(RUNNING | OF_ONE_TURN)
        else:
            self._end_turn()

    def _starts_without_a_turn(self) -> bool:
        return self.props.messages_only

    def _create_actor(self, replacement: tuple[Actor, Handling] | None = None) -> None:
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

    def _wrap(self, actor: Actor, handling: Handling) -> tuple[Actor, Handling]:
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
            if self._status & STOPPED:
                send_terminated(self._system.registry, message.watcher, self.self)
            else:
                rare = self._rare_state()
                rare.watchers = rare.watchers or Watchers(self._system.registry)
                rare.watchers.add(message.watcher)
        elif isinstance(message, Unwatch):
            if self._rare is not None and self._rare.watchers:
                self._rare.watchers.remove(message.watcher)
        elif self._status & STOPPED:
            pass
        elif isinstance(message, Terminated):
            watching = None if self._rare is None else self._rare.watching
            watched = watching.ended(message.who, message.why) if watching else None
            if watched is not None:
                push_urgent(self, watched)
        else:
            self._queue_system_message(message)

    def _run_lifecycle_step(self) -> Waiting | None:
        step = LifecycleCell._run_system_messages if self._status & SYSTEM else start_on_worker
        self._status |= SYSTEM_TURN
        self._system.workers.turns += 1
        return first_lifecycle_step(self, step)

    def _queue_system_message(self, message: object) -> None:
        rare = self._rare_state()
        if rare.system is None:
            rare.system = deque()
        rare.system.append(message)
        self._status |= SYSTEM
        if not self._status & BUSY:
            self._schedule()

    async def _run_system_messages(self) -> None:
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
                self._continue_after_failure()
            elif isinstance(message, Failure):  # of a child, for this actor's own `handle_failure`
                self._supervisor.decide(cast("SupervisorStrategy", self.actor), message)
            elif isinstance(message, Escalated):  # a child's failure now counts as this actor's
                if not self._status & ENDED:
                    self._suspend()
                    self._on_failure(message.reason, message.message)
            else:
                _log.warning("unknown system message", actor=self.describe(), message=type(message).__name__)
        rare.system = None
        self._status &= ~SYSTEM  # no system message is queued any more

    def _continue_after_failure(self) -> None:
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
            awaiting_decision = {queued.child for queued in self._rare.system or () if isinstance(queued, Failure)}
            for child in self._rare.children:
                if is_undecided(child) and child not in awaiting_decision:
                    child.post_system(Resume())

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
            schedule_exit_if_signal(self, error)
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

    def cancel_turn(self, error: RequestError) -> bool:
        """Cancel the waiting turn, and fail its caller with `error`. Returns False if no turn is waiting.

        The handler gets a CancelledError. This does not count as a failure, and the actor keeps running.
        """
        rare = self._rare_state()
        if awaits_children(self):
            return False  # the cell waits for its children, not in a handler
        rare.abort = error
        if self._system.workers.cancel_turn(self):
            return True
        rare.abort = None
        return False

    def cancel_awaited(self, error: RequestError) -> None:
        """Cancel the waiting turn. If the actor is waiting for its children to stop, cancel their turns instead."""
        if awaits_children(self):
            for child in children_of(self):
                child.cancel_awaited(error)
        else:
            self.cancel_turn(error)

    def abort(self, error: RequestError) -> None:
        """Cancel the waiting turns of this actor and its descendants, except Stopped turns."""
        if not (self._status & STOPPING and self._message is STOPPED_MESSAGE):
            self.cancel_turn(error)
        for child in children_of(self):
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
        if self.is_fenced():
            self._rare_state().postponed_restart = reason  # the restart then runs from the beginning
            self._suspend()
            self._park()
            return
        children = self.children
        stop_undecided(children_of(self))  # first, because Restarting may wait for a failed child
        await run_teardown_turn(self, RESTARTING)
        self._cancel_instance_work()
        if self._rare is not None and self._rare.watching:
            # The new instance must not get `Terminated` for old children, including those spawned in Restarting.
            for child in (*children, *self.children):
                self._rare.watching.remove(child)
        await self._stop_children()
        self._actor = self._message = None  # no longer restarting: the new constructor may spawn children
        if self._rare is not None:
            self._rare.store = None  # the values of `context.set`
        self._enter(Phase.STARTING)
        if self.is_fenced():  # the lease has expired during the awaits above; only the start is left to do
            self._park()
        else:
            await start_on_worker(self)

    def fence_opened(self) -> None:
        super().fence_opened()
        rare = self._rare
        if rare is not None and rare.postponed_restart is not None:
            reason, rare.postponed_restart = rare.postponed_restart, None
            self.post_system(Restart(reason))

    # --- stop ---------------------------------------------------------------------------------------------

    async def _stop(self) -> None:
        """Run Stopping, reject the queued messages, stop the children, and run Stopped.

        Stopping may send messages, so it needs a valid lease. Stopped only cleans up, and runs without one.
        """
        if self._status & ENDED:
            # `_stop_early` has reported the actor as stopped while a turn was stuck. Only Stopped is left to run.
            if self._status & STOPPED and self._actor is not None:
                await run_teardown_turn(self, STOPPED_MESSAGE)
                self._actor = None
            return
        self._discard_unstarted()
        self._enter(Phase.STOPPING)
        self._status &= ~PARKED  # a stop does not wait for the lease
        if self.fence is not None:
            self.fence.forget(self)
        self._cancel_instance_work()
        if not self.is_fenced():
            # Failed children wait for a supervision decision that will never come, and Stopping may wait for them.
            stop_undecided(children_of(self))
            await run_teardown_turn(self, STOPPING_MESSAGE)
        self._reject_queued()  # before waiting for the children, which may be waiting for these requests
        await self._stop_children()
        await run_teardown_turn(self, STOPPED_MESSAGE)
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
                if watchers:
                    watchers.notify(self.self)
                watching, rare.watching = rare.watching, None
                for watched in watching.pids if watching else ():
                    self._system.registry.resolve(watched).post_system(Unwatch(self.self))
            if self._parent is not None and (siblings := self._parent._rare_state().children):
                siblings.remove(self)

    def _cancel_instance_work(self) -> None:
        """Cancel the timers, timeouts and continuations of this instance, and set its cancellation event."""
        rare = self._rare
        if rare is None:
            return
        if rare.cancellation is not None:
            rare.cancellation.set()
            rare.cancellation = None
        for timer in (rare.restart_handle, rare.receive_timer):
            if timer is not None:
                timer.cancel()
        rare.restart_handle = rare.receive_timer = rare.postponed_restart = None
        if rare.timers is not None:
            rare.timers.close()
            rare.timers = None
        reentering, rare.reentering = rare.reentering, None
        for continuation in reentering or ():
            if continuation.owns_task:
                continuation.done.cancel()
            cancel_continuation(self, continuation)
        if rare.urgent:
            # Watches survive a restart, so the next instance still gets their `Terminated` messages.
            kept: deque[Continuation | Watched] = deque(turn for turn in rare.urgent if isinstance(turn, Watched))
            for turn in rare.urgent:
                if isinstance(turn, Continuation):
                    cancel_continuation(self, turn)
            rare.urgent = kept

    def _discard_unstarted(self) -> None:
        """Discard an instance that never got Started, so that it gets no Restarting, Stopping or Stopped either."""
        if self._phase is Phase.STARTING:
            self._actor = None

    def _stop_early(self) -> None:
        """Report the actor as stopped now, although one of its turns is stuck, so that watchers and the parent
        continue.

        The actor and its children still get Stopped when their current turns end, so that they can release resources.
        """
        actor = self._actor
        self._finalize()
        rare = self._rare_state()
        for child in children_of(self):
            child.stop_cell()
        if actor is not None:
            # `_finalize` has dropped the actor. Put it back, and replace all queued system messages with one Stop.
            # `_stop` then finds a stopped cell that still has an actor, and runs only its Stopped turn.
            self._actor = actor
            rare.system = deque()
            self._queue_system_message(Stop())

    # --- children -----------------------------------------------------------------------------------------

    @property
    def children(self) -> Sequence[PID]:
        """The running actors that this actor has spawned, oldest first."""
        rare = self._rare
        return [child.self for child in rare.children] if rare is not None and rare.children else []

    async def _stop_children(self) -> None:
        if self._rare is not None and self._rare.children:
            await self._rare.children.stop()

    @property
    def _supervisor(self) -> Parent:
        return Parent(self)
