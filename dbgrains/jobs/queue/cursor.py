"""QueueCursor: how far a queue has been read, and which entries were skipped. No I/O.

Entries belong to *lanes*, normally one per receiving grain. A lane has a limit of calls in flight, so that a slow grain
blocks no other. When a lane is full, the cursor skips its entries, and remembers the first. When half of the lane's
calls have ended, the cursor rewinds to that entry. It rereads until the lane is full again, and then jumps forward.
An entry whose lane has a parent needs capacity in both.
"""

from __future__ import annotations

from typing import NamedTuple

from dbgrains.jobs.queue.store import Place


class Lane(NamedTuple):
    name: object
    limit: int
    parent: Lane | None = None

    def with_parent(self) -> tuple[Lane, ...]:
        return (self,) if self.parent is None else (self, self.parent)


class QueueCursor:
    """The read position in a queue. Each entry belongs to a *lane*, normally one per receiving grain, which limits its
    calls in flight. The cursor skips the entries of a full lane, and *rewinds* to them when calls have ended.
    """

    def __init__(self) -> None:
        self.place = Place()
        """The next page starts here."""
        self._in_flight: dict[Lane, int] = {}
        self._skipped: dict[Lane, int] = {}
        """The time of the first skipped entry of each full lane."""
        self._before_rewind: Place | None = None
        """The position before a rewind. None while the cursor is not rewound."""
        self._rewinding_lanes: set[Lane] = set()
        """The lanes that still need the current rewind. When none is left, the cursor jumps to `_before_rewind`."""

    def admit(self, lane: Lane, at_us: int) -> bool:
        """Count a call in `lane`. Returns False, and skips the entry, if the lane is full or has skipped entries."""
        lanes = lane.with_parent()
        for one in lanes:
            if one in self._skipped or self._in_flight.get(one, 0) >= one.limit:
                # Later entries of the lane are skipped too until it rewinds, so that none overtakes this one.
                self._skipped[one] = min(at_us, self._skipped.get(one, at_us))
                # `one` is `lane` or its parent. Neither can use the rest of a running rewind, which may then end early.
                self._rewinding_lanes -= {one, lane}
                return False
        for one in lanes:
            self._in_flight[one] = self._in_flight.get(one, 0) + 1
        return True

    def release(self, lane: Lane) -> None:
        """Count the end of a call in `lane`."""
        for one in lane.with_parent():
            count = self._in_flight.pop(one) - 1
            if count:
                self._in_flight[one] = count
            if count <= one.limit // 2 and one in self._skipped:
                self.rewind(self._skipped.pop(one), one)

    def has_skipped(self, lane: Lane) -> bool:
        return lane in self._skipped or lane.parent in self._skipped

    def advance(self, place: Place) -> bool:
        """Move past an entry. Returns False if the cursor has jumped ahead instead, so that the page is obsolete."""
        self.place = place
        if self._before_rewind is None:  # no rewind is in progress
            return True
        if place.at_us > self._before_rewind.at_us:  # the rewind has caught up, and new entries follow
            self._before_rewind = None
            self._rewinding_lanes.clear()
        elif not self._rewinding_lanes:  # those lanes are full again, so rereading further would only skip entries
            self.place, self._before_rewind = self._before_rewind, None
            return False
        return True

    def rewind(self, at_us: int, lane: Lane) -> None:
        """Reread the queue from `at_us`, for as long as `lane` admits entries."""
        if at_us <= self.place.at_us:
            self._before_rewind = self._before_rewind or self.place
            self.place = Place(at_us)
        # The lane may also join a rewind that another lane has started.
        if self._before_rewind is not None and at_us <= self._before_rewind.at_us:
            self._rewinding_lanes.add(lane)

    def reset(self) -> None:
        """Reread the whole queue."""
        self.place, self._before_rewind = Place(), None
        self._rewinding_lanes.clear()
