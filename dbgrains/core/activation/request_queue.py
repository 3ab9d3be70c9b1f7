"""The queue for requests that cannot be delivered yet, and the limit that such queues share.

A request is parked while its grain is being located, activated or migrated, and while this process rejoins the cluster.
A queue only orders and counts its requests. Each request times out at its own deadline, and its owner then removes it.
"""

from collections.abc import Iterator

from dbgrains.actor.mailbox.backpressure import held_bytes
from dbgrains.errors import OverloadedError
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.config import ClusterConfig


class QueueLimit:
    """The combined size of all queues that wait for the same kind of event, and its limit.

    Parked requests count against the limit of the process's wait queues (`waiting_line`). Without wait queues, the
    limit is `parked_requests_max`.
    """

    __slots__ = ("_count_max", "_lines", "_reason", "count")

    def __init__(self, system: ActorSystem, config: ClusterConfig, reason: str) -> None:
        """`reason` completes the error message "12 requests wait ..."."""
        self.count = 0
        self._lines = system.waiting_lines
        self._count_max = config.parked_requests_max if config.waiting_line is None else None
        self._reason = reason

    def add(self, size: int) -> None:
        self.count += 1
        self._lines.enter(size)

    def remove(self, size: int) -> None:
        self.count -= 1
        self._lines.leave(size)

    def rejection(self, kind: str, identity: str) -> OverloadedError | None:
        """The error for a new request to this grain if the limit is reached, otherwise None."""
        if self._count_max is None:
            if self._lines.have_capacity():
                return None
            limit = self._lines.describe()
        else:
            if self.count < self._count_max:
                return None
            limit = " (parked_requests_max)"
        return OverloadedError(
            f"{self.count} requests wait {self._reason}{limit}; {kind}/{identity:.80} was not called", is_final=True
        )


class RequestQueue[T]:
    """A FIFO queue with constant-time removal. Requests are compared by identity, so they need not be hashable.

    `add` does not enforce the limit, because a request that was accepted once must not be rejected when it is queued
    again. Check `QueueLimit.rejection` before adding a new request.
    """

    __slots__ = ("_entries", "limit")

    def __init__(self, limit: QueueLimit) -> None:
        self.limit = limit
        self._entries: dict[int, tuple[T, int]] = {}
        """By `id`: the request, and the size of its message when it was queued."""

    def add(self, request: T, message: object) -> None:
        """Append `request` unless it is already queued. The size of `message` counts against the limit."""
        key = id(request)
        if key not in self._entries:
            size = held_bytes(message)
            self._entries[key] = request, size
            self.limit.add(size)

    def remove(self, request: T) -> bool:
        """Remove `request`, and return whether it was queued."""
        entry = self._entries.pop(id(request), None)
        if entry is not None:
            self.limit.remove(entry[1])
        return entry is not None

    def take_all(self) -> list[T]:
        """Empty the queue, and return its requests in order."""
        entries, self._entries = self._entries.values(), {}
        requests = []
        for request, size in entries:
            self.limit.remove(size)
            requests.append(request)
        return requests

    def __iter__(self) -> Iterator[T]:
        return (request for request, _ in self._entries.values())

    def __bool__(self) -> bool:
        return bool(self._entries)

    def __len__(self) -> int:
        return len(self._entries)
