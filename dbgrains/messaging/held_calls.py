"""HeldCalls: calls that wait while this process joins the cluster again.

When the other members have blocked this process, it joins again under a new id. Until then this object keeps the
calls that have certainly not started, new ones included. The next dispatcher sends them in the order in which they were
made. Each call keeps its own deadline. How a process joins again is in `cluster`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.actor.fence import refusal

if TYPE_CHECKING:
    from dbgrains.activation.request_queue import QueueLimit
    from dbgrains.errors import DbgrainsError
    from dbgrains.messaging.call import ClusterCall
    from dbgrains.messaging.dispatcher import Dispatcher


class HeldCalls:
    """Calls of one lost incarnation. `pass_on` sends them and later ones; `fail` ends them."""

    def __init__(self, reason: DbgrainsError, parked: QueueLimit) -> None:
        self._reason = reason
        self._parked = parked
        self._calls: dict[ClusterCall, None] = {}
        self._next: Dispatcher | None = None
        self._error: DbgrainsError | None = None

    def hold(self, call: ClusterCall) -> None:
        if self._next is not None:
            call.resend_through(self._next)
        elif self._error is not None:
            call.settle(self._error.again())
        elif (refusal := self._parked.refusal(call.kind, call.identity)) is not None:
            call.settle(refusal)
        elif call not in self._calls:
            self._calls[call] = None
            self._parked.add(call.message)
            call.last_error = call.last_error or self._reason

    def drop(self, call: ClusterCall) -> bool:
        if call not in self._calls:
            return False
        del self._calls[call]
        self._parked.remove(call.message)
        return True

    def pass_on(self, dispatcher: Dispatcher) -> None:
        """Send the held calls, and those that still come back, through `dispatcher`: the process has joined again."""
        self._next = dispatcher
        for call in self._take():
            if not call.abandoned:
                if (fenced := refusal(call.call_headers)) is None:
                    call.resend_through(dispatcher)
                else:  # an activation of the lost incarnation made it
                    call.settle(fenced)

    def fail(self, error: DbgrainsError) -> None:
        """End the held calls, and those that come until `pass_on`: the process does not join again soon."""
        self._error = error
        for call in self._take():
            call.settle(error.again())

    def _take(self) -> list[ClusterCall]:
        calls = sorted(self._calls, key=lambda call: call.number)
        for call in calls:
            self._parked.remove(call.message)
        self._calls.clear()
        return calls

    def __len__(self) -> int:
        return len(self._calls)

    def __repr__(self) -> str:
        return f"HeldCalls({len(self)})"
