"""Timers: send messages later, once or repeatedly.

The timers of an actor end with the incarnation that started them. A repeated timer keeps its beat: a message that comes
late does not delay the next ones. If it is late by whole intervals (the loop was blocked, the process was stopped), the
messages that it has missed are not sent. While its owner may not act, a repeated timer skips its messages, and a timer
that fires once waits until the owner may act again. A message is sent as it was when its timer was started.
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
"""Pause before a timer that fires once checks again whether its owner may act."""


class TimerOwner(Protocol):
    """Sender of the messages: an actor's context, or the root's."""

    @property
    def system(self) -> ActorSystem: ...

    def send(self, target: PID | ReplyTo, message: object, *, headers: Headers | None = None) -> None: ...

    def request(self, target: PID, message: object, *, headers: Headers | None = None) -> None: ...


class Timer:
    """Handle of one timer. Call `cancel`, or let the timer end with its actor."""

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
        """True if the timer will fire (again)."""
        return self._handle is not None

    def cancel(self) -> None:
        """Cancel the timer. A second call does nothing."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
        self._active.discard(self)

    def _fire(self) -> None:
        if self._owner.system.shutdown_event.is_set():  # the system doesn't know the timers of each root context
            self.cancel()
            return
        # Set the next timer before sending: the message may run at once, and may cancel this timer.
        if self._interval_s is None:
            self._handle = None
            self._active.discard(self)
        else:
            loop = self._owner.system.loop
            missed = max(0, (loop.time() - self._due_at) // self._interval_s)
            self._due_at += (1 + missed) * self._interval_s
            self._handle = loop.call_at(self._due_at, self._fire)
            if self._would_wait_for_room():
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

    def _would_wait_for_room(self) -> bool:
        """True if the message would stand in line before its owner's mailbox, where beats must not pile up."""
        box: Mailbox | None = getattr(self._owner, "box", None)
        if box is None or not box.is_full or box.overflow is not Overflow.WAIT:
            return False
        receiver: object = self._owner.system.registry.resolve(self._target)
        return receiver is self._owner

    def __repr__(self) -> str:
        return f"Timer({'active' if self.is_active else 'done'}, target={self._target})"


class Timers:
    """Starts the timers of one owner, and ends them when the owner ends."""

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
        """Send `message` after `delay_s` seconds (0: as soon as the loop turns)."""
        return self._start(delay_s, None, target, message, requests=False)

    def send_repeatedly(
        self, interval_s: float, target: PID, message: object, *, delay_s: float | None = None
    ) -> Timer:
        """Send `message` every `interval_s` seconds, first after `delay_s` (or one interval)."""
        check_positive("interval_s", interval_s)
        return self._start(interval_s if delay_s is None else delay_s, interval_s, target, message, requests=False)

    def request_once(self, delay_s: float, target: PID, message: object) -> Timer:
        """Send `message` as `send_once` does, with the owner as the sender, which gets the answer."""
        return self._start(delay_s, None, target, message, requests=True)

    def request_repeatedly(
        self, interval_s: float, target: PID, message: object, *, delay_s: float | None = None
    ) -> Timer:
        """Send `message` as `send_repeatedly` does, with the owner as the sender, which gets the answers."""
        check_positive("interval_s", interval_s)
        return self._start(interval_s if delay_s is None else delay_s, interval_s, target, message, requests=True)

    def cancel_all(self) -> None:
        """Cancel every timer of this owner."""
        for timer in list(self._active):
            timer.cancel()

    def close(self) -> None:
        """Cancel every timer, and start none any more, because the owner has ended."""
        self._closed = True
        self.cancel_all()

    def _start(
        self, delay_s: float, interval_s: float | None, target: PID, message: object, *, requests: bool
    ) -> Timer:
        if not delay_s >= 0:
            raise ConfigError(f"delay_s: got {delay_s!r}; expected a number >= 0")
        if self._closed:
            raise StoppedError("no timer can be started: the actor that wants it has stopped or was restarted")
        if self._own_pid is not None and target == self._own_pid:
            target = self._own_pid  # a message to the actor itself is recognised by `is`, not by `==`
        timer = Timer(self._active, self._owner, target, message, delay_s, interval_s, requests)
        self._on_start()
        return timer

    def __len__(self) -> int:
        return len(self._active)
