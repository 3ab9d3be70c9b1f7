"""CursorHistory: how far back a topic's cursors must go if its database has lost writes.

A subscriber saves its state, and the topic then stores its cursor. So a cursor that survives a failover is never ahead
of that state. But a topic learns of the failover late, and may by then have overwritten the surviving cursor with the
one from its memory. It therefore reads the cursors before it overwrites one, and remembers those that it may have to
return to:

    the cursor is older than was confirmed     writes were lost
    its write has failed or was slow           it may cover messages whose handling was lost just before
    it was written just before the signal      the same, after a failover that was too quick to cause an error
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from math import inf
from typing import Final

from dbgrains.pubsub.rules import Position

FEW_CURSORS: Final = 1_000
"""With more cursors, only the first overwrite after a pause or an error reads them all."""

PAUSE_S: Final = 0.5
"""A write or a pause that takes longer may have spanned a failover."""

SIGNAL_DELAY_S: Final = 3
"""The usual upper limit of the time from a failover to its signal."""

DOUBT_S: Final = 30.0
"""An outage has lost nothing if no signal follows it within this time."""


class CursorHistory:
    """Remembers earlier values of a topic's stored cursors, to rewind them if the database turns out to have lost
    writes in a failover. A cursor is *in doubt* if it may have passed messages whose effects were lost, and then has
    an earlier position to rewind to."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._confirmed: dict[str, Position] = {}
        self._confirmed_at = self._doubted_at = -inf
        self._rewind_to: dict[str, Position] = {}
        """The position to return to, for each cursor in doubt."""
        self._overwritten_by_second: dict[int, dict[str, Position]] = {}
        """For each recent second, the cursors that were overwritten in it, as they were at its start."""
        self.has_lost = False

    def needs_comparison(self, positions: Mapping[str, Position | None]) -> bool:
        """True if the stored cursors must be read before these are written."""
        may_have_missed_failover = len(self._confirmed) <= FEW_CURSORS or self._now() - self._confirmed_at > PAUSE_S
        return may_have_missed_failover and self._overwrites(positions)

    def _overwrites(self, positions: Mapping[str, Position | None]) -> bool:
        """A new or deleted cursor needs no rewind. Any other may hide a lost write, even at its confirmed position."""
        return any(position is not None and key in self._confirmed for key, position in positions.items())

    def confirm(self, positions: Mapping[str, Position | None], started_at: float) -> None:
        """Record a successful write of cursors, whose first attempt began at `started_at`. None deletes a cursor.

        The overwritten values are remembered for a few seconds, because a failover is only noticed after a delay.
        """
        now = self._now()
        if now - started_at > PAUSE_S:  # such a slow write may have spanned a failover
            self.mark_in_doubt(positions)
        if not self._confirmed or self._overwrites(positions):  # only a write that was compared ends a pause
            self._confirmed_at = now
        self._expire()
        overwritten = self._overwritten_by_second.setdefault(int(now), {})
        for key, position in positions.items():
            if position is None:  # a rewind must not bring a deleted cursor back
                self._confirmed.pop(key, None)
                for earlier in (self._rewind_to, *self._overwritten_by_second.values()):
                    earlier.pop(key, None)
            else:
                if key in self._confirmed:
                    overwritten.setdefault(key, self._confirmed[key])  # the oldest value in this second
                self._confirmed[key] = position

    def mark_in_doubt(self, keys: Iterable[str]) -> None:
        """Record that the progress of these cursors since their last write may be lost."""
        self._expire()
        self._confirmed_at, self._doubted_at = -inf, self._now()
        self._rewind_to = {key: self._confirmed[key] for key in keys if key in self._confirmed} | self._rewind_to

    def mark_recent_in_doubt(self) -> None:
        """Record that the latest writes may have come after a failover."""
        self._expire()
        for overwritten in self._overwritten_by_second.values():
            self._rewind_at_least_to(overwritten)

    def detect_lost_writes(self, stored: Mapping[str, Position]) -> bool:
        """Record the cursors that the store has. Returns whether one is older than was confirmed."""
        self._expire()
        older = {key: position for key, position in stored.items() if position < self._confirmed.get(key, position)}
        self._rewind_at_least_to(older)
        self.has_lost |= bool(older)
        return bool(older)

    def in_doubt(self, keys: Iterable[str]) -> set[str]:
        return self._rewind_to.keys() & keys

    def corrections(self, at_least_once: Collection[str]) -> dict[str, Position]:
        """The cursors to store after possible data loss. Those that are not `at_least_once` must never go back."""
        return {
            key: position if key in at_least_once else self._confirmed[key]
            for key, position in self._rewind_to.items()
            if key in at_least_once or self.has_lost
        }

    def _rewind_at_least_to(self, positions: Mapping[str, Position]) -> None:
        for key, position in positions.items():
            self._rewind_to[key] = min(position, self._rewind_to.get(key, position))

    def _expire(self) -> None:
        oldest = int(self._now()) - SIGNAL_DELAY_S
        self._overwritten_by_second = {
            second: overwritten for second, overwritten in self._overwritten_by_second.items() if second >= oldest
        }
        if not self.has_lost and self._now() - self._doubted_at > DOUBT_S:
            self._rewind_to.clear()
