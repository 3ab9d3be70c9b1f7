"""Timers: send a message after a delay, once or repeatedly.

An actor's timers are cancelled when it stops or restarts. The message is copied when the timer starts.

A recurring timer runs at a fixed rate, so a late tick does not delay the next one. Ticks that were missed entirely,
because the loop was blocked or the process was paused, are skipped. While the owner has no valid lease, a recurring
timer skips its ticks, and a one-shot timer waits. An actor's timer to itself also skips a tick while its last one is
queued or running (`OwnTimer`), so a slow handler starves no caller.
"""

import asyncio
import itertools
from datetime import timedelta
from typing import Final, Protocol

from dbgrains.actor.cells.status import Phase
from dbgrains.actor.fence import with_header
from dbgrains.actor.mailbox import Overflow
from dbgrains.actor.pid import PID
from dbgrains.config.durations import check_seconds, in_seconds
from dbgrains.errors import ConfigError, FencedError, MessageError, StoppedError
from dbgrains.model.headers import TIMER_HEADER
from dbgrains.serialization.message_copy import copied
lazy from dbgrains.actor import sending  # it imports the cells, which import this module
lazy from dbgrains.actor.cells.actor_cell import ActorCell
lazy from dbgrains.actor.mailbox import Envelope
lazy from dbgrains.actor.process import Headers, ReplyTo
lazy from dbgrains.actor.props import SenderContext, SenderNext
lazy from dbgrains.actor.system import ActorSystem

FENCED_RETRY_S: Final = 0.1
"""How often a due one-shot timer checks whether its owner has a valid lease again."""

_numbers: Final = itertools.count()


class TimerOwner(Protocol):
    """The sender of timer messages: an actor's context or the root context."""

    @property
    def system(self) -> ActorSystem: ...

    def send(self, target: PID | ReplyTo, message: object, *, headers: Headers | None = None) -> None: ...

    def request(self, target: PID, message: object, *, headers: Headers | None = None) -> None: ...


class Timer:
    """The handle of one timer. It is cancelled by `cancel`, or when its actor stops."""

    __slots__ = (
        "_active",
        "_due_at",
        "_handle",
        "_headers",
        "_interval_s",
        "_is_from_start",
        "_message",
        "_owner",
        "_requests",
        "_target",
    )

    def __init__(
        self,
        active: set[Timer],
        owner: TimerOwner,
        target: PID,
        message: object,
        delay_s: float,
        interval_s: float | None,
        requests: bool,
    ) -> None:
        self._active = active
        self._owner = owner
        self._target = target
        is_local = owner.system.registry.is_local(target)
        self._message = copied(message) if is_local else owner.system.copy_for_wire(message)
        self._interval_s = interval_s
        self._requests = requests
        self._is_from_start = False
        """True if the owner created the timer while it started, so that its next instance will create it too."""
        propagation = owner.system.propagation
        if propagation is None:
            self._headers: Headers | None = None
        elif interval_s is None:
            self._headers = propagation.carried() or {}
        else:
            self._headers = propagation.carried_recurring(owner) or {}
        loop = owner.system.loop
        self._due_at = loop.time() + delay_s
        self._handle: asyncio.TimerHandle | None = loop.call_at(self._due_at, self._fire)
        active.add(self)

    @property
    def is_active(self) -> bool:
        """True if the timer will fire at least once more."""
        return self._handle is not None

    def cancel(self) -> None:
        """Cancel the timer. A tick that was already sent is still delivered. Idempotent."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
        self._active.discard(self)

    def _fire(self) -> None:
        if self._owner.system.shutdown_event.is_set():  # derived root contexts are not closed at shutdown
            self.cancel()
            return
        # Set the next timer before sending: the message may run inline, and may cancel this timer.
        if self._interval_s is None:
            self._handle = None
            self._active.discard(self)
            self._send()
        else:
            loop = self._owner.system.loop
            missed = max(0, (loop.time() - self._due_at) // self._interval_s)
            self._due_at += (1 + missed) * self._interval_s
            self._handle = loop.call_at(self._due_at, self._fire)
            self._tick()

    def _tick(self) -> None:
        self._send()

    def _send(self) -> None:
        """Send the timer's message on behalf of its owner. An invalid message becomes a dead letter."""
        # A graceful shutdown waits for a grain's messages to itself. This flag exempts those of timers.
        self._owner.system.in_timer = True
        try:
            self._post()
        except MessageError as error:
            self._owner.system.dead_letters.add(self._target, self._message, None, self._headers, error)
        except FencedError:  # the owner may not send without a valid lease
            self._postpone()
        finally:
            self._owner.system.in_timer = False

    def _post(self) -> None:
        if self._requests:
            self._owner.request(self._target, self._message, headers=self._headers)
        else:
            self._owner.send(self._target, self._message, headers=self._headers)

    def _postpone(self) -> None:
        """A one-shot timer tries again, whereas a recurring one skips this tick."""
        if self._interval_s is None:
            self._handle = self._owner.system.loop.call_later(FENCED_RETRY_S, self._fire)
            self._active.add(self)

    def __repr__(self) -> str:
        return f"Timer({'active' if self.is_active else 'done'}, target={self._target})"


class OwnTimer(Timer):
    """A timer of an actor to itself. It skips a tick while the last one is queued or running.

    Keeping the skipped ticks would let an actor count them. But then a backlog of ticks delays calls and stops, and
    some must still be dropped. A header has the timer's name, by which its ticks are found.
    """

    __slots__ = ("_cell", "_name")

    def __init__(
        self, cell: ActorCell, name: str, message: object, delay_s: float, interval_s: float | None, requests: bool
    ) -> None:
        super().__init__(cell.timers._active, cell, cell.self, message, delay_s, interval_s, requests)
        self._cell, self._name = cell, name
        self._headers = {**(self._headers or {}), TIMER_HEADER: name}

    def _tick(self) -> None:
        cell = self._cell
        is_pending = self._name in map(timer_of, cell._unfinished_headers())
        # A tick must not reach the next activation of a grain, or pile up in the wait queue of a full mailbox.
        must_wait = cell.box is not None and cell.box.is_full and cell.box.overflow is Overflow.WAIT
        if cell._is_reachable and not (is_pending or must_wait):
            self._send()

    def _post(self) -> None:
        cell = self._cell
        middleware = (*cell.props.sender_middleware, self._keep_name)
        headers = cell._fenced_headers(self._target, self._headers)
        sending.send(cell, middleware, self._target, self._message, cell.self if self._requests else None, headers)

    def _keep_name(self, context: SenderContext, target: PID | ReplyTo, envelope: Envelope, send: SenderNext) -> None:
        """The last sender middleware. The application's may have replaced the headers."""
        if target is self._target:
            envelope = envelope._replace(headers=with_header(envelope.headers, TIMER_HEADER, self._name))
        send(context, target, envelope)


def timer_of(headers: Headers | None) -> str | None:
    """The name of the `OwnTimer` whose tick has these headers. None for any other message."""
    return None if headers is None else headers.get(TIMER_HEADER)


class Timers:
    """The timers of one actor or root context."""

    __slots__ = ("_active", "_by_name", "_cell", "_closed", "_owner")

    def __init__(self, owner: TimerOwner, cell: ActorCell | None = None) -> None:
        """`cell` is the owner, if that is an actor."""
        self._owner = owner
        self._cell = cell
        self._active: set[Timer] = set()
        self._by_name: dict[str, Timer] = {}
        """The active timers that a grain has set through `self.timers`."""
        self._closed = False

    def send_once(self, delay_s: float | timedelta, target: PID, message: object) -> Timer:
        """Send `message` after `delay_s`. With 0, it is sent in the next event-loop iteration."""
        return self._start(delay_s, None, target, message, requests=False)

    def send_repeatedly(
        self, interval_s: float | timedelta, target: PID, message: object, *, delay_s: float | timedelta | None = None
    ) -> Timer:
        """Send `message` every `interval_s`, starting after `delay_s`, which defaults to one interval.

        An actor's timer to itself skips a tick while the last one is queued or running. So read the clock instead of
        counting ticks. A timer cannot see the mailbox of another target, and sends it every tick.
        """
        interval_s = check_seconds("interval_s", interval_s)
        first_s = interval_s if delay_s is None else delay_s
        return self._start(first_s, interval_s, target, message, requests=False)

    def request_once(self, delay_s: float | timedelta, target: PID, message: object) -> Timer:
        """Like `send_once`, with the owner as the sender, so that it gets the response."""
        return self._start(delay_s, None, target, message, requests=True)

    def request_repeatedly(
        self, interval_s: float | timedelta, target: PID, message: object, *, delay_s: float | timedelta | None = None
    ) -> Timer:
        """Like `send_repeatedly`, with the owner as the sender, so that it gets the responses."""
        interval_s = check_seconds("interval_s", interval_s)
        first_s = interval_s if delay_s is None else delay_s
        return self._start(first_s, interval_s, target, message, requests=True)

    def cancel_all(self) -> None:
        """Cancel every timer of this owner."""
        for timer in list(self._active):
            timer.cancel()

    def close(self) -> None:
        """Cancel every timer and reject new ones, because the owner has stopped."""
        self._closed = True
        self.cancel_all()

    @property
    def _are_all_from_start(self) -> bool:
        return all(timer._is_from_start for timer in self._active)

    def _start(
        self, delay_s: float | timedelta, interval_s: float | None, target: PID, message: object, *, requests: bool
    ) -> Timer:
        delay_s = in_seconds(delay_s)
        if not delay_s >= 0:
            raise ConfigError(f"delay_s: got {delay_s!r}; expected a number >= 0")
        self._check_open()
        cell = self._cell
        timer: Timer
        if cell is None or target != cell.self:
            timer = Timer(self._active, self._owner, target, message, delay_s, interval_s, requests)
        elif interval_s is None:  # a message to the actor itself is recognised by `is`, not by `==`
            timer = Timer(self._active, cell, cell.self, message, delay_s, None, requests)
        else:
            timer = OwnTimer(cell, f"#{next(_numbers)}", message, delay_s, interval_s, requests)
        self._record_start(timer)
        return timer

    def _check_open(self) -> None:
        if self._closed:
            raise StoppedError("cannot start a timer: its actor has stopped or was restarted")

    def _record_start(self, timer: Timer) -> None:
        if self._cell is not None:
            timer._is_from_start = self._cell._phase is Phase.STARTING
            self._cell._timer_started()

    def __len__(self) -> int:
        return len(self._active)
