"""Lets the recursive conversions in Python reach the bottom of any stored value.

A member encodes many types in C, whereas these conversions need several Python frames for each level.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from threading import RLock
from typing import Final

LEVELS_MAX: Final = 2_000
"""The JSON of a deeper value is its MessagePack."""

JSON_LEVELS_MAX: Final = 3 * LEVELS_MAX + 10
"""A `$map` takes three levels for one, and a line adds a few."""

_FRAMES: Final = 4 * JSON_LEVELS_MAX

_lock: Final = RLock()

_added = 0


@contextmanager
def extra_frames(count: int = _FRAMES) -> Iterator[None]:
    """Raise the application's recursion limit by `count`, in place of any outer block. The block must not await."""
    with _lock:
        before = _added
        _add(count)
        try:
            yield
        finally:
            _add(before)


def new_levels_max() -> int:
    """The depth up to which a put may grow a value. A grain may need two frames for each level."""
    return (sys.getrecursionlimit() - _added) // 2


def _add(count: int) -> None:
    global _added
    sys.setrecursionlimit(sys.getrecursionlimit() - _added + count)
    _added = count
