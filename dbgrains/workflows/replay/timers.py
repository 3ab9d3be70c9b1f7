"""Timers: the clock fires them for a new input, and the journal fires them in a replay.

So a duration matters only while its timer is pending. Timers have no names, so `Fired` describes one well enough to
find it again in changed code.
"""

import asyncio
import heapq
import itertools
from collections import defaultdict
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final

from dbgrains.workflows.records import Fired
from dbgrains.workflows.replay import cpython
from dbgrains.workflows.replay.matching import MismatchError

BACKOFF: Final = "backoff"
"""The kind of the timer between two attempts of a step. Journals store kinds, so they must never change."""


def timeout_of_signal(name: str) -> str:
    """The kind of the timer of a `workflow.wait`."""
    return f"timeout of {name!r}"


def calling_function() -> str:
    """The name of the application's function that is running, or that has created the current task."""
    # A plain `asyncio.Task` has no `created_in`.
    return cpython.application_function() or getattr(asyncio.current_task(), "created_in", "")


@dataclass(slots=True, eq=False)
class _Timer:
    handle: asyncio.TimerHandle
    place: tuple[str, str]
    due_us: int


@dataclass(slots=True)
class _Peers:
    """The pending timers of one place, oldest first."""

    timers: list[_Timer] = field(default_factory=list)
    checksum: int = 0
    """The sum of the due times' hashes. Round durations often have equal sums without the hash."""
    has_new_durations: bool = False
    """Set once the journal has shown other due times. If the remaining ones match it later, that is by chance."""

    def add(self, timer: _Timer) -> None:
        self.timers.append(timer)
        self.checksum += _hash_of(timer.due_us)

    def remove(self, timer: _Timer) -> None:
        self.timers.remove(timer)
        self.checksum -= _hash_of(timer.due_us)
        if not self.timers:
            self.has_new_durations = False


def _hash_of(due_us: int) -> int:
    return int.from_bytes(blake2b(b"%d" % due_us, digest_size=4).digest())


class Timers:
    """The pending timers of a run. Timers have no names, so the journal describes one that has fired by its due time
    and its position among its *peers*: the pending timers of the same kind that the same function has set.

    A removed timer stays in the heap until it reaches the top.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, _Timer]] = []
        self._numbers = itertools.count()
        self._pending: dict[int, _Timer] = {}
        """By the `id` of the handle."""
        self._peers: defaultdict[tuple[str, str], _Peers] = defaultdict(_Peers)

    @property
    def next_us(self) -> int | None:
        while self._heap and id(self._heap[0][2].handle) not in self._pending:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def add(self, handle: asyncio.TimerHandle, due_us: int, kind: str) -> None:
        timer = self._pending[id(handle)] = _Timer(handle, (kind, calling_function()), due_us)
        heapq.heappush(self._heap, (due_us, next(self._numbers), timer))
        self._peers[timer.place].add(timer)

    def remove(self, handle: asyncio.TimerHandle) -> None:
        if (timer := self._pending.pop(id(handle), None)) is not None:
            self._peers[timer.place].remove(timer)

    def take_due(self, now_us: int) -> tuple[asyncio.TimerHandle, Fired] | None:
        if (next_us := self.next_us) is None or next_us > now_us:
            return None
        timer = self._heap[0][2]
        fired = self._describe(timer)
        self.remove(timer.handle)
        return timer.handle, fired

    def take(self, fired: Fired) -> asyncio.TimerHandle:
        """The timer that the journal describes, whether or not it is due. Raises MismatchError."""
        is_unchanged = self.next_us is not None and self._describe(self._heap[0][2]) == fired
        timer = self._heap[0][2] if is_unchanged else self._find(fired)
        self.remove(timer.handle)
        return timer.handle

    def _describe(self, timer: _Timer) -> Fired:
        peers = self._peers[timer.place]
        return Fired(*timer.place, timer.due_us, peers.timers.index(timer), len(peers.timers), peers.checksum)

    def _find(self, fired: Fired) -> _Timer:
        """Identify a recorded timer in edited code. Raises MismatchError if that is ambiguous.

        `fired` has the number of its peers and a checksum of their due times, which show what was edited:

        * Same number and times: the timers were at most reordered. Match by due time.
        * Same number, other times: `sleep(60)` has become `sleep(30)`, for example. Match by position.
        * Another number: a timer was added or removed, so positions have shifted. Match by due time.
        """
        peers = self._peers[fired.kind, fired.function]
        same_time = [timer for timer in peers.timers if timer.due_us == fired.due_us]
        if len(peers.timers) == fired.peers:
            # Once a duration has differed, keep matching by position: equal due times would be a coincidence.
            peers.has_new_durations |= not same_time or peers.checksum != fired.checksum
            return peers.timers[fired.position] if peers.has_new_durations else same_time[0]

        if not same_time:  # its function may have been renamed, or one kind of timeout replaced by another
            # So search all timers, but never take a sleep for a timeout or the reverse. `place` is (kind, function).
            alike = (
                timer for timer in self._pending.values() if (timer.place[0] == "sleep") == (fired.kind == "sleep")
            )
            same_time = [timer for timer in alike if timer.due_us == fired.due_us]
        may_pick_added_timer = len(peers.timers) > fired.peers and len(same_time) > 1
        if same_time and not may_pick_added_timer:
            return same_time[0]
        raise MismatchError(
            f"the code has changed: a {fired.kind} in `{fired.function}` has expired, but the code has other timers "
            "there. Restore the old code, or put the change under `if workflow.patched(...)`"
        )
