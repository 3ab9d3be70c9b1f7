"""DemandQueue: the order in which `pacing` activates the grains that wait."""

import heapq
import itertools


class DemandQueue[T]:
    """Items by identity, those with the highest demand first. Among equals, the first to reach that demand is first.

    When demand rises, the heap gets another entry for the identity. The entries left behind are skipped later.
    """

    __slots__ = ("_arrivals", "_heap", "items")

    def __init__(self) -> None:
        self.items: dict[str, T] = {}
        self._heap: list[tuple[int, int, str]] = []
        self._arrivals = itertools.count()

    def put(self, identity: str, item: T, demand: int) -> None:
        """Add an item, or raise its demand."""
        self.items[identity] = item
        heapq.heappush(self._heap, (-demand, next(self._arrivals), identity))

    def first(self) -> T | None:
        """The item with the highest demand, which stays in the queue. None if the queue is empty."""
        while self._heap:
            _, _, identity = self._heap[0]
            if identity in self.items:
                return self.items[identity]
            heapq.heappop(self._heap)
        return None

    def remove(self, identity: str) -> None:
        del self.items[identity]
