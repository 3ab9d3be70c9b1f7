"""How long dbgrains may keep the event loop busy, and how a coroutine yields during a long loop.

Lease renewals, sockets and timers share the event loop with everything else, so bulk work must yield regularly:

- A coroutine iterates with `async for item in paced(items)`. It counts items instead of measuring time, because
  most of the cost of an item, such as the turn that it schedules, comes after the loop has yielded.
- Callbacks and generators use the time budget of their actor system: see `actor/scheduler/budget.py`.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Final

SLICE_S: Final = 0.005
"""How long one time slice may block the event loop."""

SCANS_PER_STEP: Final = 2_000
"""Items per event-loop iteration if each is only inspected."""

ITEMS_PER_STEP: Final = 100
"""The default: about a millisecond of CPU time for items that take 10 µs each."""

TURNS_PER_STEP: Final = 32
"""Items per event-loop iteration if each may run a turn, as an activation or a deactivation does."""


async def paced[T](items: Iterable[T], per_step: int = ITEMS_PER_STEP) -> AsyncIterator[T]:
    """Yield `items`, and let the event loop run one iteration after every `per_step` of them."""
    for number, item in enumerate(items, 1):
        yield item
        if number % per_step == 0:
            await asyncio.sleep(0)
