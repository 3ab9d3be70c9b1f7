"""Search: the result of `cluster.find`, which can be iterated, read page by page, or counted.

A search is a range of index entries. A cursor is the last entry of a page, so the next page is the rest of the range
(keyset pagination). It needs no state on any member, and insertions or deletions do not shift later pages.
"""

from base64 import b64decode, urlsafe_b64encode
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol, overload
from urllib.parse import unquote

from msgspec.structs import replace

from dbgrains.config import check_count
from dbgrains.core.grains.page_reader import PageReader
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_index import END_OF_VALUE, FindGrains, FoundGrains, identity_in
from dbgrains.interfaces.state_store import StoredValues

BATCH: Final = 200
"""Entries that one request reads."""

PAGE_SIZE_MAX: Final = 1000

CURSOR_LENGTH_MAX: Final = 16_384
"""Longer than the cursor of the largest indexed value with the longest identity."""


@dataclass(frozen=True)
class Page[G]:
    """One page of the results of `cluster.find`."""

    items: list[G]
    """References to the grains, in the order of the search."""
    next: str | None
    """A URL-safe cursor to pass as `after` for the next page; None on the last page."""


@dataclass(frozen=True)
class ValuePage[G, V](Page[G]):
    """A page with a stored value of each grain, from `page(..., values=...)`."""

    values: list[V]
    """The value of each grain in `items`. Changing one has no effect on its grain."""


class StateOf[V](Protocol):
    """A `State`, which this package cannot import."""

    def _stored_value(self, stored: StoredValues, caller: object, *, has_single_state: bool) -> V: ...


type _ValuesOf = Callable[[object], Callable[[Sequence[bytes]], Awaitable[list[tuple[str, Any]]]]]


class Loops:
    """Counts the loops over one search. After a `break`, the next loop resumes, and may rightly find nothing."""

    def __init__(self) -> None:
        self._started = self._finished = 0

    def start(self) -> None:
        """Raise ConfigError if every earlier loop has run to the end of the results."""
        if self._finished and self._finished >= self._started:
            raise ConfigError(
                "an earlier loop has read this search to its end, so this one would find nothing. Search again, or "
                "keep the results in a list. For batches, use `page` or `itertools.batched`"
            )
        self._started += 1

    def finish(self) -> None:
        self._finished += 1


class SearchReader[G](PageReader[G]):
    def __init__(self, kind: str, pages: AsyncGenerator[Sequence[G]]) -> None:
        super().__init__(f"search for {kind}", pages)
        self.loops = Loops()

    async def __anext__(self) -> G:
        try:
            return await super().__anext__()
        except StopAsyncIteration:
            self.loops.finish()
            raise


class Search[G](AsyncIterator[G]):
    """The grains that `cluster.find` matches. Iterate with `async for`, or call `page` or `count`.

    A search is an iterator, so loops share one position: they resume after a `break` or a timeout, and concurrent loops
    divide the results. Once all loops have run to the end, another one raises ConfigError, so call `find` again.
    """

    def __init__(
        self,
        query: FindGrains,
        limit: int | None,
        run: Callable[[FindGrains], Awaitable[FoundGrains]],
        grain: Callable[[str], G],
        values_of: _ValuesOf | None = None,
    ) -> None:
        self._grain, self._values_of = grain, values_of
        self._query = query
        self._limit = limit
        self._run = run
        self._grain_at = partial(_grain_at, grain)
        self._reader = self._new_reader()

    def __aiter__(self) -> AsyncIterator[G]:
        self._reader.loops.start()
        return self._reader

    async def __anext__(self) -> G:
        return await anext(self._reader)

    async def aclose(self) -> None:
        """Stop reading. `anext` then returns no more items."""
        await self._reader.aclose()

    def _new_reader(self) -> SearchReader[G]:
        batches = read_batches(self._run, self._query, self._limit, self._grain_at)
        return SearchReader(self._query.kind, batches)

    @overload
    async def page(self, size: int, *, after: str | None = None, values: None = None) -> Page[G]: ...

    @overload
    async def page[V](self, size: int, *, after: str | None = None, values: StateOf[V | None]) -> ValuePage[G, V]: ...

    async def page(self, size: int, *, after: str | None = None, values: StateOf[Any] | None = None) -> Page[G]:
        """Return up to `size` grains, at most 1,000. `after` is the `next` cursor of the previous page.

        `values` is a `State` of the class, such as `Ticket.data`. The page then has its stored value for each grain.
        That can be None only if the search is on another state. A grain that no longer matches is omitted, so such a
        page may be short although `next` is set. A value that does not load raises StorageCorruptError, which names its
        grain. Repair that grain, or request the page without `values`.

        Raises ValueError for a cursor that is malformed or belongs to another index.
        """
        if values is not None and self._values_of is None:
            raise TypeError("page: values= needs a search of `cluster.find`")
        read_rows = None if values is None or self._values_of is None else self._values_of(values)
        check_count("page: size", size, maximum=PAGE_SIZE_MAX)
        if self._limit is not None:
            raise ConfigError("page: this search has a limit; remove limit= from find(...), the page size replaces it")
        query = self._query if after is None or after == "" else self._query.after(self._entry_in(after))
        # One extra entry shows whether there is a next page.
        entries = [entry async for batch in read_batches(self._run, query, size + 1, bytes) for entry in batch]
        cursor = urlsafe_b64encode(entries[size - 1]).decode().rstrip("=") if len(entries) > size else None
        if read_rows is None:
            return Page([self._grain_at(entry) for entry in entries[:size]], cursor)
        rows = await read_rows(entries[:size])
        return ValuePage([self._grain(identity) for identity, _ in rows], cursor, [value for _, value in rows])

    async def count(self) -> int:
        """Return the number of matching grains, up to the `limit` of the search. The database counts them."""
        total = (await self._run(replace(self._query, counts=True))).total
        return total if self._limit is None else min(total, self._limit)

    def _entry_in(self, cursor: object) -> bytes:
        """Decode a cursor, which may come from an untrusted client."""
        if isinstance(cursor, str) and len(cursor) <= CURSOR_LENGTH_MAX:
            with suppress(ValueError):
                padding = "=" * (-len(cursor) % 4)  # `page` has stripped it
                entry = b64decode(cursor + padding, altchars=b"-_", validate=True)
                if entry.startswith(self._query.index.beginning) and END_OF_VALUE in entry:
                    return entry
        raise ConfigError(f"page: after is {cursor!r:.80}; expected the `next` cursor of a page of the same search")


def _grain_at[G](grain: Callable[[str], G], entry: bytes) -> G:
    return grain(unquote(identity_in(entry)))


async def read_batches[G](
    run: Callable[[FindGrains], Awaitable[FoundGrains]],
    query: FindGrains,
    left: int | None,
    item: Callable[[bytes], G],
    *,
    batch_size: int | None = None,
) -> AsyncGenerator[list[G]]:
    """Read up to `left` entries. A method would form a reference cycle, and keep a dropped search running."""
    batch_size = batch_size or BATCH
    while left is None or left > 0:
        query = replace(query, count=batch_size if left is None else min(left, batch_size))
        entries = (await run(query)).entries
        yield [item(entry) for entry in entries]
        if len(entries) < query.count:
            return
        left = None if left is None else left - len(entries)
        query = query.after(entries[-1])
