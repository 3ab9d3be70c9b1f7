"""Overtaking: a grain's callers do not wait behind its backlog of jobs.

A member can send a grain dozens of jobs at once, and every run its call step. These may wait for minutes, and a caller
only for seconds. So the other messages of a mailbox move ahead of the *stored calls*: jobs, reminders and call steps.
Both groups keep their own order. For a stored call, that is the same as if it had arrived later.

That is not true of a one-way call step: its run has continued, and later calls rely on its place. So it never moves
back, and neither do the earlier steps of its run.

Callers could then keep a grain busy for good. So they overtake only while the stored calls get half of the grain's
time. That share is sampled at each purge of the mailbox, so that no turn has to be timed.
"""

from collections.abc import Sequence
from typing import Final

from dbgrains.actor.cells.queries import is_in_turn, mailbox_headers
from dbgrains.actor.mailbox import Queued, WaitingMailbox
from dbgrains.actor.messages import PoisonPill
from dbgrains.core.grains.context import ForgetGrain
from dbgrains.core.grains.method import CallMessage
from dbgrains.model.headers import KEEP_HEADER, OUTBOX_HEADER, REMINDER_HEADER, RUN_HEADER, URGENT_HEADER
lazy from dbgrains.actor.cells.cell import Cell
lazy from dbgrains.actor.process import Headers

STORED_CALL_HEADERS: Final = frozenset({OUTBOX_HEADER, REMINDER_HEADER, KEEP_HEADER})
"""A job, a reminder or a call step has one of these."""


DEBT_MAX: Final = 6
"""In samples. After a long turn of one caller, the next must not wait for as long again."""


class Overtaking:
    """Reorders the mailboxes of one kind. A mailbox with another policy than `Overflow.WAIT` is left alone."""

    def __init__(self) -> None:
        self._debts: dict[Cell, int] = {}
        """By how many samples the callers of a grain have had more of its time than its waiting stored calls."""

    def sample(self, cell: Cell) -> None:
        """Record who has the grain. Call this periodically, and once more when its mailbox has become empty."""
        debt, box = self._debts.pop(cell, 0), cell.box
        if box is None or not any(map(is_stored_call, box)):
            return
        headers = mailbox_headers(cell) if is_in_turn(cell) else next(iter(box))[2]
        debt += -1 if gives_way(headers) else 1
        if debt > 0:
            self._debts[cell] = min(debt, DEBT_MAX)
        self.let_callers_pass(cell)

    def let_callers_pass(self, cell: Cell) -> None:
        box = cell.box
        if type(box) is not WaitingMailbox or cell in self._debts:
            return
        items = (*box, *(box.line or ()))
        # These end the activation, so the jobs behind them would be rejected, and could lose their order.
        if not any(type(item[0]) in (PoisonPill, ForgetGrain) for item in items):
            pinned = pinned_steps(items)
            box._move_back(lambda item: is_stored_call(item) and id(item) not in pinned)


def pinned_steps(items: Sequence[Queued]) -> set[int]:
    """The `id` of each one-way call step, and of the steps that its run has sent before it."""
    runs: set[str | None] = set()
    pinned: set[int] = set()
    for item in reversed(items):
        message, _, headers, _ = item
        if headers is None or KEEP_HEADER not in headers:
            continue
        run = headers.get(RUN_HEADER)
        if run in runs or (isinstance(message, CallMessage) and message.method.oneway):
            runs.add(run)
            pinned.add(id(item))
    return pinned


def is_stored_call(item: Queued) -> bool:
    return gives_way(item[2])


def gives_way(headers: Headers | None) -> bool:
    """True for a stored call, unless it is an urgent job, which moves ahead as a caller does."""
    return headers is not None and not STORED_CALL_HEADERS.isdisjoint(headers) and URGENT_HEADER not in headers
