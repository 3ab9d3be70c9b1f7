"""Waiting for one of a few connections to PostgreSQL. The pool of the driver is a stand-in without a server."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dbgrains.backends.postgres.pool import QUEUE_S, PostgresPool
from dbgrains.backends.postgres.url import parse_url
from dbgrains.errors import StorageUnavailableError
from dbgrains.testing import virtual_clock


class Connections:
    """The pool of the driver: hands out `count` connections, first come, first served."""

    def __init__(self, count: int) -> None:
        self._free: asyncio.Queue[object] = asyncio.Queue()
        for _ in range(count):
            self._free.put_nowait(object())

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


def test_a_grain_waits_for_a_connection_as_long_as_others_get_theirs():
    async def story() -> None:
        pool = pool_of(2)

        await asyncio.gather(*(use(pool, QUEUE_S / 2) for _ in range(20)))

        assert asyncio.get_running_loop().time() == pytest.approx(5 * QUEUE_S, rel=0.01)

    virtual_clock.run(story())


def test_a_grain_waits_no_longer_when_no_connection_becomes_free():
    async def story() -> None:
        pool = pool_of(1)
        holder = asyncio.create_task(use(pool, 3 * QUEUE_S))
        await asyncio.sleep(1)

        with pytest.raises(StorageUnavailableError, match="none of 1 connections was free in time"):
            await use(pool, 0)

        assert asyncio.get_running_loop().time() == pytest.approx(1 + QUEUE_S, rel=0.01)
        await holder
        await use(pool, 0)

    virtual_clock.run(story())
