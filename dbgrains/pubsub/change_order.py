"""ChangeOrder: a process makes the changes of one subscription one at a time, in the order of the calls.

Two requests in flight could reach the topic in either order, and an old unsubscribe could undo a new subscribe. So each
change takes a ticket before its first `await`, and holds it until its request has ended. A change that outlives its
caller takes the ticket into a background task.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Hashable
from typing import TYPE_CHECKING, Final

from dbgrains.errors import Outcome, RequestTimeoutError

if TYPE_CHECKING:
    from dbgrains.actor.scheduler.budget import Slices

LEFT_MIN_S: Final = 0.001


class ChangeOrder:
    def __init__(self, slices: Slices) -> None:
        self.slices = slices
        self.queues: dict[tuple[str, Hashable], deque[Ticket]] = {}

    def ticket(self, topic: str, subscriber: Hashable, timeout_s: float) -> Ticket:
        """Join the queue of a subscription. Use the ticket in a `with` block, and await its `turn` there."""
        ticket = Ticket(self, (topic, subscriber), timeout_s)
        queue = self.queues.setdefault((topic, subscriber), deque())
        queue.append(ticket)
        queue[0].is_first.set()
        return ticket


class Ticket:
    """A place in the queue of changes to one subscription. Leaving its `with` block lets the next change start."""

    def __init__(self, order: ChangeOrder, name: tuple[str, Hashable], timeout_s: float) -> None:
        self.is_first = asyncio.Event()
        self._order, self._name, self._timeout_s = order, name, timeout_s
        self._deadline = asyncio.get_running_loop().time() + timeout_s

    @property
    def left_s(self) -> float:
        """The rest of the change's timeout."""
        return max(LEFT_MIN_S, self._deadline - asyncio.get_running_loop().time())

    async def turn(self) -> None:
        """Wait until all earlier changes have ended."""
        loop = asyncio.get_running_loop()
        if not self._order.slices.has_capacity():
            waited_from = loop.time()
            await self._order.slices.wait_for_capacity()
            self._deadline += loop.time() - waited_from  # thousands of concurrent callers must not time out here
        if self.is_first.is_set():
            return
        try:
            async with asyncio.timeout_at(self._deadline):
                await self.is_first.wait()
        except TimeoutError:
            raise RequestTimeoutError(
                f"topic {self._name[0]!r}: an earlier change of this subscription took longer than "
                f"{self._timeout_s:g} s; nothing was changed",
                outcome=Outcome.NOT_STARTED,
            ) from None

    def __enter__(self) -> Ticket:
        return self

    def __exit__(self, *_: object) -> None:
        queue = self._order.queues[self._name]
        queue.remove(self)
        if queue:
            queue[0].is_first.set()
        else:
            del self._order.queues[self._name]
