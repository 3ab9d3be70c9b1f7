"""StoreClock: the time on the clock of the server that keeps reminders, as this process knows it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from dbgrains.reminders.schedule import SECOND_US

SET_BACK_US: Final = 2 * SECOND_US
"""Difference from which the server's clock counts as set back."""

TICK_US: Final = 1_000
"""The clock of uvloop has whole milliseconds. So it may run ahead by this much between two readings."""


class StoreClock:
    """Between two answers of the server it runs with the clock of the event loop. It is never ahead of the server,
    because answers take time. A late answer doesn't set it back: calls with the same delay must keep their order."""

    def __init__(self) -> None:
        self._ahead_us = 0
        """Time on the server's clock less that of the event loop and one tick, as of the latest answer."""
        self._least_us = 0
        """The latest time that this clock or the server has shown, since the server's clock was last set back."""

    @property
    def now_us(self) -> int:
        return max(self._least_us, loop_us() + self._ahead_us)

    def begin_request(self) -> Callable[[int], None]:
        """Call this before a request. Returns a function: call that with the time in the server's answer."""
        return partial(self._note_answer, self.now_us)

    def _note_answer(self, asked_us: int, server_us: int) -> None:
        self._least_us = max(self.now_us, server_us) if asked_us - server_us < SET_BACK_US else server_us
        self._ahead_us = server_us - loop_us() - TICK_US


class SetBackDetector:
    """Notices that the server's clock was set back. One late response proves nothing, so it takes two in a row."""

    def __init__(self) -> None:
        self._ahead_us: int | None = None
        """The server's time minus that of the event loop, as of the last response that was not suspect."""
        self._is_suspect = False

    def was_set_back(self, server_us: int) -> bool:
        ahead_us = server_us - loop_us()
        is_behind = self._ahead_us is not None and ahead_us < self._ahead_us - SET_BACK_US
        if is_behind and not self._is_suspect:
            self._is_suspect = True
            return False
        self._ahead_us, self._is_suspect = ahead_us, False
        return is_behind


def loop_us() -> int:
    return round(asyncio.get_running_loop().time() * SECOND_US)
