"""LastTicks: the timer ticks that were due when a grain began to stop.

The grain postpones its stop for one tick at a time. Each tick is an ordinary turn, which requests the stop again. All
other messages go to the next activation, so their callers wait for the ticks, but only while they have time.

A grain's recurring timer to itself has at most one tick in the mailbox, so a slow handler does not starve callers. The
*late* ticks follow one at a time, so a grain can count ticks. The timer skips ticks while the lease is in doubt, or
while messages and late ticks fill the mailbox's capacity.

`forget()` drops the late ticks. In these cases they are dropped with the warning `late ticks dropped`:

- A call waits for the next activation, and another tick would leave it less than a quarter of its timeout. If that
  call is about to time out, the running tick is cancelled too.
- A shutdown has used almost half of `shutdown_timeout_s`, or a migration its time for accepted work.
- A tick of the same timer calls `deactivate()`, as at the end of a countdown. A tick that is already in the mailbox
  goes to the next activation.
- The grain restarts after a failure, or stops without a valid lease.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from dbgrains.core.activation.lifecycle.waiting_calls import CALLERS_POLL_S, WaitingCalls
from dbgrains.errors import Outcome, RequestCancelledError

if TYPE_CHECKING:
    from dbgrains.actor.due_ticks import DueTicks
    from dbgrains.actor.mailbox import Queued
    from dbgrains.core.activation.activation import GrainCell
    from dbgrains.core.activation.pending_activation import PendingActivation


class LastTicks:
    """Feeds one stopping grain the due ticks of its cancelled timers."""

    def __init__(self, pending: PendingActivation, cell: GrainCell, ticks: DueTicks) -> None:
        self._pending, self._cell, self._ticks = pending, cell, ticks
        pending.runs_last_ticks = True
        self._calls = WaitingCalls(pending, cell)
        self._tick_began_at = cell.system.clock.now()
        self._longest_tick_s = 0.0
        self._poll = cell.system.loop.call_later(CALLERS_POLL_S, self._poll_callers)

    def take_other_messages(self) -> list[Queued]:
        """Leave only the ticks in the mailbox, and return the rest."""
        box = self._cell.box
        return [] if box is None else box.take(lambda item: item not in self._ticks)

    def try_queue_next(self, until: float) -> bool:
        """Queue a tick. Returns False if none is left, or if it would end too late for a call or for `until`."""
        cell = self._cell
        now = cell.system.clock.now()
        tick_s = self._longest_tick_s = max(self._longest_tick_s, now - self._tick_began_at)
        self._tick_began_at = now
        if self._pending.drain_until > -inf:  # the grain migrates, and calls may wait on its next member
            until = min(until, self._pending.drain_until)
        if not cell.may_act or now + tick_s >= until or not self._calls.has_time_for(tick_s, now):
            return False
        cell.timers.cancel_all()  # their messages would reactivate the grain
        try:
            self._ticks.queue_next()
        except Exception as error:  # noqa: BLE001 - sender middleware must not prevent the stop
            cell.system.summary.failure("actor failed while stopping", {"actor": cell.describe()}, error)
        return bool(cell.box)

    def close(self) -> None:
        """Drop the remaining ticks."""
        self._pending.runs_last_ticks = False
        self._poll.cancel()
        self._ticks.drop_with_warning()

    def _poll_callers(self) -> None:
        """Cancel a tick that takes longer than expected, before it makes a call time out."""
        cell, system = self._cell, self._cell.system
        if not self._calls.is_about_to_time_out(system.clock.now()):
            self._poll = system.loop.call_later(CALLERS_POLL_S, self._poll_callers)
            return
        self.close()
        cell.stop_cell()
        text = f"{cell.describe()} was deactivated, and another call was waiting for this turn to end"
        if cell.cancel_turn(RequestCancelledError(text, outcome=Outcome.MAY_HAVE_RUN)):
            event = "late tick cancelled, because a call waits for the next activation"
            system.summary.warning(event, {"identity": cell.identity}, member=system.id, kind=cell.kind)
