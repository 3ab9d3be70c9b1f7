"""Waiting for one of a few connections to PostgreSQL. The pool of the driver is a stand-in without a server."""

import asyncio
from typing import Any, get_type_hints

import pytest

from dbgrains import PostgresStateStore
from dbgrains.backends.postgres.pool import QUEUE_S, PostgresPool
from dbgrains.backends.postgres.url import parse_url
from dbgrains.errors import StorageUnavailableError
from dbgrains.testing import virtual_clock


class Connection:
    def is_in_transaction(self):
        return False

    def is_closed(self) -> bool:
        return False

    def get_settings(self) -> None: ...

    async def execute(self, statement: str) -> str:
        return "SELECT 0"


class Connections:
    """The pool of the driver: hands out `count` connections, first come, first served."""

    def __init__(self, count: int) -> None:
        self._free: asyncio.Queue[object] = asyncio.Queue()
        for _ in range(count):
            self._free.put_nowait(Connection())

    async def acquire(self) -> object:
        return await self._free.get()

    async def release(self, connection: object, *, timeout: float) -> None:
        self._free.put_nowait(connection)


def pool_of(count: int) -> PostgresPool:
    pool = PostgresPool(parse_url("postgresql:///shop"), {}, timeout_s=5, connections=count, options={}, name="pool")
    pool._pool = Connections(count)
    return pool


async def use(pool: PostgresPool, for_s: float) -> Any:
    async with pool.connection():
        await asyncio.sleep(for_s)


def test_busy_caller_does_not_overtake_waiter():
    async def scenario() -> None:
        pool, order = pool_of(1), []

        async def keep_using(name: str) -> None:
            for _ in range(3):
                await use(pool, 0.01)
                order.append(name)

        await asyncio.gather(keep_using("backlog"), keep_using("call"))

        assert order == ["backlog", "call"] * 3

    virtual_clock.run(scenario())


def test_grain_waits_while_pool_makes_progress():
    async def scenario() -> None:
        pool = pool_of(2)

        await asyncio.gather(*(use(pool, QUEUE_S / 2) for _ in range(20)))

        assert asyncio.get_running_loop().time() == pytest.approx(5 * QUEUE_S, rel=0.01)

    virtual_clock.run(scenario())


def test_grain_times_out_when_pool_stalls():
    async def scenario() -> None:
        pool = pool_of(1)
        holder = asyncio.create_task(use(pool, 3 * QUEUE_S))
        await asyncio.sleep(1)

        with pytest.raises(StorageUnavailableError, match="none of 1 connections was free in time"):
            await use(pool, 0)

        assert asyncio.get_running_loop().time() == pytest.approx(1 + QUEUE_S, rel=0.01)
        await holder
        await use(pool, 0)

    virtual_clock.run(scenario())


@pytest.mark.parametrize(("size", "share"), [(3, 2), (6, 4), (10, 8)])
def test_application_cannot_take_whole_pool(size, share):
    async def scenario() -> None:
        pool = pool_of(size)
        lent = [await pool.lend() for _ in range(share)]

        with pytest.raises(StorageUnavailableError, match=f"hold all {share} connections"):
            await pool.lend()

        await use(pool, 0)
        await pool.give_back(lent[0])
        await pool.lend()

    virtual_clock.run(scenario())


def test_cancelled_wait_keeps_application_quota():
    async def scenario() -> None:
        pool = pool_of(1)
        async with pool.connection() as only:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(1):
                    await pool.lend()

        assert await pool.lend() is only

    virtual_clock.run(scenario())


def test_connection_annotation_resolves_at_runtime():
    assert get_type_hints(PostgresStateStore.reading).keys() == {"grain_key", "return"}
