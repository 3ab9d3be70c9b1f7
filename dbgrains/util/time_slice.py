"""How long dbgrains may keep the event loop busy, and how a coroutine yields during a long loop.

Lease renewals, sockets and timers share the event loop with everything else, so bulk work must yield regularly:

- A coroutine iterates with `async for chunk in in_steps(items)`. It counts items instead of measuring time, because
  most of the cost of an item, such as the turn that it schedules, comes after the loop has yielded.
- Callbacks and generators use the time budget of their actor system: see `actor/scheduler/budget.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Final, TypeVar

T = TypeVar("T")

SLICE_S: Final = 0.005
"""How long one time slice may block the event loop."""

ITEMS_PER_STEP: Final = 100
"""Default chunk size: about a millisecond of CPU time for items that take 10 µs each."""


async def in_steps(items: Sequence[T], at_once: int = ITEMS_PER_STEP) -> AsyncIterator[Sequence[T]]:
    """Yield `items` in chunks, and let the event loop run one iteration after each chunk."""
    for start in range(0, len(items), at_once):
        yield items[start : start + at_once]
        await asyncio.sleep(0)
