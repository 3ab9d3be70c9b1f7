"""A cancellation-safe iterator over paged results, for searches and topics.

Cancelling `anext` of an async generator, as `asyncio.wait_for(anext(items), 1)` does, closes the generator: the next
`anext` reports the end, and the remaining items are silently lost. So each page is fetched in a task that outlives a
cancelled reader.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import suppress

from dbgrains.concurrency.tasks import new_task
from dbgrains.errors import StreamLostError


class PageReader[T](AsyncIterator[T]):
    """Iterates over the items of all pages. After an error, every `anext` raises StreamLostError."""

    def __init__(self, what: str, pages: AsyncGenerator[Sequence[T]]) -> None:
        """`what` names the items in errors."""
        self._what = what
        self._pages = pages
        self._items: deque[T] = deque()
        self._fetch: asyncio.Task[Sequence[T]] | None = None
        self._error: BaseException | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def __anext__(self) -> T:
        while not self._items:
            if self._error is not None:
                await asyncio.sleep(0)  # yield first, because the reader may retry in a tight loop
                raise StreamLostError(f"{self._what}: reading has failed before") from self._error
            self._loop = self._loop or asyncio.get_running_loop()
            # A closing event loop also closes `_pages`, which would look like the last page.
            if self._loop is not asyncio.get_running_loop():
                raise StreamLostError(f"{self._what}: reading started on another event loop, and cannot continue here")
            if self._fetch is None:
                self._fetch = new_task(_next(self._pages), name=f"dbgrains {self._what}", loop=self._loop)
                # Retrieve the error, or asyncio would log it if the reader never returns for this page.
                self._fetch.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
            fetch = self._fetch
            await asyncio.wait((fetch,))
            if fetch.cancelled():
                raise StreamLostError(f"{self._what}: closed while it was read")
            if self._fetch is fetch:  # otherwise another reader has taken the page
                self._fetch = None
                self._take(fetch)
        return self._items.popleft()

    def _take(self, page: asyncio.Task[Sequence[T]]) -> None:
        try:
            self._items.extend(page.result())
        except StopAsyncIteration:
            raise
        except BaseException as error:
            self._error = error
            raise

    def take_buffered(self) -> list[T]:
        """Take the rest of the current page."""
        items = list(self._items)
        self._items.clear()
        return items

    async def aclose(self) -> None:
        """Stop reading. `anext` then returns no more items."""
        self._items.clear()
        fetch, self._fetch = self._fetch, None
        if fetch is not None:
            fetch.cancel()
            await asyncio.wait((fetch,))
        await self._pages.aclose()

    def __del__(self) -> None:
        if self._fetch is not None:
            with suppress(RuntimeError):  # the event loop is closed
                self._fetch.get_loop().call_soon_threadsafe(self._fetch.cancel)


async def _next[T](pages: AsyncGenerator[Sequence[T]]) -> Sequence[T]:
    """Fetch the next page. Not a method, so that its task does not keep a dropped reader alive."""
    return await anext(pages)
