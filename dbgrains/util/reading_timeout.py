"""ReadingTimeout: a time limit for the answer of a server. It never throws away an answer that has arrived.

When the event loop was held up, by a long turn or for want of a processor, it finds an answer and the end of its time
limit in the same moment. `asyncio.timeout` decides for the end. A member would then drop the renewal of a lease that
was granted long ago, and the connection with it. This limit first lets the event loop read what has arrived.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Final

ROUNDS: Final = 4
"""Iterations of the event loop after the limit: reading the answer, and passing it on through a few callbacks."""


class ReadingTimeout:
    """Raises TimeoutError in the block soon after `deadline`, on the clock of the event loop.

    When that time has come, `extended` may tell a later one.
    """

    __slots__ = ("_deadline", "_extended", "_handle", "_limit")

    def __init__(self, deadline: float, extended: Callable[[], float] | None = None) -> None:
        self._deadline = deadline
        self._extended = extended
        self._limit = asyncio.timeout(None)
        self._handle: asyncio.Handle

    async def __aenter__(self) -> None:
        await self._limit.__aenter__()
        self._handle = asyncio.get_running_loop().call_at(self._deadline, self._read_first, ROUNDS)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._handle.cancel()
        await self._limit.__aexit__(kind, error, trace)

    def _read_first(self, rounds: int) -> None:
        loop = asyncio.get_running_loop()
        if self._extended is not None and (deadline := self._extended()) > loop.time():
            self._handle = loop.call_at(deadline, self._read_first, ROUNDS)
        elif rounds:
            self._handle = loop.call_soon(self._read_first, rounds - 1)
        else:
            self._limit.reschedule(loop.time())
