"""Lets a call overtake the topic messages in a grain's mailbox if it would time out behind them.

A smaller window cannot do this. A burst fills the window before the handler's time is known, and each call has its own
deadline. Calls that can wait keep their position, and so see the effects of the messages before them. Jobs have no
such order, so `core/overload/overtaking` lets every call pass them.

A prediction can be wrong, as when the first messages fill a cache. So a call waits as long as it can while keeping a
third of its time. It never passes an earlier call, and never makes one overtake.
"""

from collections.abc import Iterator, Sequence
from itertools import chain, islice, takewhile
from typing import Final

from dbgrains.actor.cells.cell import Cell
from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.mailbox import BoundedMailbox, Mailbox, Queued, WaitingMailbox
from dbgrains.actor.messages import PoisonPill
from dbgrains.actor.process import ReplyTo
from dbgrains.core.grains.context import ForgetGrain
from dbgrains.core.overload.overtaking import is_stored_call, pinned_steps
from dbgrains.model.headers import TIMER_HEADER

SLOW_S: Final = 0.002
"""The mailbox is checked only after a message that took this long, so that fast handlers do not pay for it."""

_DECAY: Final = 15 / 16
"""Makes the measurements follow about the last 16 messages."""

_RESERVED_SHARE: Final = 1 / 3
"""The fraction of its time that a call still has when it overtakes."""

_SCANNED_MAX: Final = 1024

_FIFO_MAILBOXES: Final = (Mailbox, BoundedMailbox, WaitingMailbox)


class HandlerTime:
    """The recent time that a subscriber has spent on messages, with exponential decay."""

    __slots__ = ("_count", "_longest_s", "_total_s", "last_s")

    def __init__(self) -> None:
        self._count = self._total_s = self._longest_s = self.last_s = 0.0

    def add(self, duration_s: float) -> None:
        self._count = self._count * _DECAY + 1
        self._total_s = self._total_s * _DECAY + duration_s
        self._longest_s = max(self._longest_s * _DECAY, duration_s)
        self.last_s = duration_s

    def must_overtake(self, messages_ahead: int, *, left_s: float, timeout_s: float) -> bool:
        """True if a call would time out behind these messages, and cannot wait for the check after the next one.

        The call itself is assumed to take as long as a message.
        """
        needed_s = (messages_ahead + 1) * self._total_s / self._count
        return left_s <= needed_s and left_s - self._longest_s <= timeout_s * _RESERVED_SHARE


def let_calls_overtake(mailbox: Mailbox, handler_time: HandlerTime, now: float) -> None:
    """Move the calls that must overtake now to the front. Calls keep their order, and so do messages."""
    if type(mailbox) not in _FIFO_MAILBOXES:
        return
    queued = islice(chain(mailbox, mailbox.line or ()), _SCANNED_MAX)
    # These two end the activation, so they must stay after the messages.
    items = list(takewhile(lambda item: type(item[0]) not in (PoisonPill, ForgetGrain), queued))
    if urgent := set(map(id, _urgent_calls(mailbox, items, handler_time, now))):
        front = set(map(id, _new_front(mailbox, items, urgent, now)))
        mailbox._move_back(lambda item: id(item) not in front)


def _urgent_calls(mailbox: Mailbox, items: Sequence[Queued], handler_time: HandlerTime, now: float) -> list[Queued]:
    """The calls that must overtake now. Records each call's arrival, because a request has only its deadline.

    A call that the previous check did not see has arrived during the last message.
    """
    known, mailbox._arrivals = mailbox._arrivals or {}, {}
    urgent: list[Queued] = []
    messages_ahead = 0
    for item in items:
        sender = item[1]
        if not isinstance(sender, ReplyTo):
            continue
        if sender.keeps_order:
            messages_ahead += 1
        elif messages_ahead and (deadline := sender.waits_until) is not None and deadline > now:
            call = id(sender), deadline  # identifies the call without keeping it in memory
            mailbox._arrivals[call] = arrived_at = known.get(call, now - handler_time.last_s)
            if handler_time.must_overtake(messages_ahead, left_s=deadline - now, timeout_s=deadline - arrived_at):
                urgent.append(item)
    return urgent


def _new_front(mailbox: Mailbox, items: Sequence[Queued], urgent_ids: set[int], now: float) -> Iterator[Queued]:
    """The items that run before all topic messages from now on. They end at the first call that can wait."""
    pinned_ids = pinned_steps(items)
    dependents: list[Queued] = []  # these move only to keep their order with a later urgent call
    is_behind_message = is_behind_job = False
    for item in items:
        _, sender, headers, _ = item
        is_job = is_stored_call(item)  # or a reminder, or a call step
        if isinstance(sender, ReplyTo) and sender.keeps_order:
            is_behind_message = True
        elif not is_behind_message or (id(item) in urgent_ids and not (is_job and is_behind_job)):
            yield from (*dependents, item)
            dependents.clear()
        elif is_job and id(item) not in pinned_ids:
            is_behind_job = True  # it keeps its order only with other jobs
        elif headers is not None and TIMER_HEADER in headers:
            continue  # a timer's tick has no order with calls
        elif _is_own_message(item, mailbox) or _has_timed_out(item, now):
            dependents.append(item)
        else:
            return


def _is_own_message(item: Queued, mailbox: Mailbox) -> bool:
    """True for a message that the grain has sent to itself, as with `context.timers`."""
    _, sender, headers, _ = item
    origin = headers.cell if type(headers) is FencedHeaders else None
    return not isinstance(sender, ReplyTo) and isinstance(origin, Cell) and origin.box is mailbox


def _has_timed_out(item: Queued, now: float) -> bool:
    sender = item[1]
    return isinstance(sender, ReplyTo) and (deadline := sender.waits_until) is not None and deadline <= now
