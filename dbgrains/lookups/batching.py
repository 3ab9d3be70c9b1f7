"""Many small pieces of work on one event loop: sent together, or done in steps.

`Batcher` joins the requests of one loop iteration into few calls to a database or a peer.
`StopSignal` ends loops that mostly pause.
`AwaitedAdmission` lets a caller await one answer of a `BulkLookup`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from dbgrains.errors import DbgrainsError, OverloadedError, StorageError, StorageUnavailableError
from dbgrains.logger import get_logger
from dbgrains.util.failure_text import failure_fields, summary_of
from dbgrains.util.tasks import TaskSet

if TYPE_CHECKING:
    from dbgrains.interfaces.plugins import Admission

CALLS_MAX: Final = 3
"""Calls of one `Batcher` under way: enough to hide a round trip, few enough to keep batches large."""

ANSWERS_PER_STEP: Final = 64
"""Answers that are passed on before the event loop may do something else: each may start a grain."""


ACTIVATIONS_PER_STEP: Final = 32
"""Activations per step that begin to end, or to start: each may run a turn."""

T = TypeVar("T")

Item = TypeVar("Item")

Answer = TypeVar("Answer")

log = get_logger(__name__)


class Batcher(Generic[Item, Answer]):
    """Collects items, hands them to `perform` in batches, and passes on the answer for each item.

    Items that are added during one iteration of the event loop leave together at its end, at most `batch_max` in a call
    and `CALLS_MAX` calls at a time. While those calls are under way, further items gather. So a slow database gets
    fewer and larger calls without any timer, and a quick one adds no wait.

    `perform` returns one answer per item, in their order, or raises a StorageError that holds for all of them.
    `answered` or `failed` is called exactly once for each item, and must not raise. `name` appears in logs and errors.
    `is_wanted` is asked just before an item is sent that had to wait for earlier calls; an item for which it returns
    False is left out, without an answer.
    """

    def __init__(
        self,
        name: str,
        tasks: TaskSet,
        perform: Callable[[list[Item]], Coroutine[object, object, Sequence[Answer]]],
        answered: Callable[[Item, Answer], None],
        failed: Callable[[Item, StorageError], None],
        *,
        batch_max: int,
        waiting_max: int,
        is_wanted: Callable[[Item], bool] | None = None,
    ) -> None:
        self._name = name
        self._tasks = tasks
        self._perform = perform
        self._answered = answered
        self._failed = failed
        self._batch_max = batch_max
        self._waiting_max = waiting_max
        self._is_wanted = is_wanted
        self._waiting: deque[Item] = deque()
        self._calls = 0
        self._flush_due = False

    def add(self, item: Item) -> None:
        """Send `item` with the next batch. Raises OverloadedError when `waiting_max` items wait already."""
        if len(self._waiting) >= self._waiting_max:
            raise OverloadedError(f"{self._name}: the queue is full: {len(self._waiting)} items wait to be sent")
        self._waiting.append(item)
        if not self._flush_due and self._calls < CALLS_MAX:
            self._flush_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def abandon(self, error: StorageError) -> None:
        """Fail the items that were not sent yet. Calls under way go on."""
        waiting, self._waiting = self._waiting, deque()
        for item in waiting:
            self._failed(item, error)

    def __len__(self) -> int:
        return len(self._waiting)

    def _flush(self, *, has_waited: bool = False) -> None:
        self._flush_due = False
        waiting = self._waiting
        while waiting and self._calls < CALLS_MAX:
            batch = [waiting.popleft() for _ in range(min(len(waiting), self._batch_max))]
            if self._is_wanted is not None and has_waited:
                batch = list(filter(self._is_wanted, batch))
            if batch:
                self._calls += 1
                self._tasks.spawn(self._call(batch), self._name)

    async def _call(self, batch: list[Item]) -> None:
        try:
            answers = await self._perform(batch)
            if len(answers) != len(batch):
                raise RuntimeError(f"{self._name}: {len(answers)} answers to {len(batch)} items")
        except StorageError as error:
            self._fail(batch, error)
        except Exception as error:  # noqa: BLE001 - a defect is logged, and must not leave callers waiting for ever
            log.error("storage call failed in an unexpected way", call=self._name, **failure_fields(error))
            self._fail(batch, StorageUnavailableError(f"{self._name}: {summary_of(error)}"))
        else:
            self._call_ended()
            for number, (item, answer) in enumerate(zip(batch, answers, strict=True), start=1):
                self._answered(item, answer)
                if number % ANSWERS_PER_STEP == 0:
                    await asyncio.sleep(0)

    def _fail(self, batch: list[Item], error: StorageError) -> None:
        self._call_ended()
        for item in batch:
            self._failed(item, error)

    def _call_ended(self) -> None:
        """Send the next batch before the answers of this one are passed on: the storage need not wait for that."""
        self._calls -= 1
        if self._waiting and not self._flush_due:
            self._flush(has_waited=True)


class StopSignal:
    """Ends the slow loops of a lookup, also in the middle of a pause."""

    def __init__(self) -> None:
        self._set = asyncio.Event()

    def set(self) -> None:
        self._set.set()

    async def pause(self, seconds: float) -> bool:
        """Wait, and return whether the loop goes on. Returns False as soon as the signal is set."""
        try:
            async with asyncio.timeout(seconds):
                await self._set.wait()
        except TimeoutError:
            return True
        return False


class AwaitedAdmission:
    """One answer of a `BulkLookup`, for a caller that awaits it."""

    __slots__ = ("answer",)

    def __init__(self) -> None:
        self.answer: asyncio.Future[Admission] = asyncio.get_running_loop().create_future()

    def admitted(self, admission: Admission) -> bool:
        """Give the answer. False when the caller has gone."""
        if self.answer.done():
            return False
        self.answer.set_result(admission)
        return True

    def refused(self, error: DbgrainsError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)

    @property
    def is_waiting(self) -> bool:
        return not self.answer.done()
