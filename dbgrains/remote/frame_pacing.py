"""Decides how long a `Link` delays requests so that they share a frame."""

from collections.abc import Sequence
from typing import Final

WAIT_FACTOR: Final = 4.0
"""Requests are delayed for at most this multiple of the peer's response time."""

_SMOOTHING: Final = 0.25


class FramePacing:
    """An adaptive batching delay, similar to Nagle's algorithm. While the last frame has had no response, the next one
    waits until it is as large (`target_count`), but at most `_limit_s`. That limit is learned from the response time of
    one frame at a time (`measured`). Request IDs increase, so each frame is a range of IDs.

    A frame costs each end about 100 µs of CPU, however small it is. Without pacing, a process that calls several peers
    sends ever smaller frames, because the responses in one frame trigger requests to several peers. A sequential caller
    is never delayed: its frames all have one request.

    A peer reads frames in order. If it responds to a later frame before the measured one, the measured frame's grains
    are slow, waiting for them is useless, and the limit is halved. Otherwise the peer is busy or all its grains are
    equally slow, which look the same from here. The limit then moves towards WAIT_FACTOR times the response time, up
    to `wait_max_s`.
    """

    __slots__ = ("_id_before_last_frame", "_limit_s", "_sent_at", "_wait_max_s", "measured", "target_count")

    def __init__(self, wait_max_s: float) -> None:
        self.target_count = 0
        """The next frame is sent without delay once it has this many messages."""
        self.measured: tuple[int, int, float] | None = None
        """The frame being measured: the ID before its first request, its last ID, and when it was sent."""
        self._wait_max_s = wait_max_s
        self._limit_s = wait_max_s
        self._id_before_last_frame = 0
        self._sent_at = 0.0

    def sent(self, count: int, after_id: int, last_id: int, now: float) -> None:
        """Record a frame of `count` messages, with request IDs above `after_id` and up to `last_id`."""
        self.target_count = count
        self._id_before_last_frame = after_id
        self._sent_at = now
        if count > 1 and self.measured is None:
            self.measured = (after_id, last_id, now)

    def on_response(self, request_ids: Sequence[int], now: float) -> None:
        """End the delay if the last frame has a response, and adapt the limit if the measured frame or a later one has.

        `request_ids` are the requests that got responses: at least one, in any order.
        """
        if max(request_ids) > self._id_before_last_frame:
            self.target_count = 0
        if self.measured is None:
            return
        after_id, last_id, sent_at = self.measured
        first_id = min([request_id for request_id in request_ids if request_id > after_id], default=None)
        if first_id is None:
            return  # all are responses to frames before the measured one
        self.measured = None
        if first_id <= last_id:  # a response to the measured frame: move the limit towards a multiple of its time
            target_s = min(WAIT_FACTOR * (now - sent_at), self._wait_max_s)
            self._limit_s += _SMOOTHING * (target_s - self._limit_s)
        else:  # a later frame has overtaken the measured one, whose grains are too slow to wait for
            self._limit_s /= 2

    def wait_s(self, waiting: int, now: float) -> float:
        """The longest delay for `waiting` queued messages. 0 means send now."""
        return 0.0 if waiting >= self.target_count else max(0.0, self._sent_at + self._limit_s - now)
