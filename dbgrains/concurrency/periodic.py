"""Background loops that mostly sleep, and can be woken or stopped in the middle of a sleep."""

import asyncio
from collections.abc import Awaitable, Callable

from dbgrains.concurrency.tasks import cancel_and_wait, new_task


class PeriodicTask:
    """Calls a function at intervals, and earlier on request. The function handles its own errors."""

    def __init__(self) -> None:
        self._due = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self, run: Callable[[], Awaitable[bool]], interval_s: Callable[[], float], *, name: str) -> None:
        """Sleep for `interval_s()` and call `run`, repeatedly, until `run` returns False."""

        async def loop() -> None:
            while True:
                await wait_for_event(self._due, interval_s())
                self._due.clear()
                if not await run():
                    return

        self._task = new_task(loop(), name=name)

    def run_soon(self) -> None:
        """Skip the current sleep, or the next one if the function is running."""
        self._due.set()

    async def stop(self) -> None:
        """Cancel the loop, even while the function is running. Does nothing before `start`."""
        task, self._task = self._task, None
        await cancel_and_wait(task)


class StopSignal(asyncio.Event):
    """Stops loops at their next sleep, for work that must not be cancelled halfway."""

    async def pause(self, seconds: float) -> bool:
        """Sleep and return True, or return False as soon as the signal is set."""
        return not await wait_for_event(self, seconds)


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> bool:
    """Wait until `event` is set. Returns False on timeout."""
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False
