"""Decides whether a loop over a finished search runs it again, as in 0.4.0.

A search is an iterator, so it should stay finished. But 0.4.0 restarted one that a single loop had read completely, and
programs rely on that. A helper that takes the next hundred items also reads a short search completely, and a restart
would give it the same items for ever. Only the loop's position in the source tells the two apart: a statement that has
already read the search never restarts it. A polling loop looks like that helper, so it gets a logged warning.
"""

from __future__ import annotations

import sys
import warnings
from functools import lru_cache
from itertools import islice
from types import CodeType

from dbgrains.logger import get_logger

log = get_logger(__name__)


class SearchRestart:
    def __init__(self) -> None:
        self._reads = 0
        """The loops and `anext` calls since the search last started."""
        self._earlier_loops: list[tuple[CodeType, int]] = []
        """The code and instruction offset of each loop that has started the search."""

    def record_anext(self) -> None:
        self._reads += 1

    def begin_loop(self, *, is_finished: bool) -> bool:
        """Record the loop that has called `__aiter__`. Returns True if the search must restart for it."""
        frame = sys._getframe(2)
        loop = frame.f_code, frame.f_lasti  # the code and instruction offset identify the `async for` statement
        was_read_in_one_loop = is_finished and self._reads == 1
        if not was_read_in_one_loop:  # continue where the last read has stopped
            if self._reads == 0:  # this loop starts the search, so it must never restart it
                self._earlier_loops.append(loop)
            self._reads += 1
            return False
        is_same_statement = _position(*loop) in [_position(*earlier) for earlier in self._earlier_loops]
        if is_same_statement:
            _warn_once(f"{frame.f_code.co_filename}:{frame.f_lineno}")
            return False
        warnings.warn(
            "a second loop over a finished search is deprecated; call find(...) or runs(...) again",
            DeprecationWarning,
            stacklevel=3,
        )
        self._earlier_loops.append(loop)
        return True  # `_reads` stays 1: this loop is the first read of the restarted search


def _position(code: CodeType, offset: int) -> object:
    """An instruction's file, lines and columns. Offsets are ambiguous, because Python duplicates `while` conditions."""
    return code.co_filename, next(islice(code.co_positions(), offset // 2, None))


@lru_cache(maxsize=256)
def _warn_once(loop: str) -> None:
    log.warning(
        "a loop over a finished search finds nothing",
        loop=loop,
        help="to poll, call find(...) or runs(...) inside the polling loop; this is harmless after the last batch",
    )
