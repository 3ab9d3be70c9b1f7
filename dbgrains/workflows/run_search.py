"""RunSearch: a loop over runs that may change them, while some index entries still lack their times (`state_index`).

Such entries sort before the others of their state. If the loop retries or signals a run, or a listing adds the times,
an entry that the loop has read moves ahead of its cursor. The loop must not act on that run again.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Final, TypeVar

from dbgrains.grains.page_reader import PageReader
from dbgrains.grains.search import Search, read_batches
from dbgrains.interfaces.state_index import END_OF_VALUE, identity_in
from dbgrains.workflows.id_order import NO_TIME
from dbgrains.workflows.state_index import TIME_MARK

G = TypeVar("G")

REMEMBERED_MAX: Final = 1_000_000
"""The runs without a time that one loop remembers, at about 100 bytes each. Further ones may be repeated."""


class RunSearch(Search[G]):
    def _new_reader(self) -> PageReader[G]:
        batches = read_batches(self._run, self._query, self._limit, bytes)
        return PageReader(f"search for {self._query.kind}", _without_repeats(batches, self._grain_at))


async def _without_repeats(
    batches: AsyncGenerator[list[bytes], None], run_at: Callable[[bytes], G]
) -> AsyncGenerator[list[G], None]:
    read_without_time: set[str] = set()
    async with aclosing(batches):
        async for batch in batches:
            entries = [entry for entry in batch if identity_in(entry) not in read_without_time]
            if len(read_without_time) < REMEMBERED_MAX:
                read_without_time.update(identity_in(entry) for entry in entries if _may_move(entry))
            yield [run_at(entry) for entry in entries]


def _may_move(entry: bytes) -> bool:
    """False if the entry has its time, or the search ignores times because it sorts by id."""
    return END_OF_VALUE + TIME_MARK not in entry and NO_TIME not in entry
