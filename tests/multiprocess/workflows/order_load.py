"""Code shared by the workloads of `make workflows`."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from dbgrains import Cluster, DbgrainsError

T = TypeVar("T")

CONCURRENCY: Final = 32
ATTEMPTS: Final = 600


class Load(ABC):
    def __init__(self, client: Cluster, count: int) -> None:
        self.requests = 0
        self._client, self._count = client, count

    @abstractmethod
    async def run(self) -> None:
        """Place and finish all orders, with two `requests` each."""

    @abstractmethod
    async def check(self, timeout_s: float) -> list[str]:
        """Return what is wrong, once all orders have ended or the timeout has passed."""

    @abstractmethod
    async def waiting(self) -> int:
        """The number of orders that wait for a signal."""

    @abstractmethod
    async def _place(self, number: int) -> None: ...

    async def place(self) -> None:
        await self._each(range(self._count), self._place)

    async def _each(self, numbers: Iterable[int], request: Callable[[int], Awaitable[None]]) -> None:
        remaining = iter(numbers)

        async def work() -> None:
            for number in remaining:
                await self._retried(partial(request, number))
                self.requests += 1

        await asyncio.gather(*(work() for _ in range(CONCURRENCY)))

    async def _retried(self, request: Callable[[], Awaitable[T]]) -> T:
        for _ in range(ATTEMPTS - 1):
            with suppress(DbgrainsError):
                return await request()
            await asyncio.sleep(0.2)
        return await request()
