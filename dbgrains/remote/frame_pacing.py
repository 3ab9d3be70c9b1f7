"""Decides how long a `Link` delays requests so that they share a frame."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

WAIT_FACTOR: Final = 4.0
"""Requests are delayed for at most this multiple of the peer's response time."""

_SMOOTHING: Final = 0.25


class FramePacing:
    """An adaptive batching delay, similar to Nagle's algorithm.

    A frame costs each end about 100 µs of CPU, however small it is. Without pacing, a process that calls several peers
    sends ever smaller frames, because the responses in one frame trigger requests to several peers. So while the last
    frame has had no response, the next one is delayed until it is as large. A sequential caller is never delayed: its
    frames all have one request.

    The longest delay is learned by measuring one frame at a time. A peer reads frames in order. If it responds to a
    later frame first, the measured frame's grains are slow, waiting for them is useless, and the limit is halved.
    Otherwise the peer is busy or all its grains are equally slow, which look the same from here. The limit then moves
    towards WAIT_FACTOR times the response time, up to `wait_max_s`.
    """

    __slots__ = ("_after_id", "_limit_s", "_sent_at", "_wait_max_s", "wanted", "watched")

    def __init__(self, wait_max_s: float) -> None:
        self.wanted = 0
        """The next frame is sent without delay once it has this many messages."""
        self.watched: tuple[int, int, float] | None = None
        """The frame being measured: the ID before its first request, its last ID, and when it was sent."""
        self._wait_max_s = wait_max_s
        self._limit_s = wait_max_s
        self._after_id = 0
        self._sent_at = 0.0

    def sent(self, count: int, after_id: int, last_id: int, now: float) -> None:
        """Record a frame of `count` messages, with request IDs above `after_id` and up to `last_id`."""
        self.wanted = count
        self._after_id = after_id
        self._sent_at = now
        if count > 1 and self.watched is None:
            self.watched = (after_id, last_id, now)

    def on_response(self, request_ids: Sequence[int], now: float) -> None:
        """Record responses: at least one, in any order."""
        if max(request_ids) > self._after_id:
            self.wanted = 0
        if self.watched is None:
            return
        after_id, last_id, sent_at = self.watched
        first_id = min([request_id for request_id in request_ids if request_id > after_id], default=None)
        if first_id is None:
            return  # all are responses to frames before the measured one
        self.watched = None
        if first_id <= last_id:
            target_s = min(WAIT_FACTOR * (now - sent_at), self._wait_max_s)
            self._limit_s += _SMOOTHING * (target_s - self._limit_s)
        else:  # a later frame has overtaken the measured one
            self._limit_s /= 2

    def wait_s(self, waiting: int, now: float) -> float:
        """The longest delay for `waiting` queued messages. 0 means send now."""
        return 0.0 if waiting >= self.wanted else max(0.0, self._sent_at + self._limit_s - now)
