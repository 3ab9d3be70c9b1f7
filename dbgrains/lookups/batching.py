"""Combines the requests of one event-loop iteration into a few calls to a database or peer."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Final

from dbgrains.concurrency.tasks import TaskSet
from dbgrains.errors import DbgrainsError, OverloadedError, StorageError, StorageUnavailableError
from dbgrains.errors.failure_text import failure_fields, summary_of
from dbgrains.logs.logger import get_logger
lazy from dbgrains.interfaces.plugins import Admission

CALLS_MAX: Final = 3
"""Concurrent calls per `Batcher`: enough to hide latency, few enough to keep batches large."""

RESPONSES_PER_STEP: Final = 64
"""Results delivered per event-loop iteration. Each may activate a grain."""


log = get_logger(__name__)


class Batcher[Item, Response]:
    """Collects items, passes them to `perform` in batches, and delivers a result for each item.

    Items added during one event-loop iteration are sent together, in at most `CALLS_MAX` concurrent calls of up to
    `batch_max` items. Further items queue while those calls are in flight. A slow database therefore gets fewer, larger
    calls, and a fast one sees no added delay.

    `perform` returns one result per item, in order, or raises a StorageError for the whole batch. Either `on_response`
    or `failed` is called once per item, and must not raise. An item that had to queue behind earlier calls is dropped
    without a callback if `is_wanted` returns False. `name` appears in logs and errors.
    """

    def __init__(
        self,
        name: str,
        tasks: TaskSet,
        perform: Callable[[list[Item]], Coroutine[object, object, Sequence[Response]]],
        on_response: Callable[[Item, Response], None],
        failed: Callable[[Item, StorageError], None],
        *,
        batch_max: int,
        waiting_max: int,
        is_wanted: Callable[[Item], bool] | None = None,
    ) -> None:
        self._name = name
        self._tasks = tasks
        self._perform = perform
        self._on_response = on_response
        self._failed = failed
        self._batch_max = batch_max
        self._waiting_max = waiting_max
        self._is_wanted = is_wanted
        self._waiting: deque[Item] = deque()
        self._calls_in_flight = 0
        self._is_flush_scheduled = False

    def add(self, item: Item) -> None:
        """Queue `item` for the next batch. Raises OverloadedError if `waiting_max` items are already queued."""
        if len(self._waiting) >= self._waiting_max:
            raise OverloadedError(f"{self._name}: the queue is full: {len(self._waiting)} items wait to be sent")
        self._waiting.append(item)
        if not self._is_flush_scheduled and self._calls_in_flight < CALLS_MAX:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def abandon(self, error: StorageError) -> None:
        """Fail all queued items. Calls in flight are unaffected."""
        waiting, self._waiting = self._waiting, deque()
        for item in waiting:
            self._failed(item, error)

    def __len__(self) -> int:
        return len(self._waiting)

    def _flush(self, *, has_waited: bool = False) -> None:
        """Send queued items until `CALLS_MAX` calls are in flight.

        `has_waited` means that the items queued behind earlier calls, so their callers may have given up since.
        """
        self._is_flush_scheduled = False
        waiting = self._waiting
        while waiting and self._calls_in_flight < CALLS_MAX:
            batch_size = min(len(waiting), self._batch_max)
            batch = [waiting.popleft() for _ in range(batch_size)]
            if self._is_wanted is not None and has_waited:
                batch = list(filter(self._is_wanted, batch))
            if batch:
                self._calls_in_flight += 1
                self._tasks.spawn(self._call(batch), self._name)

    async def _call(self, batch: list[Item]) -> None:
        try:
            responses = await self._perform(batch)
            if len(responses) != len(batch):
                raise RuntimeError(f"{self._name}: {len(responses)} answers to {len(batch)} items")
        except StorageError as error:
            self._fail(batch, error)
        except Exception as error:  # noqa: BLE001 - a bug must not leave callers waiting forever
            log.error("storage call failed in an unexpected way", call=self._name, **failure_fields(error))
            self._fail(batch, StorageUnavailableError(f"{self._name}: {summary_of(error)}"))
        else:
            self._call_ended()
            for number, (item, response) in enumerate(zip(batch, responses, strict=True), start=1):
                self._on_response(item, response)
                if number % RESPONSES_PER_STEP == 0:
                    await asyncio.sleep(0)

    def _fail(self, batch: list[Item], error: StorageError) -> None:
        self._call_ended()
        for item in batch:
            self._failed(item, error)

    def _call_ended(self) -> None:
        """Send the next batch before delivering this batch's results, so that the database stays busy."""
        self._calls_in_flight -= 1
        if self._waiting and not self._is_flush_scheduled:
            self._flush(has_waited=True)


class AwaitedAdmission:
    """Adapts the callbacks of a `BulkLookup` to a future."""

    __slots__ = ("response",)

    def __init__(self) -> None:
        self.response: asyncio.Future[Admission] = asyncio.get_running_loop().create_future()

    def admitted(self, admission: Admission) -> bool:
        """Deliver the result. Returns False if the caller was cancelled."""
        if self.response.done():
            return False
        self.response.set_result(admission)
        return True

    def refused(self, error: DbgrainsError) -> None:
        if not self.response.done():
            self.response.set_exception(error)

    @property
    def is_waiting(self) -> bool:
        return not self.response.done()
