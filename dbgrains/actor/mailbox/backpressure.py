"""WaitingLine: calls that found a queue full, in order, until there is room or their time is over.

A queue has a small bound, because what it holds is to be run soon. Callers often have more time than that. So a call
for which a queue has no room is added to a waiting line; when the queue has room again, its owner takes the `next` one.
A call that is still in line shortly before its deadline is refused, and learns which queue was full and for how long.

All lines of a process share one bound, by count and by bytes: `WaitingLines`, which is `system.waiting_lines`. Beyond
it calls are refused at once, and so are all calls in a process that wants no waiting lines.

    line = WaitingLine(system.waiting_lines, refuse, lambda: FullQueue("the backlog of topic 'news'", "1000 messages"))
    line.add(item, until=deadline, size=len(payload))      # the queue is full, or others are in line already
    while has_room() and (item := line.next()) is not None:
        queue.append(item)
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, TypeVar

from dbgrains.config import WaitingLineConfig
from dbgrains.errors import DbgrainsError, OverloadedError, QueueTimeoutError
from dbgrains.util.clock import SWEEP_S

if TYPE_CHECKING:
    from dbgrains.actor.future import Bucket
    from dbgrains.actor.system import ActorSystem

EARLY_SHARE: Final = 0.05

EARLY_MAX_S: Final = 0.25
"""A call is refused this much before its deadline, or for `EARLY_SHARE` of its time if that is less: the answer has a
way to go, and a caller whose deadline has passed does not hear it."""

GONE_MIN: Final = 64
"""Places without a call that a line keeps at least before it is cleaned up."""

Item = TypeVar("Item")


class FullQueue(NamedTuple):
    """A full queue, for the errors of calls that did not get into it."""

    name: str
    content: str
    """Description of what it holds: `1000 messages`."""

    advice: str = "Give such calls more time, or send fewer at once"


class WaitingLine(Generic[Item]):
    """The line before one queue. The calls in it are of any type, such as the items of the queue."""

    __slots__ = ("_count", "_describe", "_lines", "_places", "_refuse", "_waits_until")

    def __init__(
        self,
        lines: WaitingLines,
        refuse: Callable[[Item, OverloadedError], None],
        describe: Callable[[], FullQueue],
        waits_until: Callable[[Item], float | None] = lambda _: None,
    ) -> None:
        """`refuse` tells the caller of an item that nothing was run. It must not raise.

        `waits_until` returns the present deadline of an item, if that can become later while it waits.
        """
        self._lines = lines
        self._refuse = refuse
        self._describe = describe
        self._waits_until = waits_until
        self._places: deque[Place[Item]] = deque()
        self._count = 0

    def add(
        self,
        item: Item,
        *,
        until: float | None,
        size: int = 0,
        admitted: asyncio.Future[None] | None = None,
        always_waits: bool = False,
    ) -> Place[Item]:
        """Add a call at the end of the line, or refuse it at once if it may not wait.

        `until` is the caller's deadline in `system.now()` time, `size` the bytes that only the wait keeps in memory.
        `admitted` is done when the call has left the line for the queue; if it is refused, `admitted` gets the error
        instead of `refuse`. Cancelling it takes the call out of the line. With `always_waits` it is added even if the
        lines have no room: its sender must limit the number of such calls.
        """
        lines = self._lines
        place = Place(self, item, size, lines.now(), admitted)
        if not always_waits and not lines.have_room(size):
            queue = self._describe()
            text = f"{queue.name} is full ({queue.content}){lines.describe()}; nothing was run"
            self._tell(place, OverloadedError(text, is_final=True))
            place.line = None
            return place
        self._enter(place)
        if until is not None:
            lines.watch(place, until)
        return place

    def force(self, item: Item) -> None:
        """Add an item at the end of the line, also if there is no room for more. It waits as long as it takes."""
        self._enter(Place(self, item, 0, self._lines.now(), None))

    def next(self) -> Item | None:
        """Take out the call that has waited longest; None if there is none. Call this when the queue has room."""
        while self._places:
            place = self._places.popleft()
            if place.line is None:
                continue
            self._leave(place)
            if place.admitted is not None:
                if place.admitted.done():  # its caller was cancelled
                    continue
                place.admitted.set_result(None)
            return place.item
        return None

    def keep_only(self, waits: Callable[[Item], bool]) -> None:
        """Take out the calls that have ended elsewhere."""
        for place in list(self._places):
            if place.line is not None and not waits(place.item):
                self._leave(place)

    def expire(self, place: Place[Item]) -> None:
        if (until := self._waits_until(place.item)) is not None and until > place.until:
            self._lines.watch(place, until)
            return
        waited_s = self._lines.now() - place.since
        self._leave(place)
        gone = len(self._places) - self._count
        if gone > GONE_MIN and gone > self._count:
            self._places = deque(place for place in self._places if place.line is not None)
        queue = self._describe()
        self._tell(
            place,
            QueueTimeoutError(
                f"{queue.name} was full ({queue.content}) for the {waited_s:.3g} s that this call could wait; nothing "
                f"was run. {queue.advice}",
                waited_s=waited_s,
            ),
        )

    def _tell(self, place: Place[Item], error: OverloadedError) -> None:
        if place.admitted is None:
            self._refuse(place.item, error)
        elif not place.admitted.done():
            place.admitted.set_exception(error)

    def _enter(self, place: Place[Item]) -> None:
        self._lines.count += 1
        self._lines.bytes += place.size
        self._count += 1
        self._places.append(place)

    def _leave(self, place: Place[Item]) -> None:
        place.line = None
        self._count -= 1
        self._lines.left(place)

    def __iter__(self) -> Iterator[Item]:
        return (place.item for place in self._places if place.line is not None)

    def __len__(self) -> int:
        return self._count


class WaitingLines:
    """The common bound of the waiting lines of one process."""

    def __init__(self, system: ActorSystem, config: WaitingLineConfig | None) -> None:
        self.config = config
        """None: no call may wait."""
        self.count = 0
        self.bytes = 0
        self._system = system

    def have_room(self, size: int = 0) -> bool:
        config = self.config
        return config is not None and self.count < config.count_max and self.bytes + size <= config.bytes_max

    def describe(self) -> str:
        if self.config is None:
            return ""
        return f", and {self.count} calls with {self.bytes} bytes wait already (ClusterConfig.waiting_line)"

    def enter(self, message: object) -> None:
        """Count a call that waits for something else than room in a queue, and has a deadline elsewhere."""
        self.count += 1
        self.bytes += held_bytes(message)

    def leave(self, message: object) -> None:
        """Count the end of such a wait."""
        self.count -= 1
        self.bytes = max(0, self.bytes - held_bytes(message))  # it may have been encoded meanwhile

    def now(self) -> float:
        return self._system.now()

    def watch(self, place: Place[Item], until: float) -> None:
        """Refuse the call at this place shortly before `until`, if it still waits then."""
        place.until = until
        at = refusal_time(place.since, until) - 2 * SWEEP_S  # the sweep may be so late
        place.due = self._system.pending.add(place, max(at, place.since))

    def left(self, place: Place[Item]) -> None:
        self.count -= 1
        self.bytes -= place.size
        place.end_deadline()


class Place(Generic[Item]):
    """One call in a line."""

    __slots__ = ("admitted", "due", "item", "line", "since", "size", "until")

    def __init__(
        self, line: WaitingLine[Item], item: Item, size: int, since: float, admitted: asyncio.Future[None] | None
    ) -> None:
        self.line: WaitingLine[Item] | None = line
        """None once the call has left the line."""
        self.item = item
        self.size = size
        self.since = since
        self.until = inf
        self.admitted = admitted
        self.due: Bucket | None = None
        """Waits whose time ends together with that of this one."""

    def end_deadline(self) -> None:
        if self.due is not None:
            self.due.pop(self, None)
            self.due = None

    def expire(self) -> None:
        """Refuse the call, because its time is over."""
        self.due = None
        if self.line is not None:
            self.line.expire(self)

    def fail(self, error: DbgrainsError) -> None:
        """Do nothing: when the system stops, it tells the callers itself."""


def refusal_time(since: float, deadline: float) -> float:
    """Time at which a call that waits `since` then is refused, so that its caller still hears why."""
    return deadline - min(EARLY_MAX_S, EARLY_SHARE * (deadline - since))


def held_bytes(message: object) -> int:
    """Bytes of encoded arguments that a waiting message keeps in memory. Other arguments are still their caller's."""
    try:
        payload = getattr(message, "payload", None)
    except Exception:  # noqa: BLE001  a property of a user's message
        return 0
    return len(payload) if type(payload) is bytes else 0
