"""The state that hot paths share with load shedding. `activation/shedding.py` makes the decisions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

SAMPLE_PERIOD: Final = 17
"""Until `is_watched`, a busy member checks about one in this many turns for a missed deadline."""


@dataclass(slots=True)
class Load:
    """Plain attributes, so that a member that is not overloaded makes no function calls for them."""

    store_pending: int = 0
    """The state writes and key lookups in progress."""
    store_served: int = 0
    """The number that have succeeded. Failures do not count, so that an outage is not taken for an overload."""
    writes_overlap: bool = False
    """True if the latest state write began while the store had other work.

    Each write then yields to the event loop first, and so does each transaction before its method, so that many calls
    pass one stage in a row. That adds function calls, but saves about a tenth of the CPU time, probably in the
    processor's caches. A lone call does not yield, because it would only get slower.
    """
    is_watched: bool = False
    """True if calls have recently missed their deadlines."""
    is_shedding: bool = False
    """True if requests must pass `Process._try_shed` before their turns."""
