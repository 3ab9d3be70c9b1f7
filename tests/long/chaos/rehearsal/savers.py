"""The savers: what happens to which of them, and the requests that make it happen."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

from dbgrains import Cluster, Outcome, RequestError
from tests.long.chaos.rehearsal.savings import Saver
from tests.multiprocess.workflows.workflow_orders import ATTEMPTS

SIZE_STEP = 1000
"""With a multiple of this size, every cohort has the same share."""

TIMEOUT_S = 30.0
NOTICES_PER_BATCH = 100


class Loans(NamedTuple):
    """Savers with a loan, by the event in which it is approved."""

    upgrade: range
    edit: range
    fault: range
    failover: range
    never: range


class Cohorts:
    """The savers' numbers. 0.11.0 stores a grain for each saver, and a run for the first ones: `size` in all."""

    def __init__(self, size: int) -> None:
        self.everyone = range(size * 7 // 10)
        self._runs = size - len(self.everyone)
        self.interest = self._percent(0, 50)
        self.welcome = self._percent(50, 70)
        self.statements = {"old": self._percent(70, 90), "new": self._percent(70, 72), "live": self._percent(71, 73)}
        """By their key. 0.11.0 stores the old ones, and only the live ones outlast the rehearsal."""
        self.old_loans = Loans(*(self._percent(first, first + 2) for first in range(90, 100, 2)))
        self.new_loans = Loans(range(0), *(self._percent(first, first + 1) for first in range(50, 54)))
        """These start on the edited code."""
        self.rollback_loans = self._percent(54, 55)
        """These start on the checkout, and finish on 0.11.0."""
        self.booking = {"deployment": self._percent(100, 110), "migration": self._percent(110, 200)}
        """By the phase of the schema change in which they make bookings. They have no runs."""
        self.repaired = self.everyone[-1]

    def _percent(self, first: int, until: int) -> range:
        return range(self._runs * first // 100, self._runs * until // 100)


class Savers:
    """Sends the savers' requests. A request for many savers is idempotent, and is retried unless its error is final."""

    def __init__(self, cluster: Cluster, *, concurrency: int) -> None:
        self._cluster, self._concurrency = cluster, concurrency
        self.errors: list[str] = []

    async def open(self, numbers: Iterable[int]) -> None:
        await self._each(numbers, lambda saver: saver.open())

    async def welcome(self, numbers: Iterable[int]) -> None:
        await self._each(numbers, lambda saver: saver.welcome.options(key="only")())

    async def schedule_interest(self, numbers: Iterable[int], midnight: float) -> None:
        await self._each(numbers, lambda saver: saver.interest.options(key="only").start(midnight))

    async def apply_for_loans(self, numbers: Iterable[int]) -> None:
        await self._each(numbers, lambda saver: saver.loan.options(key="only").start())

    async def approve_loans(self, numbers: Iterable[int]) -> None:
        await self._each(numbers, lambda saver: saver.loan.options(key="only").run.signal("approval", key="only"))

    async def store_expiring_data(self, numbers: range, key: str) -> None:
        """An idempotency key, an ended run and a topic message for each saver."""
        await self.deposit(numbers, key)
        await self._each(numbers, lambda saver: saver.statement.options(key=key)())
        for first in range(0, len(numbers), NOTICES_PER_BATCH):
            notices = [f"{key} {number}" for number in numbers[first : first + NOTICES_PER_BATCH]]
            await self._cluster.publisher().publish_batch("notices", notices)

    async def deposit(self, numbers: Iterable[int], key: str) -> None:
        await self._each(numbers, lambda saver: saver.book(f"{key} deposit"), key=key)

    async def book(self, number: int, reason: str) -> None:
        """One attempt without a key, so that the audit finds a call that the cluster has applied twice."""
        await self._cluster.grain(Saver, str(number), timeout=TIMEOUT_S).book(reason)

    async def booking_count(self, number: int) -> int:
        return await self._cluster.grain(Saver, str(number), timeout=TIMEOUT_S).booking_count()

    async def _each(
        self, numbers: Iterable[int], request: Callable[[Saver], Awaitable[object]], key: str | None = None
    ) -> None:
        remaining = iter(numbers)

        async def work() -> None:
            for number in remaining:
                saver = self._cluster.grain(Saver, str(number), timeout=TIMEOUT_S, idempotency_key=key)
                await self._retried(request, saver)

        async with asyncio.TaskGroup() as workers:
            for _ in range(self._concurrency):
                workers.create_task(work())

    async def _retried(self, request: Callable[[Saver], Awaitable[object]], saver: Saver) -> object:
        for _ in range(ATTEMPTS - 1):
            try:
                return await request(saver)
            except RequestError as error:
                if not error.retryable and error.outcome is not Outcome.MAY_HAVE_RUN:
                    raise
                self.errors.append(repr(error))
            await asyncio.sleep(0.2)
        return await request(saver)
