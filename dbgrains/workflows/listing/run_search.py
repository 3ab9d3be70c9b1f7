"""Hides the times in the index of states (`state_index`) from the searches of applications.

`find_in_id_order` lists few runs by id, as 0.5.0 did before its index had times. Programs rely on that, mostly in
tests. Sorting needs the whole range of the index, so a search with many runs keeps the order of the index.

`RunSearch` yields each run once. Entries that still lack their times sort before the others of their state. If a loop
retries or signals a run, or a listing adds the times, an entry that the loop has read moves ahead of its cursor.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Final, TypeVar

from msgspec.structs import replace

from dbgrains.core.grains.page_reader import PageReader
from dbgrains.core.grains.search import Search, read_batches
from dbgrains.interfaces.state_index import END_OF_VALUE, FindGrains, FoundGrains, identity_in
from dbgrains.interfaces.state_store import SCAN_MAX
from dbgrains.workflows.runs.state_index import TIME_MARK

G = TypeVar("G")

REMEMBERED_MAX: Final = 1_000_000
"""The runs without a time that one loop remembers, at about 100 bytes each. Further ones may be repeated."""

_TIME: Final = re.compile(END_OF_VALUE + TIME_MARK + b"[0-9a-f]+")

SORTED_MARK: Final = END_OF_VALUE + b"\xfc"
"""Replaces the times of sorted entries. An entry becomes a cursor, so the later pages of its search are sorted too."""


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
    return END_OF_VALUE + TIME_MARK not in entry and SORTED_MARK not in entry


async def find_in_id_order(
    find: Callable[[FindGrains], Awaitable[FoundGrains]], whole: FindGrains, query: FindGrains
) -> FoundGrains:
    """Return one page of a search for runs. If it matches few runs, those of each state are sorted by id.

    Index entries are like `failed <time> <id>`, and so ordered by time. To order them by id, each page reads all
    matches, replaces each time with the constant `SORTED_MARK`, and sorts them in memory.

    `whole` is the range of the search in the index, and `query` is the part of it after the previous page. The first
    page chooses the order, and the later pages must keep it, or they would skip or repeat runs.
    """
    is_first_page = query.first == whole.first
    # `query.first` is derived from the previous page's last entry, so it has the mark if that page was sorted by id.
    follows_sorted_page = SORTED_MARK in query.first
    if query.counts or query.descending or not (is_first_page or follows_sorted_page):
        return await find(query)  # in the order of the index

    entries = (await find(replace(whole, count=SCAN_MAX))).entries
    if len(entries) == SCAN_MAX:
        if not follows_sorted_page:
            return FoundGrains(entries[: query.count])  # too many to sort, so all pages keep the order of the index
        # Runs were added since the first page. The order must not change between pages, so read the rest too.
        rest = read_batches(find, whole.after(entries[-1]), None, bytes)
        entries = entries + [entry async for batch in rest for entry in batch]
    by_id = sorted(map(_with_mark_for_time, entries))
    return FoundGrains([entry for entry in by_id if entry >= query.first][: query.count])


def _with_mark_for_time(entry: bytes) -> bytes:
    value, _, identity = entry.rpartition(END_OF_VALUE)
    return _TIME.sub(b"", value) + SORTED_MARK + END_OF_VALUE + identity
