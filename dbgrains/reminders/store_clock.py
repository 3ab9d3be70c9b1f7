"""StoreClock: this process's estimate of the reminder store's clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from dbgrains.reminders.schedule import SECOND_US

SET_BACK_US: Final = 2 * SECOND_US
"""A step back of at least this much means that the server's clock was set back."""

TICK_US: Final = 1_000
"""uvloop's clock has millisecond resolution, so it may run ahead by this much between two readings."""


class StoreClock:
    """Extrapolates the server's time with the event loop's clock.

    The estimate is never ahead of the server, because responses take time. A slow response does not set it back, so
    that jobs with the same delay keep their order.
    """

    def __init__(self) -> None:
        self._ahead_us = 0
        """The server's time minus the event loop's time and one tick, as of the latest response."""
        self._least_us = 0
        """The latest time that was returned or received since the server's clock was last set back."""

    @property
    def now_us(self) -> int:
        return max(self._least_us, loop_us() + self._ahead_us)

    def begin_request(self) -> Callable[[int], None]:
        """Call this before a request. Call the returned function with the server's time from the response."""
        return partial(self._on_response, self.now_us)

    def _on_response(self, sent_us: int, server_us: int) -> None:
        was_set_back = sent_us - server_us >= SET_BACK_US
        self._least_us = server_us if was_set_back else max(self.now_us, server_us)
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
