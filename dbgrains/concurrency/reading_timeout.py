"""A timeout for a server's reply that never discards a reply which has already arrived.

After the event loop was blocked, by a long turn or a lack of CPU, it sees the reply and the expired timeout in the same
iteration. `asyncio.timeout` would report the timeout. A member would then discard a lease renewal that succeeded long
ago, and close the connection. This timeout lets the event loop process pending input first.
"""

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Final

ROUNDS: Final = 4
"""Extra event-loop iterations after the deadline, to read the reply and pass it through a few callbacks."""


class ReadingTimeout:
    """Raises TimeoutError in its block shortly after `deadline`, in event-loop time.

    At the deadline, `extended` may return a later one.
    """

    __slots__ = ("_deadline", "_extended", "_handle", "_limit")

    def __init__(self, deadline: float, extended: Callable[[], float] | None = None) -> None:
        self._deadline = deadline
        self._extended = extended
        self._limit = asyncio.timeout(None)
        self._handle: asyncio.Handle

    async def __aenter__(self) -> None:
        await self._limit.__aenter__()
        self._handle = asyncio.get_running_loop().call_at(self._deadline, self._expire_after_reading, ROUNDS)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._handle.cancel()
        await self._limit.__aexit__(kind, error, trace)

    def _expire_after_reading(self, rounds: int) -> None:
        """Expire the timeout after `rounds` more event-loop iterations, unless the deadline has been extended.

        If the loop was blocked, the reply may already be in the socket. The extra iterations let the loop read it and
        pass it to the waiting task, which then leaves the block and cancels this callback.
        """
        loop = asyncio.get_running_loop()
        if self._extended is not None:
            deadline = self._extended()
            if deadline > loop.time():
                self._handle = loop.call_at(deadline, self._expire_after_reading, ROUNDS)
                return
        if rounds:
            self._handle = loop.call_soon(self._expire_after_reading, rounds - 1)
        else:
            self._limit.reschedule(loop.time())  # makes the underlying `asyncio.timeout` expire now
