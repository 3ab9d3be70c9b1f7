"""StoreClock: this process's estimate of the reminder store's clock."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from dbgrains.jobs.reminders.schedule import SECOND_US

SET_BACK_US: Final = 2 * SECOND_US
"""A step back of at least this much means that the server's clock was set back."""

TICK_US: Final = 1_000
"""uvloop's clock has millisecond resolution, so it may run ahead by this much between two readings."""


FRESH_US: Final = 10 * SECOND_US
"""Time after a server's latest response for which `latest_us` extrapolates its clock."""

DRIFT: Final = 0.001
"""The fraction by which a server's clock may run faster than the event loop's. NTP slews by at most half of this."""


@dataclass(slots=True)
class _Reading:
    """The response that bounds a server's clock most tightly from above. Its clock was read after `sent_us`."""

    server_us: int
    sent_us: int
    """On the event loop's clock, like `confirmed_us`."""
    confirmed_us: int
    """The time of the latest response that has agreed with this one."""
    returned_us: int = 0
    """The latest result of `latest_us`."""

    def limit_us(self, now_us: int) -> int:
        return self.server_us + round((now_us - self.sent_us) * (1 + DRIFT)) + TICK_US


class StoreClock:
    """Extrapolates the server's time with the event loop's clock.

    A server reads its clock between a request and its response. So `now_us`, which counts from the response, is never
    ahead of the server, and shows that a time has passed. `latest_us` counts from the request, is never behind, and is
    the start of a delay. Neither decreases unless the server's clock is set back, so that jobs keep their order.
    """

    def __init__(self) -> None:
        self._ahead_us = 0
        """The server's time minus the event loop's time and one tick, as of the latest response."""
        self._least_us = 0
        """The latest time that was returned or received since the server's clock was last set back."""
        self._readings: dict[int, _Reading] = {}
        """By shard."""

    @property
    def now_us(self) -> int:
        return max(self._least_us, loop_us() + self._ahead_us)

    def latest_us(self, shard: int = 0) -> int | None:
        """None if the shard's server has not responded recently."""
        reading, now_us = self._readings.get(shard), loop_us()
        if reading is None or now_us - reading.confirmed_us > FRESH_US:
            return None
        reading.returned_us = max(reading.returned_us, reading.limit_us(now_us))
        return reading.returned_us

    def begin_request(self, shard: int = 0) -> Callable[[int], None]:
        """Call this before a request. Call the returned function with the server's time from the response."""
        return partial(self._on_response, shard, loop_us(), self.now_us)

    def _on_response(self, shard: int, sent_us: int, expected_us: int, server_us: int) -> None:
        now_us = loop_us()
        was_set_back = expected_us - server_us >= SET_BACK_US
        self._least_us = server_us if was_set_back else max(self.now_us, server_us)
        self._ahead_us = server_us - now_us - TICK_US

        new, known = _Reading(server_us, sent_us, now_us), self._readings.get(shard)
        if known is not None and server_us <= known.limit_us(now_us) <= new.limit_us(now_us):
            known.confirmed_us = now_us
            return
        if known is not None and not was_set_back:
            new.returned_us = known.returned_us
        self._readings[shard] = new


class SetBackDetector:
    """Notices that the server's clock was set back. A late response is not mistaken for that."""

    def __init__(self) -> None:
        self._ahead_us: int | None = None
        """The least that the server's clock was ahead of the event loop's, as of the latest response."""

    def was_set_back(self, sent_us: int, server_us: int) -> bool:
        """`sent_us` is the `loop_us` of the request, before which the server cannot have read its clock."""
        before_us, self._ahead_us = self._ahead_us, server_us - loop_us()
        return before_us is not None and server_us - sent_us < before_us - SET_BACK_US


def loop_us() -> int:
    return round(asyncio.get_running_loop().time() * SECOND_US)
