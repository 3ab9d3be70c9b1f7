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
    is_watched: bool = False
    """True if calls have recently missed their deadlines."""
    is_shedding: bool = False
    """True if requests must pass `Process._try_shed` before their turns."""
