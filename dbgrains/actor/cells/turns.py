"""TurnCell: accepts an actor's messages, schedules its turns, and runs them one at a time.

A turn is one call of the actor's `receive`. Its result (a value, None or an exception) becomes exactly one response.

1. `post_user` runs the turn inline if the actor is idle (`scheduler/inline.py`). Otherwise it queues the message.
2. `_schedule` puts the cell into the ready queue of the worker pool (`scheduler/workers.py`).
3. A worker calls `drain`, which runs lifecycle steps first, then urgent turns, then mailbox messages.
4. If a turn has to wait, its worker awaits it, and then calls `resume`.
5. `_release` makes the cell idle, or schedules it again if it has more work.

A cell is in the ready queue at most once, and never while it is running. This is what keeps its turns sequential.
"""

import asyncio
from collections.abc import Callable
from typing import ClassVar, Final

from dbgrains.actor.cells.cell import Cell
from dbgrains.actor.cells.shared_requests import (
    mark_responded,
    settle_replaced_sender,
    share_request,
    take_replaced_sender,
)
from dbgrains.actor.cells.status import (
    ALWAYS_BOX,
    APPLIED,
    ASYNC,
    BLOCKED,
    BUSY,
    ENDED,
    KEPT,
    MAY_WAIT,
    OF_ONE_TURN,
    PARKED,
    RESPONDED,
    RUNNING,
    SCHEDULED,
    SHARED,
    SYSTEM,
    SYSTEM_TURN,
    UNSTARTED,
    Phase,
)
from dbgrains.actor.cells.urgent import run_urgent, shrink_after_urgent_turns
from dbgrains.actor.fence import Fence, FencedHeaders
from dbgrains.actor.mailbox import Overflow, Queued
from dbgrains.actor.mailbox.batching import BatchReply, MessageBatch
from dbgrains.actor.messages import PoisonPill, Stop
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo, Sender, is_abandoned, turn_not_reached
from dbgrains.actor.reply import FencedReply, UnfencedReply
from dbgrains.actor.scheduler.inline import NOT_INLINE, run_inline
from dbgrains.actor.scheduler.workers import WORKER_NAME, Waiting
from dbgrains.concurrency.awaitables import is_awaitable, returned_awaitable
from dbgrains.errors import NoReplyError, RequestError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger
from dbgrains.serialization.classes import SCALAR_TYPES
from dbgrains.serialization.message_copy import copied

PURGE_LENGTH_MIN: Final = 2
"""The mailbox length at which purging of abandoned requests starts."""

PURGE_INTERVAL_S: Final = 0.5

PURGE_LENGTH_MAX: Final = 10_000
"""The longest mailbox to scan, which takes a few milliseconds. In a longer one, requests are dropped when popped."""

_log = get_logger(__name__)

_STOP: Final = Stop()


class TurnCell(Cell):
    """Runs one actor's turns. A cell without a valid lease is *fenced*, and is *parked* until it has one.

    The turn of a user message takes these steps, in this order:

    1. Check the lease, and set `RUNNING`, so that messages which the handler causes are queued.
    2. Call `_track_activity`, which reads the old `last_used`. Then set `last_used` and the current message.
    3. Call the handler, with its own context variables.
    4. Respond, with `_settle` or `_turn_failed`. Both need the current message.
    5. Clear the turn's state. Only then may the next turn start.

    `drain` with `_run_message` is the general form. `scheduler/inline.py` explains why faster copies exist.
    """

    __slots__ = ()
    _has_methods: ClassVar[bool] = False
    """True for a typed grain. Its methods copy their own arguments and results, so the cell does not copy them."""

    # --- provided by `LifecycleCell` -------------------------------------------------------------------------

    def _run_lifecycle_step(self) -> Waiting | None:
        """Run the next lifecycle step. Returns an awaitable if the step has to wait."""
        raise NotImplementedError

    def _lifecycle_step_failed(self, error: BaseException) -> None:
        """Handle the cancellation of a waiting lifecycle step."""
        raise NotImplementedError

    def _keep_sender(self) -> Sender:
        """Return the current sender in a form that stays valid after this turn."""
        raise NotImplementedError

    def _failed(self, error: BaseException) -> RequestError:
        """Report the current turn's error to the supervisor, and return the error for the caller."""
        raise NotImplementedError

    # --- posting ------------------------------------------------------------------------------------------

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        if self._status > ASYNC or run_inline(self, message, sender, headers) is NOT_INLINE:
            self._queue((message, sender, headers, deadline))

    def _queue(self, item: Queued) -> None:
        """Put a message into the mailbox, and schedule the cell unless it is busy or blocked."""
        message, sender, headers, _ = item
        status = self._status
        if status & ENDED:
            self._reject_stopping(item)
            return
        if headers is not None and self._reject_if_deadlock(item):
            return
        if isinstance(sender, ReplyTo):
            rejection = None if self.fence is None else self.fence.rejection
            if rejection is not None:  # no lease is expected soon
                self._reject_message(item, rejection())
                return
            sender.queued()
        box = self._make_box()
        refused = None
        if type(message) is PoisonPill:  # a stop must not be lost in a full mailbox
            box.force(item)
        else:
            refused = box.push(item)
        if not status & (BUSY | BLOCKED):  # otherwise `_release` schedules it, when its turn or its block ends
            self._schedule()
        if refused is not None:  # after scheduling, because a rejection can run code that changes the status
            self._handle_overflow(refused, box)
        if len(box) == PURGE_LENGTH_MIN:  # not `>=`: the purge repeats itself until the mailbox is empty
            self._system.caller_sweep.add(self._purge_abandoned, PURGE_INTERVAL_S)

    def put_back(self, items: list[Queued]) -> None:
        """Return messages that have left the mailbox without running to its head."""
        box = self._make_box()
        for item in reversed(items):
            box.push_front(item)
        if self._status & ENDED:
            self._reject_queued()
        elif not self._status & (BUSY | BLOCKED):
            self._schedule()

    def _schedule(self) -> None:
        """Put this cell into the worker pool's ready queue. Every turn that does not run inline is scheduled here."""
        self._status |= SCHEDULED
        self._system.workers.schedule(self)

    def _reject_if_deadlock(self, item: Queued) -> bool:
        """Fail the request and return True if the current turn is itself waiting for it."""
        return False

    async def post_user_waiting(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        """Post a message with backpressure: if the mailbox is full and has `Overflow.WAIT`, wait until `deadline`.

        Raises `QueueTimeoutError` at the deadline, and `OverloadedError` if too many messages are waiting. For a
        request this returns immediately, because its caller waits for the response anyway.
        """
        status = self._status
        is_idle = status <= MAY_WAIT  # every higher bit means busy or blocked
        may_be_full = not is_idle and not status & ENDED and self.props.mailbox is not None  # the default is unbounded
        box = self._make_box() if may_be_full else None
        if box is None or box.overflow is not Overflow.WAIT or not box.is_full or isinstance(sender, ReplyTo):
            self.post_user(message, sender, headers, deadline)
            return
        item = (message, sender, headers, deadline)
        admitted: asyncio.Future[None] = self._system.loop.create_future()
        # The message joins the mailbox's wait queue. `admitted` completes once it has moved into the mailbox.
        box.waits(item)  # this and `gave_up` only inform the mailbox's statistics
        self._wait_for_capacity(item, box, admitted)
        try:
            await admitted
        except BaseException:
            box.gave_up(item)
            raise

    def stop_cell(self) -> None:
        """Stop this actor after its current turn, ahead of its queued messages."""
        self.post_system(_STOP)

    # --- responses ------------------------------------------------------------------------------------------

    def _settle(self, result: object) -> None:
        """Respond to the sender of a successful turn, unless it already has a response or will get one later."""
        status = self._status
        if status & APPLIED:  # rare: `context.apply` has switched this turn to another message
            result = settle_replaced_sender(self, result)
        sender = self._sender
        if sender is None or status & RESPONDED:
            return
        is_shared = status & SHARED  # other turns handle this request too, through `capture` or `reenter_after`
        if result is not None:
            if is_shared:
                mark_responded(self)
            self._send_response(sender, result)
        elif isinstance(sender, ReplyTo):  # the handler has returned None, but a caller is waiting
            may_respond_later = bool(status & KEPT)  # the handler has read `context.sender`
            if is_shared:
                request = share_request(self)
                request.is_kept |= may_respond_later
                may_respond_later = request.is_kept or request.continuations > 0
            if may_respond_later:
                self._on_response_deferred(sender)
            else:
                sender.no_reply(self._no_reply_to_message)

    def _fenced_sender(self, sender: Sender) -> Sender:
        if self.fence is None or type(sender) is UnfencedReply:
            return sender
        return FencedReply(self, sender) if isinstance(sender, ReplyTo) else sender

    def _on_response_deferred(self, sender: ReplyTo) -> None:
        """Called after a successful turn whose handler has kept the sender."""
        sender.kept(self)

    @property
    def cancellation(self) -> asyncio.Event:
        rare = self._rare_state()
        if rare.cancellation is None:
            rare.cancellation = asyncio.Event()
            if self._status & ENDED:
                rare.cancellation.set()
        return rare.cancellation

    @property
    def _copy_response(self) -> Callable[[object], object]:
        return copied

    def _send_response(self, sender: Sender, message: object, headers: Headers | None = None) -> None:
        """Send a copy of a response. Without a valid lease it is withheld, as another activation may be running."""
        # The copy keeps a local caller from sharing a mutable object with the actor. Skip it for the return value of a
        # grain method (`_has_methods`), which is a copy already. If `RESPONDED` is set, the message is no such return
        # value: it comes from `context.respond` or from a callback.
        if type(message) not in SCALAR_TYPES and (not self._has_methods or self._status & RESPONDED):
            message = self._copy_response(message)
        if isinstance(sender, PID):  # the sender is an actor, which gets the response as an ordinary message
            if self.fence is not None and self.is_fenced():  # an actor cannot be sent an error
                self._system.dead_letters.add(sender, message, None, headers)
                return
            if sender is self._pid:  # mark it as the actor's own message, which does not reset the idle time
                headers = FencedHeaders.of(self, headers)
            try:
                self._system.registry.resolve(sender).post_user(message, None, headers)
            except Exception as error:  # noqa: BLE001 - the response is not serializable, or its receiver raised
                _log.warning("response lost", actor=self.describe(), asker=str(sender), **failure_fields(error))
                self._system.dead_letters.add(sender, message, None, headers)
        elif sender is not None:
            if self.fence is not None and self.is_fenced() and type(sender) is not UnfencedReply:
                sender.fail(self.fenced_error())
            else:
                sender.reply(message, headers)

    def _turn_failed(self, error: BaseException) -> None:
        senders = self._sender, take_replaced_sender(self)
        failed = self._failed(error)
        for sender in senders:
            if isinstance(sender, ReplyTo):
                sender.fail(self.fenced_error() if self.is_fenced() else failed)

    def _no_reply_to_message(self) -> RequestError:
        return self._no_reply(self._message)

    def _no_reply(self, message: object) -> RequestError:
        if self.is_fenced():
            return self.fenced_error()
        return NoReplyError(
            f"{self.describe()} finished {type(message).__name__} without a response, and without taking its sender. "
            "Return a value, or call context.respond."
        )

    def _track_activity(self, message: object, headers: Headers | None) -> None:
        """Update the idle time and the receive timeout before a turn.

        Hot paths skip this call unless `_rare` is set or the actor may have sent the message to itself.
        """
        if type(headers) is FencedHeaders and headers.cell is self:
            self._stay_idle()
        elif self._rare is not None:
            self._rare.idle_since = None
        if self._rare is not None and self._rare.receive_timer is not None:
            self._rare.receive_timer.reset_for(message)

    def _stay_idle(self) -> None:
        """Keep the starting turn from resetting the idle time, because the actor has caused that turn itself."""
        rare = self._rare_state()
        if rare.idle_since is None:
            rare.idle_since = self.last_used

    # --- after a turn -------------------------------------------------------------------------------------

    def _end_turn(self) -> None:
        """Clear the turn's state, and release the cell."""
        self._message = self._sender = self._headers = None
        if self._mailbox_turn is not None:
            self._close_mailbox_turn()
        if self._rare is not None and self._rare.urgent is not None:
            shrink_after_urgent_turns(self, self._rare)
        self._release(self._status & ~(RUNNING | OF_ONE_TURN))

    @property
    def _needs_activity_hook(self) -> bool:
        """True if `_track_activity` must run before each turn. Hot paths call it only while `_rare` is set."""
        return False

    def _close_mailbox_turn(self) -> None:
        if (turn := self._mailbox_turn) is not None:
            (turn.outer or turn).is_over = True  # a method that middleware has left running ends its own record
            self._mailbox_turn = None

    def _release(self, status: int) -> None:
        """Set `status` now that nothing runs this cell, and schedule the cell if it has work."""
        self._status = status
        if self.box is None and self._rare is None:
            return
        if status & SYSTEM or (not status & BLOCKED and self._has_turns()):
            self._schedule()
        elif self.box is not None and not status & ALWAYS_BOX and not self.box:
            self.box = None

    def _has_turns(self) -> bool:
        box = self.box
        return bool(box) or (self._rare is not None and bool(self._rare.urgent))

    # --- turns on a worker ----------------------------------------------------------------------------------

    @property
    def task_name(self) -> str:
        return WORKER_NAME

    def drain(self) -> Waiting | None:
        """Run queued work on a worker: lifecycle steps first, then at most `throughput` turns.

        Returns an awaitable if a turn has to wait. The worker awaits it, and then calls `resume`. Returns None if
        nothing is left to do, or if the cell must let others run and is scheduled again.
        """
        workers = self._system.workers
        self._status = self._status & ~SCHEDULED | RUNNING
        turns_left = turns_max = self._system.throughput
        waiting: Waiting | None = None
        while waiting is None:
            if self._status & (SYSTEM | BLOCKED):  # no user message may run now
                has_system_messages = self._status & SYSTEM  # such as Stop or Restart, which run even without a lease
                if not has_system_messages and not self._may_start_or_park():
                    break  # suspended, stopping or without a lease: there is no lifecycle step to run either
                # Drop our references to the last sender. Deferred senders are tracked weakly, so one that the handler
                # has only read, and not stored, must be freed before a stop looks for pending replies.
                item = self._message = self._sender = self._headers = None
                waiting = self._run_lifecycle_step()
            elif turns_left <= 0 or (turns_left < turns_max and workers.must_yield):
                break  # yield to other actors and to the event loop
            elif self.is_fenced():
                if self._has_turns():
                    self._park()
                break
            elif self._rare is not None and self._rare.urgent:  # callbacks and `Terminated` messages
                turns_left -= 1
                waiting = run_urgent(self, self._rare.urgent.popleft())
            elif self.box is not None and (item := self.box.pop()) is not None:
                turns_left -= 1
                waiting = self._run_message(item)
            else:
                break
            if waiting is None:  # that turn has finished, so reset its flags for the next one
                self._status &= ~OF_ONE_TURN
                if self._mailbox_turn is not None:
                    self._close_mailbox_turn()
        workers.turns += turns_max - turns_left
        if waiting is None:
            self._end_turn()  # releases the cell; after a turn that waits, `resume` does that
        return waiting

    def _admit(self, item: Queued) -> bool:
        """Prepare the turn of a message that has left the mailbox. Returns False if the message gets no turn."""
        message, sender, headers, deadline = item
        if (
            isinstance(sender, ReplyTo)
            and (sender.abandoned or (deadline is not None and deadline <= self._system.now()))
            and not sender.has_response
        ):  # the caller was cancelled or has timed out (`is_abandoned`, inlined)
            self._expired(message, sender)
            return False
        if type(message) is PoisonPill:
            self.stop_cell()
            self._fail_pill_request(sender)
            return False
        if isinstance(sender, ReplyTo):
            if self._system._load.is_shedding and self._try_shed(item):  # rejected because of overload
                return False
            sender.begins()  # from now on, a timeout reports that the request may have run
        # Update the idle time and timers. That matters only with `_rare` fields, or for a message from the actor to
        # itself, which has `FencedHeaders`.
        if self._rare is not None or type(headers) is FencedHeaders:
            self._track_activity(message, headers)
        return True

    def _take_queued(self, accepts: Callable[[Queued], bool]) -> Queued | None:
        """Let the turn that holds the mailbox run the next message too. That turn must respond to its sender.

        Returns None if the turn does not accept the next message, or if `drain` would not start a message now.
        """
        while (box := self.box) and accepts(head := next(iter(box))):
            has_urgent_turns = self._rare is not None and self._rare.urgent
            if self._status & (SYSTEM | BLOCKED) or has_urgent_turns or self.is_fenced():
                break
            if (item := box.pop()) is not head:  # a mailbox that combines messages
                assert item is not None
                box.push_front(item)
                break
            if self._admit(head):
                return head
        return None

    def _run_message(self, item: Queued) -> Waiting | None:
        """Run the turn of a queued message, unless its caller has gone. Returns the rest of a turn that waits."""
        if not self._admit(item):
            return None
        message, sender, headers, _ = item
        if type(sender) is BatchReply:
            message = self._prepare_batch(message, sender)  # makes its responses check the lease
        self._message = message
        self._sender = sender
        self._headers = headers
        self.last_used = self._system.coarse.now
        is_async = self._status & (ASYNC | MAY_WAIT)
        return self._first_step(self._actor.receive if is_async else self._receive_plain)

    def _prepare_batch(self, message: object, sender: BatchReply) -> object:
        """Make the responses to a batch check this cell's lease, including those sent to the sender of one envelope.

        Returns the batch to pass to the handler.
        """
        sender.respond = self._send_response
        if self.fence is None or not isinstance(message, MessageBatch):
            return message
        return MessageBatch(tuple(part._replace(sender=self._fenced_sender(part.sender)) for part in message.envelopes))

    def _may_shed(self, message: object) -> bool:
        """True if `message` may be shed or held, so that its turn must not start inline."""
        return False

    def _may_start_or_park(self) -> bool:
        """True if the actor's start can run now. If only a valid lease is missing, park the cell until it has one."""
        blockers = self._status & BLOCKED  # the reasons why no message may run: unstarted, suspended, parked, stopping
        if blockers != UNSTARTED:
            return False
        if self.is_fenced():
            self._park()
            return False
        return True

    def resume(self, result: object, error: BaseException | None) -> None:
        """Finish a turn that had to wait: respond to its sender, and release the cell. `error` is None on success."""
        if self._status & SYSTEM_TURN:  # a start, restart or stop, which has no sender
            if error is not None:
                self._lifecycle_step_failed(error)
        elif error is not None:
            self._turn_failed(error)
        else:
            self._settle(result)
        self.last_used = self._system.coarse.now
        if self._rare is not None:
            if self._rare.receive_timer is not None:
                self._rare.receive_timer.reset_for(self._message)
            self._rare.abort = None  # the error of `cancel_turn`, left over if the handler caught the cancellation
        self._end_turn()

    def _first_step(self, handler: Callable[[TurnCell], object]) -> Waiting | None:
        """Run a turn until it first waits, and return the rest of it. If it finishes, respond and return None."""
        runner = self._system.workers.runner
        try:
            result = runner.first_step(handler, self)
        except BaseException as error:  # noqa: BLE001 - every failure is reported and supervised
            self._turn_failed(error)
            return None
        if runner.waits:  # then `result` is the future that the handler awaits, not its return value
            return runner.finish(result)
        if runner.context:  # the next turn must not see this turn's context variables
            runner.renew()
        self._settle(result)
        return None

    def _receive_plain(self, _: object) -> object:
        """Run a plain `def` handler, which must not return an awaitable."""
        result = self._actor.receive(self)
        if result is not None and is_awaitable(result):
            raise returned_awaitable(self._actor, result)
        return result

    def _purge_abandoned(self) -> None:
        """Fail the queued requests whose callers were cancelled or have timed out. Repeats until the mailbox is empty.

        A turn can take minutes, or hang. The requests behind it would hold memory and mailbox capacity all that time.
        """
        if self.box is not None and len(self.box) <= PURGE_LENGTH_MAX:
            now = self._system.now()
            for message, sender, _, _ in self.box.drop(lambda item: is_abandoned(item[1], item[3], now)):
                self._expired(message, sender)
        if self.box:
            self._system.caller_sweep.add(self._purge_abandoned, PURGE_INTERVAL_S)

    def _expired(self, message: object, sender: Sender) -> None:
        if isinstance(sender, ReplyTo):  # even if nobody waits: the sender may track which messages ran
            sender.fail(turn_not_reached(type(message).__name__, self.describe()))

    # --- fencing --------------------------------------------------------------------------------------------

    def change_fence(self, fence: Fence | None) -> None:
        """Move this actor and its descendants to another lease. If that lease is valid, parked work resumes."""
        if self.fence is not None:
            self.fence.forget(self)
        self.fence = fence
        rare = self._rare
        if rare is not None and rare.children:
            for child in rare.children:
                child.change_fence(fence)
        if self._status & PARKED:
            if fence is None or fence.is_open:
                self.fence_opened()
            else:
                fence.park(self)

    def fence_opened(self) -> None:
        """Resume the work that was waiting for a valid lease."""
        status = self._status & ~PARKED
        if status & BUSY:
            self._status = status
        elif self._phase is Phase.STARTING:
            self._status = status
            self._schedule()
        else:
            self._release(status)

    def _park(self) -> None:
        self._status |= PARKED
        assert self.fence is not None
        self.fence.park(self)
        self.reject_requests()
