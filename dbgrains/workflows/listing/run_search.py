"""A search in the index of states (`state_index`) that yields each run once.

Entries that still lack their times sort before the others of their state. If a loop retries or signals a run, or a
listing adds the times, an entry that the loop has read moves ahead of its cursor.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Final

from dbgrains.core.grains.search import Search, SearchReader, read_batches
from dbgrains.interfaces.state_index import END_OF_VALUE, identity_in
from dbgrains.workflows.runs.state_index import TIME_MARK

REMEMBERED_MAX: Final = 1_000_000
"""The runs without a time that one loop remembers, at about 100 bytes each. Further ones may be repeated."""


class RunSearch[G](Search[G]):
    def _new_reader(self) -> SearchReader[G]:
        batches = read_batches(self._run, self._query, self._limit, bytes)
        return SearchReader(self._query.kind, _without_repeats(batches, self._grain_at))


async def _without_repeats[G](
    batches: AsyncGenerator[list[bytes]], run_at: Callable[[bytes], G]
) -> AsyncGenerator[list[G]]:
    read_without_time: set[str] = set()
    async with aclosing(batches):
        async for batch in batches:
            entries = [entry for entry in batch if identity_in(entry) not in read_without_time]
            if len(read_without_time) < REMEMBERED_MAX:
                read_without_time.update(identity_in(entry) for entry in entries if _may_move(entry))
            yield [run_at(entry) for entry in entries]


def _may_move(entry: bytes) -> bool:
    return END_OF_VALUE + TIME_MARK not in entry
