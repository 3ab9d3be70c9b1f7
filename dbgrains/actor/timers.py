"""Timers: send a message after a delay, once or repeatedly.

An actor's timers are cancelled when it stops or restarts. The message is copied when the timer starts.

A recurring timer runs at a fixed rate, so a late tick does not delay the next one. Ticks that were missed entirely,
because the loop was blocked or the process was paused, are skipped. While the owner has no valid lease, a recurring
timer skips its ticks, and a one-shot timer waits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from dbgrains.actor.mailbox import Mailbox, Overflow
from dbgrains.actor.pid import PID
from dbgrains.config import check_positive
from dbgrains.errors import ConfigError, FencedError, MessageError, StoppedError
from dbgrains.serialization.message_copy import copied

if TYPE_CHECKING:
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
        """Cancel the timer. Idempotent."""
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
        else:
            loop = self._owner.system.loop
            missed = max(0, (loop.time() - self._due_at) // self._interval_s)
            self._due_at += (1 + missed) * self._interval_s
            self._handle = loop.call_at(self._due_at, self._fire)
            if self._would_overflow():
                return
        self._owner.system.in_timer = True
        try:
            if self._requests:
                self._owner.request(self._target, self._message, headers=self._headers)
            else:
                self._owner.send(self._target, self._message, headers=self._headers)
        except MessageError as error:
            self._owner.system.dead_letters.add(self._target, self._message, None, self._headers, error)
        except FencedError:
            if self._interval_s is None:
                self._handle = self._owner.system.loop.call_later(FENCED_RETRY_S, self._fire)
                self._active.add(self)
        finally:
            self._owner.system.in_timer = False

    def _would_overflow(self) -> bool:
        """True if the message would enter the wait queue of its owner's full mailbox, where ticks must not pile up."""
        box: Mailbox | None = getattr(self._owner, "box", None)
        if box is None or not box.is_full or box.overflow is not Overflow.WAIT:
            return False
        receiver: object = self._owner.system.registry.resolve(self._target)
        return receiver is self._owner

    def __repr__(self) -> str:
        return f"Timer({'active' if self.is_active else 'done'}, target={self._target})"


class Timers:
    """The timers of one actor or root context."""

    __slots__ = ("_active", "_closed", "_on_start", "_own_pid", "_owner")

    def __init__(
        self, owner: TimerOwner, on_start: Callable[[], None] = lambda: None, own_pid: PID | None = None
    ) -> None:
        self._own_pid = own_pid
        self._on_start = on_start
        self._owner = owner
        self._active: set[Timer] = set()
        self._closed = False

    def send_once(self, delay_s: float, target: PID, message: object) -> Timer:
        """Send `message` after `delay_s` seconds. With 0, it is sent in the next event-loop iteration."""
        return self._start(delay_s, None, target, message, requests=False)

    def send_repeatedly(
        self, interval_s: float, target: PID, message: object, *, delay_s: float | None = None
    ) -> Timer:
        """Send `message` every `interval_s` seconds, starting after `delay_s`, which defaults to one interval."""
        check_positive("interval_s", interval_s)
        return self._start(interval_s if delay_s is None else delay_s, interval_s, target, message, requests=False)

    def request_once(self, delay_s: float, target: PID, message: object) -> Timer:
        """Like `send_once`, with the owner as the sender, so that it gets the response."""
        return self._start(delay_s, None, target, message, requests=True)

    def request_repeatedly(
        self, interval_s: float, target: PID, message: object, *, delay_s: float | None = None
    ) -> Timer:
        """Like `send_repeatedly`, with the owner as the sender, so that it gets the responses."""
        check_positive("interval_s", interval_s)
        return self._start(interval_s if delay_s is None else delay_s, interval_s, target, message, requests=True)

    def cancel_all(self) -> None:
        """Cancel every timer of this owner."""
        for timer in list(self._active):
            timer.cancel()

    def close(self) -> None:
        """Cancel every timer and reject new ones, because the owner has stopped."""
        self._closed = True
        self.cancel_all()

    def _start(
        self, delay_s: float, interval_s: float | None, target: PID, message: object, *, requests: bool
    ) -> Timer:
        if not delay_s >= 0:
            raise ConfigError(f"delay_s: got {delay_s!r}; expected a number >= 0")
        if self._closed:
            raise StoppedError("cannot start a timer: its actor has stopped or was restarted")
        if self._own_pid is not None and target == self._own_pid:
            target = self._own_pid  # a message to the actor itself is recognised by `is`, not by `==`
        timer = Timer(self._active, self._owner, target, message, delay_s, interval_s, requests)
        self._on_start()
        return timer

    def __len__(self) -> int:
        return len(self._active)
