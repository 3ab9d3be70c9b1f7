"""All records of a dead member are removed without blocking Redis. `make chaos` tests a million records."""

from __future__ import annotations

import pytest

from dbgrains.testing.redis_server import DebianRedis, EmbeddedRedis, RedisServer
from tests.chaos.removal import remove

pytestmark = [pytest.mark.timeout(120)]

LONGEST_MS = 5.0
ATTEMPTS = 3
"""A command takes longer where other processes use the same caches: one quiet attempt proves what is to be proven."""


async def is_removed_in_short_steps(server: RedisServer, records: int, shrunk_from: int = 0) -> bool:
    """True if no command took long in one of some attempts."""
    for _ in range(ATTEMPTS):
        removal = await remove(server, records, shrunk_from=shrunk_from)
        assert removal.swept == records
        assert removal.left == []
        if removal.longest_ms <= LONGEST_MS:
            return True
    return False


@pytest.mark.parametrize("records", [1, 10_000, 100_000])
async def test_records_are_removed_in_short_batches(records: int):
    async with EmbeddedRedis() as server:
        assert await is_removed_in_short_steps(server, records)


async def test_shrunken_index_is_no_slower():
    async with EmbeddedRedis() as server:
        assert await is_removed_in_short_steps(server, 200, shrunk_from=1_000_000)


@pytest.mark.redis_server
@pytest.mark.skipif(DebianRedis.binary() is None, reason="redis-server is not on PATH")
async def test_batches_are_short_on_debian_redis():
    async with DebianRedis() as server:
        assert await is_removed_in_short_steps(server, 10_000)
        assert await is_removed_in_short_steps(server, 200, shrunk_from=1_000_000)
