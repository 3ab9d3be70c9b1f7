"""Departure: tracks the persistent topics that a leaving member deactivates with undelivered messages."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol


class _Cursor(Protocol):
    position: int


class Departure:
    def __init__(self) -> None:
        self.has_started = False
        self.opened_late: set[str] = set()
        """Persistent topics that were activated here during the shutdown."""
        self._lagging: dict[tuple[str, str], tuple[_Cursor, int]] = {}
        """By topic and subscriber: the cursor, and the last message that it should reach."""

    def record_lag(self, topic: str, cursors: Mapping[str, _Cursor], last: int) -> None:
        """Remember the subscribers of a persistent topic that have not reached message `last`."""
        if not self.has_started:
            return
        for key, cursor in cursors.items():
            if cursor.position < last or (topic, key) in self._lagging:
                self._lagging[topic, key] = cursor, last

    def unfinished_topics(self) -> set[str]:
        """The topics whose recorded subscribers have not caught up since."""
        return {topic for (topic, _), (cursor, last) in self._lagging.items() if cursor.position < last}
