"""All records of a dead member are removed in small batches. `make chaos` times them, with a million records."""

import pytest

from dbgrains.testing.redis_server import DebianRedis, EmbeddedRedis, RedisServer
from tests.long.chaos.removal import remove

BATCH_MAX = 64
BLOCKING = {"keys", "smembers", "sort", "spop", "srandmember", "sdiff", "sinter", "sunion"}
"""Commands whose duration grows with the size that a set or the database has, or once had."""


async def assert_removed_in_batches(server: RedisServer, records: int, shrunk_from: int = 0):
    removal = await remove(server, records, shrunk_from=shrunk_from)

    assert (removal.swept, removal.left) == (records, [])
    assert removal.largest_batch <= BATCH_MAX
    assert "sscan" in removal.commands
    assert not removal.commands & BLOCKING


@pytest.mark.parametrize("records", [1, 10_000])
async def test_records_are_removed_in_short_batches(records: int):
    async with EmbeddedRedis() as server:
        await assert_removed_in_batches(server, records)


async def test_shrunken_index_is_scanned_in_batches():
    async with EmbeddedRedis() as server:
        await assert_removed_in_batches(server, 200, shrunk_from=50_000)


@pytest.mark.redis_server
@pytest.mark.skipif(DebianRedis.binary() is None, reason="redis-server is not on PATH")
async def test_batches_are_short_on_debian_redis():
    async with DebianRedis() as server:
        await assert_removed_in_batches(server, 10_000)
        await assert_removed_in_batches(server, 200, shrunk_from=50_000)
