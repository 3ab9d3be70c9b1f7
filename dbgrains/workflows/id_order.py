"""Lists few runs of one state by id, as 0.5.0 did before its index had times. Programs rely on that, mostly in tests.

Sorting needs the whole range of the index, so a search with many runs keeps the order of the index.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from dbgrains.interfaces.state_index import END_OF_VALUE, FindGrains, FoundGrains
from dbgrains.interfaces.state_store import SCAN_MAX
from dbgrains.workflows.state_index import TIME_MARK

_TIME: Final = re.compile(END_OF_VALUE + TIME_MARK + b"[0-9a-f]+")

NO_TIME: Final = END_OF_VALUE + b"\xfc"
"""Replaces the times of sorted entries. An entry becomes a cursor, so the later pages of its search are sorted too."""


async def find_in_id_order(
    find: Callable[[FindGrains], Awaitable[FoundGrains]], whole: FindGrains, query: FindGrains
) -> FoundGrains:
    """Run `query`, which is `whole` or its remainder after a cursor."""
    is_sorted = NO_TIME in query.first
    if query.counts or query.descending or not (is_sorted or query.first == whole.first):
        return await find(query)
    entries = batch = (await find(replace(whole, count=SCAN_MAX))).entries
    if len(batch) == SCAN_MAX and not is_sorted:
        return FoundGrains(batch[: query.count])
    while len(batch) == SCAN_MAX:  # runs were added since the first page
        batch = (await find(replace(whole.after(batch[-1]), count=SCAN_MAX))).entries
        entries = entries + batch
    return FoundGrains([one for one in sorted(map(_without_time, entries)) if one >= query.first][: query.count])


def _without_time(entry: bytes) -> bytes:
    value, _, identity = entry.rpartition(END_OF_VALUE)
    return _TIME.sub(b"", value) + NO_TIME + END_OF_VALUE + identity
