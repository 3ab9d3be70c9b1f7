"""The state that hot paths share with load shedding. `overload/shedding.py` makes the decisions."""

from collections.abc import Generator
from dataclasses import dataclass
from types import coroutine
from typing import Final

SAMPLE_PERIOD: Final = 17
"""Until `is_watched`, a busy member checks about one in this many turns for a missed deadline."""


@dataclass(slots=True)
class Load:
    """Plain attributes, so that a member that is not overloaded makes no function calls for them."""

    store_pending: int = 0
    """The state writes and key lookups in progress."""
    store_waiting: int = 0
    """The number that wait for the end of an outage, which is no overload either."""
    store_served: int = 0
    """The number that have succeeded. Failures do not count, so that an outage is not taken for an overload."""
    writes_overlap: bool = False
    """True if the latest state write began while the store had other work. See `yield_to_other_writes`."""
    is_watched: bool = False
    """True if calls have recently missed their deadlines."""
    is_shedding: bool = False
    """True if requests must pass `Process._try_shed` before their turns."""
    holds_calls: bool = False
    """True if calls may have to wait for pending saves: see `overload/held_grains.py`."""


@coroutine
def yield_to_other_writes() -> Generator[None]:
    """Yield to the event loop once, as `asyncio.sleep(0)` does. Await this only if `Load.writes_overlap`.

    Each write yields before it is sent, and each transaction before its method, so that many calls pass one stage in a
    row. That saves about a tenth of the CPU time, probably in the CPU's caches. A lone call would only get slower, so
    the callers test the flag themselves. They hold their grain's write lock, so its other writes cannot overtake them.
    """
    yield
