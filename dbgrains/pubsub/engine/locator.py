"""Locator: finds, and if necessary activates, the grains that are subscribed to one topic."""

from collections.abc import Callable
from functools import partial
from typing import Final

from dbgrains.errors import DbgrainsError
from dbgrains.pubsub.messages import LOCAL
lazy from dbgrains.pubsub.engine.cursor import Cursor
lazy from dbgrains.pubsub.engine.cursors import Cursors
lazy from dbgrains.pubsub.engine.log import Log
lazy from dbgrains.pubsub.engine.searches import Searches
lazy from dbgrains.pubsub.runtime import TopicRuntime

SENDING_BYTES_PER_S: Final = 100_000_000


class Locator:
    """Finds the process of each subscribed grain, which also activates the grain, and then releases its cursor for
    delivery.

    `on_not_found` also gets the last message at the start of the search: later ones get a new search.
    """

    def __init__(
        self,
        log: Log,
        cursors: Cursors,
        runtime: TopicRuntime,
        on_not_found: Callable[[Cursor, DbgrainsError, int], None],
    ) -> None:
        self._log, self._cursors, self._runtime, self._on_not_found = log, cursors, runtime, on_not_found
        self._found: list[Cursor] = []
        self._searching = 0

    def locate(self, cursor: Cursor) -> None:
        """Keep a cursor busy until its grain has a location, or the search has failed."""
        if self._runtime.system.registry.get(cursor.local_id) is None:
            self._enqueue(cursor, self._runtime.searches)
        else:
            cursor.location = LOCAL
            self._cursors.release((cursor,))

    def _enqueue(self, cursor: Cursor, queue: Searches) -> None:
        queue.add(partial(self._search, cursor, queue))

    async def _search(self, cursor: Cursor, queue: Searches) -> None:
        """Locate and activate one grain. `queue` calls this when it has a free slot, to limit concurrent activations.

        Searches start in the shared queue, `runtime.searches`. A kind that has reached `max_active` is *full*: each
        activation evicts another of its grains. Its searches move to a queue for that kind, which has fewer slots.
        """
        runtime, log = self._runtime, self._log
        grain = cursor.grain
        # Check only now, because the kind may have become full while this search was queued.
        kind_queue = runtime.searches_of_full_kinds.get(grain.kind, queue)
        if kind_queue is not queue:
            self._enqueue(cursor, kind_queue)
            return
        if not self._is_wanted(cursor):
            return
        timeout_s, last = runtime.config.subscriber_timeout_s, log.last
        self._searching += 1
        try:
            cursor.location = await runtime.find(grain, 2 * timeout_s, None)
        except DbgrainsError as failure:
            if self._is_wanted(cursor):
                self._on_not_found(cursor, failure, last)  # which releases the cursor later
            return
        finally:
            self._searching -= 1
        is_kind_full = queue is not runtime.searches
        if is_kind_full:  # occupy a slot until the grain has its messages, or further activations could evict it first
            cursor.slot = queue.keep_slot(timeout_s)
        self._release_with_others(cursor)

    def _release_with_others(self, cursor: Cursor) -> None:
        """Release a located cursor for delivery, if possible together with others, which then share one delivery.

        It waits for the searches in progress, but no longer than it would take to send each of their grains a copy.
        """
        self._found.append(cursor)
        _, backlog_bytes = self._log.backlog
        wait_s = min(1.0, backlog_bytes * self._searching / SENDING_BYTES_PER_S)
        if wait_s < 0.001:
            self._release_found()
        elif len(self._found) == 1:  # the first one sets the timer for all
            self._runtime.system.loop.call_later(wait_s, self._release_found)

    def _is_wanted(self, cursor: Cursor) -> bool:
        return cursor.is_subscribed and not self._log.is_closed

    def _release_found(self) -> None:
        self._cursors.release(self._found)
        self._found.clear()
