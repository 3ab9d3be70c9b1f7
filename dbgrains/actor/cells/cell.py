"""Cell: the identity, mailbox, lease fence and status of one actor.

A process may hold a million idle actors, so an actor's registry entry, mailbox, scheduler state, lifecycle and context
are a single object. Its class is built in four layers, and only the last is instantiated:

    cell.py          Cell             fields, the mailbox, the fence
    turns.py         TurnCell         accepts messages, schedules and runs turns
    lifecycle.py     LifecycleCell    start, failure, restart, stop
    actor_cell.py    ActorCell        the `Context` API that user code calls

`status.py` defines `_status`. A separate context would be one more object per actor for the garbage collector, and
would slow down a local call that reads it by about 5 to 9%.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from operator import attrgetter, is_
from typing import Any, Final, Protocol
from weakref import WeakSet

from dbgrains.actor.cells.status import ALWAYS_BOX, ENDED, MAY_WAIT, PHASE_BITS, RUNNING, STOPPED, UNSTARTED, Phase
from dbgrains.actor.cells.watching import Watched, Watchers, Watching
from dbgrains.actor.fence import Fence, FencedHeaders
from dbgrains.actor.mailbox import Mailbox, Overflow, Queued
from dbgrains.actor.mailbox.backpressure import FullQueue, WaitEntry, WaitingLine, held_bytes
from dbgrains.actor.messages import PoisonPill, Stop
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.actor.reply import SharedRequest
from dbgrains.actor.supervision import ChildStats
from dbgrains.actor.timers import Timers
from dbgrains.errors import DbgrainsError, FencedError, NoReplyError, NotHereError, OverloadedError, RequestError
lazy from dbgrains.actor.cells.children import Children
lazy from dbgrains.actor.cells.lifecycle import LifecycleCell
lazy from dbgrains.actor.cells.receive_timeout import ReceiveTimer
lazy from dbgrains.actor.props import Actor, Props
lazy from dbgrains.actor.reply import Continuation
lazy from dbgrains.actor.system import ActorSystem


class TurnRecord(Protocol):
    """Data that lives as long as one turn. The cell marks it when the turn ends."""

    is_over: bool

    @property
    def outer(self) -> TurnRecord | None:
        """If this is the record of a method that middleware has called: the record of the whole turn."""


class Cell(Process):
    """The data of one actor: its mailbox (`box`), status bits, and the message of its current turn. Fields that few
    actors need are in `_rare`. Instantiate `ActorCell`.

    All layers keep these invariants:

    - `_message`, `_sender`, `_headers`, `_mailbox_turn` and the `OF_ONE_TURN` bits describe the turn that holds the
      mailbox. They are cleared before the cell becomes idle.
    - A cell with queued work is `BUSY` or `BLOCKED`, so a message that runs inline overtakes nothing.
    - `box` and `_rare` are None until they are needed. If both are None, nothing is queued; fast paths rely on that.
    - The lease is checked before a user message runs, and again before its response is sent.
    """

    __slots__ = (
        "_actor",
        "_headers",
        "_id",
        "_mailbox_turn",
        "_message",
        "_parent",
        "_pid",
        "_rare",
        "_sender",
        "_status",
        "_system",
        "box",
        "fence",
        "last_used",
        "props",
    )

    def __init__(
        self,
        system: ActorSystem,
        props: Props,
        id: str = "",
        parent: LifecycleCell | None = None,
        fence: Fence | None = None,
    ) -> None:
        self._system = system
        self._id = id
        self._parent = parent
        self._actor: Any = None
        self._rare: RareState | None = None
        self._message: Any = None
        self._sender: Sender = None
        self._headers: Headers | None = None
        self._mailbox_turn: TurnRecord | None = None
        """The record of the turn that holds the mailbox, if a subclass has created one."""
        self._pid: PID | None = None
        self._status = UNSTARTED
        self.props = props
        self.box: Mailbox | None = None
        self.fence = fence
        """The lease fence, or None if the actor needs no lease. Change it with `change_fence`."""
        self.last_used: float = system.coarse.now
        """When the last turn started, or when it ended if it had to wait.

        The time is from the system's coarse clock. Refresh that clock before you compute an idle time.
        """

    # --- for subclasses -----------------------------------------------------------------------------------

    @property
    def id(self) -> str:
        """The local part of the PID. A subclass may compute it instead of storing it."""
        return self._id

    def describe(self) -> str:
        """The actor's name in errors and logs."""
        return f"actor {self.id}"

    def rejection(self) -> RequestError:
        """The error for a request that arrives after the actor has stopped, or is still queued when it stops."""
        return NotHereError(f"{self.describe()} has stopped; nothing was run")

    @property
    def self(self) -> PID:
        pid = self._pid
        registry = self._system.registry
        if pid is None or pid.address != registry.address or pid.member_id != registry.member_id:
            pid = self._pid = self._system.pid_of(self.id)
        return pid

    # --- state --------------------------------------------------------------------------------------------

    @property
    def actor(self) -> Actor | None:
        """The actor object, or None until it is created."""
        rare = self._rare
        return rare.actor if rare is not None and rare.actor is not None else self._actor

    @property
    def _phase(self) -> Phase:
        return Phase(self._status & PHASE_BITS)

    def _enter(self, phase: Phase) -> None:
        """Change the lifecycle phase. A stop cannot be undone, even by a turn that outlives it."""
        if phase is Phase.STOPPED or not self._status & ENDED:
            self._status = self._status & ~PHASE_BITS | phase._value_

    @property
    def is_stopped(self) -> bool:
        """True once the Stopped turn has finished, or the actor was cut off."""
        return bool(self._status & STOPPED)

    @property
    def will_stop(self) -> bool:
        """True if the actor is stopping, or has a Stop or a PoisonPill queued."""
        rare, box = self._rare, self.box
        if self._status & ENDED or (box is not None and box.is_poisoned):
            return True
        return rare is not None and any(isinstance(message, Stop) for message in rare.system or ())

    @property
    def is_idle(self) -> bool:
        """True if the actor has started, is not running a turn, and has no queued messages."""
        return self._status & ~ALWAYS_BOX <= MAY_WAIT

    @property
    def has_pending_replies(self) -> bool:
        """True if callers still wait for replies that the grain has deferred past their turns."""
        return self._rare is not None and self._any_waits(self._rare.deferred_senders or ())

    def _any_waits(self, senders: Iterable[Sender]) -> bool:
        """True if one of these callers has no response yet, and has a deadline in the future."""
        now = self._system.now()
        return any(
            isinstance(sender, ReplyTo) and not sender.abandoned and (sender.waits_until or now) > now
            for sender in senders
        )

    @property
    def idle_since(self) -> float:
        """Like `last_used`, but ignoring messages that the actor has sent to itself."""
        rare = self._rare
        return self.last_used if rare is None or rare.idle_since is None else rare.idle_since

    def note_use(self) -> None:
        """Reset the idle time for a call that bypasses the mailbox."""
        now = self._system.coarse.now
        if self._rare is not None and self._rare.idle_since is not None:
            self._rare.idle_since = now
        if not self._status & RUNNING:  # during a turn, `last_used` is its start time
            self.last_used = now

    def _rare_state(self) -> RareState:
        rare = self._rare
        if rare is None:
            rare = self._rare = RareState()
        return rare

    # --- fencing --------------------------------------------------------------------------------------------

    def check_fence(self) -> None:
        """Raise `FencedError` unless the lease is valid. Call this before any outgoing effect."""
        if self.fence is not None and self.is_fenced():
            raise self.fenced_error()

    @property
    def may_act(self) -> bool:
        """True if the actor may send messages and replies now.

        Its lease, if it has one, must be valid, and its topmost ancestor must not have stopped.
        """
        if self.is_fenced():
            return False
        root: Cell = self
        while root._parent is not None:
            root = root._parent
        return not root._status & STOPPED

    def is_fenced(self) -> bool:
        fence = self.fence
        return fence is not None and fence.boottime() >= fence.valid_until

    def fenced_error(self) -> FencedError:
        return FencedError(f"{self.describe()} is fenced: its lease has expired or is in doubt; the outcome is unknown")

    def reject_requests(self) -> None:
        """Reject the queued requests with the fence's error. Messages without a waiting caller stay queued."""
        if self.box is None or self.fence is None:
            return
        rejection = self.fence.rejection
        if rejection is None:
            return
        for item in self.box.take(lambda item: self._is_waited_for(item[1])):
            self._reject_message(item, rejection())

    def _is_waited_for(self, sender: Sender) -> bool:
        return isinstance(sender, ReplyTo) and not sender.has_response

    # --- mailbox --------------------------------------------------------------------------------------------

    def _make_box(self) -> Mailbox:
        """Return the mailbox, which is created when the first message has to wait."""
        box = self.box
        if box is None:
            factory = self.props.mailbox
            box = self.box = Mailbox() if factory is None else factory()
        return box

    def _wait_for_capacity(
        self, item: Queued, box: Mailbox, admitted: asyncio.Future[None] | None = None
    ) -> WaitEntry[Queued]:
        """Let a message wait for space in a full mailbox. The wait queue is created on first use.

        A sender that blocks passes the future `admitted`. It completes when the message enters the mailbox, and fails
        if the deadline passes or too many messages wait in this process. Without it, `reject` gets those errors.
        """
        line = box.line
        if line is None:

            def reject(item: Queued, error: OverloadedError) -> None:
                box.gave_up(item)  # for the mailbox's statistics
                self._reject_message(item, error)

            def describe() -> FullQueue:
                return FullQueue(f"the mailbox of {self.describe()}", f"{len(box)} messages")

            line = WaitingLine(self._system.waiting_lines, reject, describe, _waits_until)
            box.open_line(line)
        until = _waits_until(item)
        size = held_bytes(item[0])
        is_exempt_from_limit = self._is_sender_limited(item)
        return line.add(item, until=until, size=size, admitted=admitted, always_waits=is_exempt_from_limit)

    def _is_sender_limited(self, item: Queued) -> bool:
        """True if the sender limits the number of such messages, so the process-wide wait limit does not apply."""
        return False

    def _handle_overflow(self, item: Queued, box: Mailbox) -> None:
        """Apply a full mailbox's policy to a message: it waits, is rejected, or becomes a dead letter."""
        message, sender, headers, deadline = item
        # An actor cannot block on its own mailbox, so its own message waits instead. Self-renewing timers need this.
        is_own = type(headers) is FencedHeaders and headers.cell is self
        may_wait = (
            isinstance(sender, ReplyTo)
            or deadline is not None  # from `send_wait`, perhaps passed on by the grain's previous activation
            or (is_own and self._system.waiting_lines.have_capacity(held_bytes(message)))
        )
        if may_wait and box.overflow is Overflow.WAIT:
            self._wait_for_capacity(item, box)
            return
        error = OverloadedError(
            f"the mailbox of {self.describe()} is full ({len(box)} messages); nothing was run", is_final=True
        )
        if box.overflow is Overflow.ERROR:
            self._reject_message(item, error)
        else:
            self._system.dead_letters.add(self.self, message, sender, headers, error)

    def _reject_message(self, item: Queued, error: DbgrainsError) -> None:
        """Reject a message. It becomes a dead letter unless a caller is certain to receive the error."""
        message, sender, headers, _ = item
        if isinstance(sender, ReplyTo) and not sender.hides_errors:
            sender.fail(error)
        else:
            self._system.dead_letters.add(self.self, message, sender, headers, error)

    def _fail_pill_request(self, sender: Sender) -> None:
        """Fail a PoisonPill that was sent as a request: it never gets a response."""
        if isinstance(sender, ReplyTo):
            sender.fail(NoReplyError(f"{self.describe()} does not respond to a PoisonPill: use poison_and_wait"))

    def _reject_stopping(self, item: Queued) -> None:
        """Dispose of a message that will not run because the actor is stopping."""
        message, sender, headers, _ = item
        if type(message) is not PoisonPill:
            self._system.dead_letters.add(self.self, message, sender, headers, self.rejection())
        else:
            self._fail_pill_request(sender)

    def _reject_queued(self) -> None:
        """Turn all queued messages into dead letters. Their senders get `rejection()`."""
        if self.box is not None:
            for item in self.box.drain():
                self._reject_stopping(item)

    def __str__(self) -> str:
        return self.describe()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.id}, status={self._status})"


class RareState:
    """The fields that most actors never use. A cell allocates this object on first use."""

    __slots__ = (
        "abort",
        "actor",
        "cancellation",
        "children",
        "deferred_senders",
        "idle_since",
        "postponed_restart",
        "receive_timer",
        "reentering",
        "replaced_sender",
        "request",
        "restart_handle",
        "stats",
        "store",
        "system",
        "timers",
        "urgent",
        "watchers",
        "watching",
    )

    def __init__(self) -> None:
        self.actor: Actor | None = None
        """The actor object, if `Cell._actor` is its middleware or decorator wrapper."""
        self.system: deque[object] | None = None
        """Queued system messages."""
        self.urgent: deque[Continuation | Watched] | None = None
        """Turns that run before user messages: a `Continuation`, or a `Watched` that delivers `Terminated`."""
        self.children: Children | None = None
        self.watchers: Watchers | None = None
        self.watching: Watching | None = None
        self.stats: ChildStats | None = None
        """This actor's failure history, for its supervisor."""
        self.restart_handle: asyncio.TimerHandle | None = None
        self.postponed_restart: BaseException | None = None
        """The reason for a restart that is postponed until the lease is valid."""
        self.deferred_senders: WeakSet[ReplyTo] | None = None
        """Callers whose reply a grain has deferred past their turn. Weak, so that finished calls are freed."""
        self.idle_since: float | None = None
        """The value of `last_used` before the current run of messages from the actor to itself."""
        self.receive_timer: ReceiveTimer | None = None
        self.reentering: dict[Continuation, None] | None = None
        """The continuations whose awaitables have not finished, as an ordered set."""
        self.replaced_sender: ReplyTo | None = None
        """The current turn's original sender, if `apply` has replaced it before it had a response."""
        self.request: SharedRequest | None = None
        """The current turn's request. Valid only while the status has `SHARED`."""
        self.timers: Timers | None = None
        self.store: dict[type, Any] | None = None
        self.cancellation: asyncio.Event | None = None
        self.abort: RequestError | None = None
        """Why the system has cancelled the waiting turn."""

    @property
    def is_unused(self) -> bool:
        """True if the cell would lose nothing without this object, apart from `idle_since`."""
        if self.timers or self.reentering or self.system or self.urgent:
            return False
        return all(map(is_, _lasting_fields(self), _UNSET))


_lasting_fields: Final = attrgetter(*sorted({*RareState.__slots__} - {"idle_since", "reentering", "system", "urgent"}))
_UNSET: Final = _lasting_fields(RareState())


def _waits_until(item: Queued) -> float | None:
    """The deadline of a queued message. A retry with the same idempotency key can extend it."""
    _, sender, _, until = item
    return sender.waits_until if until is None and isinstance(sender, ReplyTo) else until
