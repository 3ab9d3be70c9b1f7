"""PageReader: the items of a search or a topic, which come in pages.

Its readers may give up waiting, and go on later. Python closes an async generator when its reader is cancelled, as
`asyncio.wait_for(anext(items), 1)` does: the next `anext` says that this was all, and whatever follows is lost. So a
task gets each page here, which goes on without its reader.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import suppress
from typing import TypeVar

from dbgrains.errors import StreamLostError
from dbgrains.util.tasks import new_task

T = TypeVar("T")


class PageReader(AsyncIterator[T]):
    """Iterator over the items of all pages. After an error each further `anext` raises StreamLostError: items may be
    missing, so it must not look like the end."""

    def __init__(self, what: str, pages: AsyncGenerator[Sequence[T], None]) -> None:
        """`what` names the items in errors."""
        self._what = what
        self._pages = pages
        self._items: deque[T] = deque()
        self._coming: asyncio.Task[Sequence[T]] | None = None
        self._error: BaseException | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def __anext__(self) -> T:
        while not self._items:
            if self._error is not None:
                await asyncio.sleep(0)  # the event loop first, because a reader may try again and again
                raise StreamLostError(f"{self._what}: reading has failed before") from self._error
            self._loop = self._loop or asyncio.get_running_loop()
            # An event loop that ends closes `_pages`. That would look like the last page.
            if self._loop is not asyncio.get_running_loop():
                raise StreamLostError(f"{self._what}: reading has begun on another event loop, and can't go on here")
            if self._coming is None:
                self._coming = new_task(_next(self._pages), name=f"dbgrains {self._what}", loop=self._loop)
                self._coming.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
            coming = self._coming
            await asyncio.wait((coming,))
            if coming.cancelled():
                raise StreamLostError(f"{self._what}: closed while it was read")
            if self._coming is coming:  # otherwise another reader has taken the page
                self._coming = None
                self._take(coming)
        return self._items.popleft()

    def _take(self, page: asyncio.Task[Sequence[T]]) -> None:
        try:
            self._items.extend(page.result())
        except StopAsyncIteration:
            raise
        except BaseException as error:
            self._error = error
            raise

    async def aclose(self) -> None:
        """End the reading: `anext` gives nothing more."""
        self._items.clear()
        coming, self._coming = self._coming, None
        if coming is not None:
            coming.cancel()
            await asyncio.wait((coming,))
        await self._pages.aclose()

    def __del__(self) -> None:
        if self._coming is not None:
            with suppress(RuntimeError):  # the event loop has ended
                self._coming.get_loop().call_soon_threadsafe(self._coming.cancel)


async def _next(pages: AsyncGenerator[Sequence[T], None]) -> Sequence[T]:
    """The next page. A function, so that its task doesn't keep a reader that was dropped."""
    return await anext(pages)
