"""Numbers the calls of a transactional `on_receive` that one topic message causes.

Usually there is one call. But a subclass can make several, each of which commits by itself:

    async def on_receive(self, order):
        for item in order.items:
            await super().on_receive(item)  # a @transaction

If the second call fails and the order is redelivered, the first must be skipped and the second must run. So
`message_dedup` records a call's number together with the message's position.
"""

from contextlib import suppress
from typing import NamedTuple

from dbgrains.model.headers import TOPIC_HEADER
lazy from dbgrains.actor.process import Headers


class MessageCall(NamedTuple):
    """One handler call for a message. Numbers start at 1."""

    number: int
    arguments: object


class _CallsOfDelivery:
    """The handler calls so far for one delivery of one message."""

    __slots__ = ("count", "failed", "headers")

    def __init__(self, headers: Headers) -> None:
        self.headers = headers
        """Identifies the delivery, with `is`: a redelivery may have equal headers, but in a new object."""
        self.count = 0
        self.failed: dict[int, MessageCall] | None = None
        """The calls that have failed and were not retried yet, by number."""

    def add(self, arguments: object) -> MessageCall:
        """Number a call. One with the arguments of a failed call is its retry, and gets the same number.

        Otherwise a retry would shift the numbers of all later calls, and they would not match in a redelivery.
        """
        if self.failed:
            for call in self.failed.values():
                if _are_equal(call.arguments, arguments):
                    return self.failed.pop(call.number)
        self.count += 1
        return MessageCall(self.count, arguments)


class CallNumbers:
    """Numbers the handler calls of one grain, starting again at 1 with each delivery of a message."""

    __slots__ = ("_current", "_set_aside", "_topics_max")

    def __init__(self, topics_max: int) -> None:
        self._topics_max = topics_max
        self._current: _CallsOfDelivery | None = None
        """The delivery that made the latest call. Turns of `on_receive` never overlap, so only one is current."""
        self._set_aside: dict[str | None, _CallsOfDelivery] = {}
        """The latest delivery of each other topic, least recently used first."""

    def next_call(self, headers: Headers, arguments: object) -> MessageCall:
        """Number a call for the message that was delivered with `headers`."""
        if self._current is None or self._current.headers is not headers:
            self._current = self._switch_to(headers)
        return self._current.add(arguments)

    def record_failed(self, call: MessageCall) -> None:
        """Remember a call that was rolled back, so that its retry gets the same number."""
        if self._current is not None:
            self._current.failed = (self._current.failed or {}) | {call.number: call}

    def _switch_to(self, headers: Headers) -> _CallsOfDelivery:
        """Set the current delivery aside, and return the calls of the one with `headers`.

        A handler may continue its message in a callback, after messages of other topics were handled. Its count must
        then go on: a second call number 1 would be skipped as a duplicate.
        """
        if self._current is not None:
            self._set_aside[self._current.headers.get(TOPIC_HEADER)] = self._current
        earlier = self._set_aside.pop(headers.get(TOPIC_HEADER), None)
        if not self._set_aside:
            self._set_aside.clear()  # frees the table, so that the subscriber of a single topic stays small
        elif len(self._set_aside) > self._topics_max:
            least_recently_used = next(iter(self._set_aside))
            del self._set_aside[least_recently_used]
        if earlier is not None and earlier.headers is headers:  # a redelivery has a new object, even if it is equal
            return earlier
        return _CallsOfDelivery(headers)


def _are_equal(one: object, other: object) -> bool:
    with suppress(Exception):  # comparing arguments that contain NumPy arrays raises, for example
        return one == other
    return False
