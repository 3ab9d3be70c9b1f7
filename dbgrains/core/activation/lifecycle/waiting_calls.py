"""WaitingCalls: how long a stopping grain may delay the calls that wait for its next activation."""

from math import inf
from typing import Final

from dbgrains.actor.process import ReplyTo, is_abandoned
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.pending_activation import PendingActivation

CALLERS_POLL_S: Final = 0.05
"""How often a stopping grain checks whether its remaining work delays a call."""

RESERVED_SHARE: Final = 0.25
"""The fraction of a call's time that is reserved for the rest of the stop, the next activation and the call itself."""

CANCEL_WITHIN_S: Final = 1.0
"""Running code is cancelled only this close to a call's deadline, because that leaves its work half done."""


class WaitingCalls:
    """Tracks the most urgent call. A call carries only its deadline, so its time counts from the poll that finds it."""

    def __init__(self, pending: PendingActivation, cell: GrainCell) -> None:
        self._pending, self._cell = pending, cell
        self._deadline = inf
        self._reserved_s = 0.0

    def is_about_to_time_out(self, now: float) -> bool:
        self._refresh(now)
        return self._deadline - now <= min(self._reserved_s, CANCEL_WITHIN_S) + CALLERS_POLL_S

    def _refresh(self, now: float) -> None:
        deadlines = (
            deadline or sender.waits_until or inf
            for _, sender, _, deadline in (*(self._cell.box or ()), *self._pending.parked)
            if isinstance(sender, ReplyTo) and not sender.has_response and not is_abandoned(sender, deadline, now)
        )
        earliest = min(deadlines, default=inf)
        if earliest != self._deadline:
            self._deadline = earliest
            self._reserved_s = 0.0 if earliest == inf else RESERVED_SHARE * (earliest - now)
