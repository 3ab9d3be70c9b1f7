"""Loops over saved lists and maps get each item once, whatever happens while they wait."""

import asyncio
from contextlib import aclosing, suppress

import pytest

from dbgrains import Cluster, Grain, StateList, StateMap, StorageUnavailableError
from dbgrains.errors import StorageCorruptError
from dbgrains.state.encoding.versioned import VersionedCodec
from dbgrains.state.memory import MemoryStateStore

COUNT = 500
"""Entries of a map that is read in three pages."""


class Room(Grain, transactional=False):
    lines = StateList(int, maxlen=5)
    seats = StateMap(int, int)

    async def read_while_appending(self, backwards: bool) -> list[int]:
        await self.lines.extend(range(5))
        read = []
        for line in reversed(self.lines) if backwards else self.lines:
            read.append(line)
            await self.lines.append(99)
        return read

    async def read_seats(self, readers: int, backwards: bool) -> list[int]:
        await self.seats.put_many(dict.fromkeys(range(COUNT), 0))
        keys = []

        async def read(items) -> None:
            while True:
                with suppress(TimeoutError, StorageUnavailableError):
                    async with asyncio.timeout(0.05):
                        if (entry := await anext(items, None)) is None:
                            return
                        keys.append(entry[0])

        async with aclosing(self.seats.items(backwards=backwards)) as items:
            await asyncio.gather(*(read(items) for _ in range(readers)))
        return keys


@pytest.mark.parametrize(("backwards", "expected"), [(False, [0, 1, 2, 3, 4]), (True, [4, 3, 2, 1, 0])])
async def test_appends_do_not_shift_full_list_loop(backwards, expected):
    async with Cluster("chat", kinds=[Room]) as cluster:
        assert await cluster.grain(Room, "a").read_while_appending(backwards) == expected


@pytest.mark.parametrize("backwards", [False, True])
@pytest.mark.parametrize("readers", [1, 2])
@pytest.mark.parametrize("hangs", [False, True])
async def test_map_items_resume_after_error(monkeypatch, hangs, readers, backwards):
    scan, scans = MemoryStateStore.scan, []

    async def scan_or_fail(self, activation, name, *arguments, **options):
        if name == "seats":
            scans.append(name)
            if len(scans) == 2:
                await (asyncio.Event().wait() if hangs else asyncio.sleep(0))
                raise StorageUnavailableError("no connection")
            await asyncio.sleep(0)
        return await scan(self, activation, name, *arguments, **options)

    monkeypatch.setattr(MemoryStateStore, "scan", scan_or_fail)
    async with Cluster("chat", kinds=[Room]) as cluster:
        assert await cluster.grain(Room, "a").read_seats(readers, backwards) == sorted(range(COUNT), reverse=backwards)


@pytest.mark.parametrize(
    ("error", "expected"), [(StorageCorruptError, [0, "error", 2]), (StorageUnavailableError, [0, "error", 1, 2])]
)
async def test_only_transient_read_error_is_retried(monkeypatch, error, expected):
    decode, errors = VersionedCodec.decode, [error("it can't be read")]

    def decode_or_fail(*arguments, **options):
        if (value := decode(*arguments, **options)) == 1 and errors:
            raise errors.pop()
        return value

    class Shelf(Grain, transactional=False):
        books = StateMap(int, int)

        async def read(self) -> list[int | str]:
            await self.books.put_many({0: 0, 1: 1, 2: 2})
            monkeypatch.setattr(VersionedCodec, "decode", decode_or_fail)
            items, read = self.books.items(), []
            try:
                read.append((await anext(items))[0])
                await anext(items)
            except error:
                read.append("error")
            return read + [key async for key, _ in items]

    async with Cluster("library", kinds=[Shelf]) as cluster:
        assert await cluster.grain(Shelf, "a").read() == expected
