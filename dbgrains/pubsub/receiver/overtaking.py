"""Lets a call overtake the topic messages in a grain's mailbox if it would time out behind them.

A smaller window cannot do this. A burst fills the window before the handler's time is known, and each call has its own
deadline. Calls that can wait keep their position, and so see the effects of the messages before them. Jobs have no
such order, so `core/activation/overtaking` lets every call pass them.
"""

from __future__ import annotations

from itertools import chain, islice
from typing import Final

from dbgrains.actor.mailbox import BoundedMailbox, Mailbox, Queued, WaitingMailbox
from dbgrains.actor.messages import PoisonPill
from dbgrains.actor.process import ReplyTo
from dbgrains.core.grains.context import ForgetGrain

SLOW_S: Final = 0.002
"""The mailbox is checked only after a message that took this long, so that fast handlers do not pay for it."""

_DECAY: Final = 15 / 16
"""Makes the average follow about the last 16 messages."""

_SCANNED_MAX: Final = 1024

_FIFO_MAILBOXES: Final = (Mailbox, BoundedMailbox, WaitingMailbox)


class HandlerTime:
    """The recent time that a subscriber has spent on messages, with exponential decay."""

    __slots__ = ("_count", "_total_s")

    def __init__(self) -> None:
        self._count = self._total_s = 0.0

    def add(self, duration_s: float) -> None:
        self._count = self._count * _DECAY + 1
        self._total_s = self._total_s * _DECAY + duration_s

    def predicts_timeout(self, messages_ahead: int, left_s: float) -> bool:
        """True if `left_s` is too short for these messages, and for a call that takes as long as one of them.

        The prediction reaches only twice as far as the measurement, so a slow first message reorders nothing. A more
        distant deadline can wait for the next measurement.
        """
        needed_s = (messages_ahead + 1) * self._total_s / self._count
        return 0 < left_s <= min(needed_s, 2 * self._total_s)


def let_calls_overtake(mailbox: Mailbox, handler_time: HandlerTime, now: float) -> None:
    """Move the calls that would time out to the front, with those before them. Calls and messages keep their order."""
    if type(mailbox) not in _FIFO_MAILBOXES:
        return
    calls: list[Queued] = []
    messages_ahead = overtaking_count = 0
    for item in islice(chain(mailbox, mailbox.line or ()), _SCANNED_MAX):
        message, sender, _, _ = item
        if type(message) in (PoisonPill, ForgetGrain):  # they end the activation, so they must stay after the messages
            break
        if isinstance(sender, ReplyTo) and sender.keeps_order:
            messages_ahead += 1
            continue
        calls.append(item)
        deadline = sender.waits_until if messages_ahead and isinstance(sender, ReplyTo) else None
        if deadline is not None and handler_time.predicts_timeout(messages_ahead, deadline - now):
            overtaking_count = len(calls)
    if overtaking := set(map(id, calls[:overtaking_count])):
        mailbox._move_back(lambda item: id(item) not in overtaking)
