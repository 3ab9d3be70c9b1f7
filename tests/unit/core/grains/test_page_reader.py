"""Reading paged items, with readers that may be cancelled."""

import asyncio
import gc
from collections.abc import AsyncGenerator

import pytest

from dbgrains.core.grains.page_reader import PageReader
from dbgrains.errors import StreamLostError
from tests.support.waiting import until


class Source:
    """Yields the pages that it is given, and raises those that are errors."""

    def __init__(self) -> None:
        self.coming: asyncio.Queue[list[int] | Exception | None] = asyncio.Queue()
        self.has_begun = self.is_closed = False
        self.reader = PageReader("numbers", self._pages())

    async def _pages(self) -> AsyncGenerator[list[int]]:
        self.has_begun = True
        try:
            while (page := await self.coming.get()) is not None:
                if isinstance(page, Exception):
                    raise page
                yield page
        finally:
            self.is_closed = True


async def test_cancelled_reads_lose_no_items():
    source = Source()
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(source.reader), 0.001)

    for page in ([1, 2], [], [3], None):
        source.coming.put_nowait(page)

    assert [number async for number in source.reader] == [1, 2, 3]
    assert [number async for number in source.reader] == []


async def test_two_readers_share_items():
    source = Source()
    readers = [asyncio.create_task(anext(source.reader)) for _ in range(3)]
    await asyncio.sleep(0)

    source.coming.put_nowait([1, 2])
    source.coming.put_nowait([3])

    assert sorted(await asyncio.gather(*readers)) == [1, 2, 3]


async def test_failed_read_never_appears_complete():
    source = Source()
    source.coming.put_nowait([1])
    source.coming.put_nowait(ValueError("the disk is gone"))
    assert await anext(source.reader) == 1

    with pytest.raises(ValueError, match="the disk is gone"):
        await anext(source.reader)

    for _ in range(2):
        with pytest.raises(StreamLostError, match="numbers: reading has failed before"):
            await anext(source.reader)


async def test_close_notifies_waiting_reader():
    source = Source()
    waiting = asyncio.create_task(anext(source.reader))
    await until(lambda: source.has_begun)

    await source.reader.aclose()

    with pytest.raises(StreamLostError, match="closed while it was read"):
        await waiting
    assert source.is_closed
    assert [number async for number in source.reader] == []


async def test_reader_dropped_mid_fetch_closes_source():
    source = Source()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(source.reader), 0.001)

    del source.reader
    gc.collect()

    await until(lambda: source.is_closed)


def test_closed_loop_never_implies_completion():
    async def pages():
        yield [1]
        yield [2]

    async def read():
        return await anext(reader)

    reader = PageReader("numbers", pages())
    assert asyncio.run(read()) == 1

    with pytest.raises(StreamLostError, match="another event loop"):
        asyncio.run(read())
