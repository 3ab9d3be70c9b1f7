"""Timers: send a message after a delay, once or repeatedly.

An actor's timers are cancelled when it stops or restarts. The message is copied when the timer starts.

A recurring timer runs at a fixed rate, so a late tick does not delay the next one. Ticks that were missed entirely,
because the loop was blocked or the process was paused, are skipped. While the owner has no valid lease, a recurring
timer skips its ticks, and a one-shot timer waits. `PacedTimer` keeps ticks from piling up in their owner's mailbox.
"""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import TYPE_CHECKING, Final, Protocol

from dbgrains.actor.cells.status import Phase
from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.mailbox import Mailbox, Overflow, Queued
from dbgrains.actor.mailbox.batching import MessageBatch
from dbgrains.actor.pid import PID
from dbgrains.config import check_flag
from dbgrains.config.durations import check_seconds, in_seconds
from dbgrains.errors import ConfigError, FencedError, MessageError, StoppedError
from dbgrains.serialization.message_copy import copied

if TYPE_CHECKING:
    from dbgrains.actor.cells.actor_cell import ActorCell
    from dbgrains.actor.process import Headers, ReplyTo
    from dbgrains.actor.system import ActorSystem


FENCED_RETRY_S: Final = 0.1
"""How often a due one-shot timer checks whether its owner has a valid lease again."""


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
        """Cancel the timer. Ticks that were already due are still delivered. Idempotent."""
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
        if not self._would_overflow():
            self._send()

    def _send(self) -> None:
        """Send the timer's message on behalf of its owner. An invalid message becomes a dead letter."""
        # A graceful shutdown waits for a grain's messages to itself. This flag exempts those of timers.
        self._owner.system.in_timer = True
        try:
            if self._requests:
                self._owner.request(self._target, self._message, headers=self._headers)
            else:
                self._owner.send(self._target, self._message, headers=self._headers)
        except MessageError as error:
            self._owner.system.dead_letters.add(self._target, self._message, None, self._headers, error)
        except FencedError:  # the owner may not send without a valid lease
            self._postpone()
        finally:
            self._owner.system.in_timer = False

    def _postpone(self) -> None:
        """A one-shot timer tries again, whereas a recurring one skips this tick."""
        if self._interval_s is None:
            self._handle = self._owner.system.loop.call_later(FENCED_RETRY_S, self._fire)
            self._active.add(self)

    def _would_overflow(self) -> bool:
        """True if the message would enter the wait queue of its owner's full mailbox, where ticks must not pile up."""
        box: Mailbox | None = getattr(self._owner, "box", None)
        if box is None or not box.is_full or box.overflow is not Overflow.WAIT:
            return False
        receiver: object = self._owner.system.registry.resolve(self._target)
        return receiver is self._owner

    def __repr__(self) -> str:
        return f"Timer({'active' if self.is_active else 'done'}, target={self._target})"


class PacedTimer(Timer):
    """A recurring timer that has at most one tick in its owner's mailbox, so that a slow handler starves no caller.

    A tick that is due while another is queued is *owed*. When the queued tick starts its turn, one owed tick goes to
    the back of the mailbox. Owed ticks count against the mailbox's capacity here, as if they were queued. With
    `skips_late`, they are dropped instead. A cancelled timer still sends the ticks that it owes.
    """

    __slots__ = ("_cell", "_owed_count", "_queued_headers", "_recent_headers", "_skips_late", "_timers")

    def __init__(
        self,
        timers: Timers,
        cell: ActorCell,
        message: object,
        delay_s: float,
        interval_s: float,
        *,
        requests: bool,
        skips_late: bool,
    ) -> None:
        super().__init__(timers._active, cell, cell.self, message, delay_s, interval_s, requests)
        self._timers = timers
        self._cell = cell
        self._skips_late = skips_late
        self._owed_count = 0
        self._queued_headers: Headers | None = None
        """Identifies the last tick that was queued: each message of an actor to itself has its own headers object."""
        self._recent_headers: tuple[Headers, ...] = ()
        """Identifies the last two ticks. At most one is queued, so a running tick is among them."""

    def cancel(self) -> None:
        if self.is_active:
            super().cancel()
            self._follow_due_ticks()

    def _follow_due_ticks(self) -> None:
        """Poll a cancelled timer until its ticks have run. After a lapse of the lease, no turn sends the next."""
        self._update_owing()
        if self in self._timers._owing:
            self._cell.system.loop.call_soon(self._send_owed)
            self._cell.system.loop.call_later(FENCED_RETRY_S, self._follow_due_ticks)

    def _tick(self) -> None:
        if self._cell._is_fenced() or not self._cell._is_reachable:
            return
        box = self._cell.box
        if self._owed_count == 0 and self._may_send():
            self._send_and_track()
            return
        if not self._skips_late and (box is None or box.has_capacity_for(self._owed_count + 1)):
            self._owed_count += 1
            self._update_owing()
        self._send_owed()

    def _turn_begins(self, message: object, headers: Headers | None) -> None:
        """Send an owed tick soon, if the queued tick may have left the mailbox with this turn."""
        if self._queued_headers is None or self._queued_headers is headers or type(message) is MessageBatch:
            self._cell.system.loop.call_soon(self._send_owed)

    def _send_owed(self) -> None:
        if self._owed_count and self._cell._is_reachable and self._may_send() and not self._cell._is_fenced():
            self._owed_count -= 1
            self._send_and_track()
            self._update_owing()

    def _may_send(self) -> bool:
        return not self._has_queued_tick() and not self._would_overflow()

    def _has_queued_tick(self) -> bool:
        """The mailbox is searched, because an overflow may have dropped the tick."""
        if self._queued_headers is not None and not any(
            headers is self._queued_headers for _, _, headers, _ in self._cell.box or ()
        ):
            self._queued_headers = None
        return self._queued_headers is not None

    def _is_tick(self, item: Queued) -> bool:
        _, _, headers, _ = item
        return headers is not None and headers is self._queued_headers

    def _drop_queued(self) -> int:
        """Remove the tick from the mailbox, and return how many there were."""
        return 0 if self._cell.box is None else len(self._cell.box.drop(self._is_tick))

    def _drop_owed(self) -> int:
        """Drop the owed ticks, and return how many there were."""
        count, self._owed_count = self._owed_count, 0
        self._queued_headers = None
        self._update_owing()
        return count

    def _log_dropped(self, count: int) -> None:
        if count:
            self._cell.system.summary.warning(
                "late ticks dropped", {"actor": self._cell.describe(), "ticks": count},
                help="make the handler faster than its timer, or pass skip_late=True if it need not get every tick",
            )  # fmt: skip

    def _send_and_track(self) -> None:
        """Send a tick, and record it if it was queued. It may also run inline, or be dropped by sender middleware."""
        cell = self._cell
        length_before, was_idle = len(cell.box or ()), cell.is_idle
        self._send()
        if cell.box is not None and len(cell.box) > length_before:
            *_, (_, _, headers, _) = cell.box
            if type(headers) is FencedHeaders and headers.cell is cell:
                self._queued_headers = headers
                self._recent_headers = (*self._recent_headers[-1:], headers)
        elif was_idle and cell._headers is not None:
            self._recent_headers = (cell._headers,)

    def _update_owing(self) -> None:
        owing = self._timers._owing
        is_owing = self._owed_count > 0 or (not self.is_active and self._has_queued_tick())
        if is_owing != (self in owing):
            self._timers._owing = (*owing, self) if is_owing else tuple(one for one in owing if one is not self)


class Timers:
    """The timers of one actor or root context."""

    __slots__ = ("_active", "_by_name", "_cell", "_closed", "_owing", "_owner")

    def __init__(self, owner: TimerOwner, cell: ActorCell | None = None) -> None:
        """`cell` is the owner, if that is an actor."""
        self._owner = owner
        self._cell = cell
        self._owing: tuple[PacedTimer, ...] = ()
        """The timers that owe ticks, and the cancelled ones whose last tick is in the mailbox."""
        self._active: set[Timer] = set()
        self._by_name: dict[str, Timer] = {}
        """The active timers that a grain has set through `self.timers`."""
        self._closed = False

    def send_once(self, delay_s: float | timedelta, target: PID, message: object) -> Timer:
        """Send `message` after `delay_s`. With 0, it is sent in the next event-loop iteration."""
        return self._start(delay_s, None, target, message, requests=False)

    def send_repeatedly(
        self,
        interval_s: float | timedelta,
        target: PID,
        message: object,
        *,
        delay_s: float | timedelta | None = None,
        skip_late: bool = False,
    ) -> Timer:
        """Send `message` every `interval_s`, starting after `delay_s`, which defaults to one interval.

        A grain's timer to itself has at most one tick in the mailbox. Ticks that are due while that one waits follow
        one at a time, behind waiting calls. `skip_late=True` drops them instead, in an actor too; it requires
        `context.self` as the target.
        """
        interval_s = check_seconds("interval_s", interval_s)
        first_s = interval_s if delay_s is None else delay_s
        return self._start(first_s, interval_s, target, message, requests=False, skip_late=skip_late)

    def request_once(self, delay_s: float | timedelta, target: PID, message: object) -> Timer:
        """Like `send_once`, with the owner as the sender, so that it gets the response."""
        return self._start(delay_s, None, target, message, requests=True)

    def request_repeatedly(
        self,
        interval_s: float | timedelta,
        target: PID,
        message: object,
        *,
        delay_s: float | timedelta | None = None,
        skip_late: bool = False,
    ) -> Timer:
        """Like `send_repeatedly`, with the owner as the sender, so that it gets the responses."""
        interval_s = check_seconds("interval_s", interval_s)
        first_s = interval_s if delay_s is None else delay_s
        return self._start(first_s, interval_s, target, message, requests=True, skip_late=skip_late)

    def cancel_all(self) -> None:
        """Cancel every timer of this owner."""
        for timer in list(self._active):
            timer.cancel()

    def close(self) -> None:
        """Cancel every timer and reject new ones, because the owner has stopped."""
        self._closed = True
        self.cancel_all()
        for timer in self._owing:
            timer._log_dropped(timer._drop_owed())

    def _end_sender_of(self, headers: Headers | None) -> None:
        """Cancel the paced timer whose tick has these headers, if any, and drop the ticks that it owes."""
        for timer in (*self._active, *self._owing):
            if isinstance(timer, PacedTimer) and any(one is headers for one in timer._recent_headers):
                timer.cancel()
                timer._log_dropped(timer._drop_owed())

    def _cancel_paced(self) -> tuple[PacedTimer, ...]:
        """Cancel the paced timers, and return all that still have due ticks."""
        for timer in list(self._active):
            if isinstance(timer, PacedTimer):
                timer.cancel()
        return self._owing

    @property
    def _are_all_from_start(self) -> bool:
        return all(timer._is_from_start for timer in self._active)

    def _start(
        self,
        delay_s: float | timedelta,
        interval_s: float | None,
        target: PID,
        message: object,
        *,
        requests: bool,
        skip_late: bool = False,
    ) -> Timer:
        check_flag("skip_late", skip_late)
        delay_s = in_seconds(delay_s)
        if not delay_s >= 0:
            raise ConfigError(f"delay_s: got {delay_s!r}; expected a number >= 0")
        self._check_open()
        cell = self._cell
        receiver = cell if cell is not None and target == cell.self else None  # None for any target but the owner
        if receiver is not None:
            target = receiver.self  # a message to the actor itself is recognised by `is`, not by `==`
        elif skip_late:
            raise ConfigError(
                f"skip_late: the timer's target is {target}; expected context.self, because a timer can only see the "
                "mailbox of its own actor. Start the timer in the receiver"
            )
        timer: Timer
        if receiver is not None and interval_s is not None and (skip_late or receiver._paces_ticks):
            timer = PacedTimer(self, receiver, message, delay_s, interval_s, requests=requests, skips_late=skip_late)
        else:
            timer = Timer(self._active, self._owner, target, message, delay_s, interval_s, requests)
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
