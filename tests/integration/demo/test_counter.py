"""Storage of the demo's counters with lookups that have no records: an older token cannot write."""

import uuid
from collections.abc import AsyncIterator

import pytest

from dbgrains.demo.counter import TokenStates
from dbgrains.errors import StateFencedError
from dbgrains.testing.redis_server import EmbeddedRedis

BIG = 1 << 61
"""Tokens have more bits than a Lua number."""


@pytest.fixture
async def states() -> AsyncIterator[TokenStates]:
    async with EmbeddedRedis() as server:
        states = TokenStates(server.url, f"c{uuid.uuid4().hex[:8]}")
        yield states
        await states.stop()


async def test_load_returns_last_save(states: TokenStates):
    assert await states.load("counter", "1", 5) == 0
    await states.save("counter", "1", 5, 41)
    await states.save("counter", "1", 5, 42)

    assert await states.load("counter", "1", 6) == 42
    assert await states.load("counter", "2", 6) == 0


@pytest.mark.parametrize(("old", "new"), [(9, 10), (BIG, BIG + 1), (BIG + 1, BIG + 10**6)])
async def test_superseded_token_is_fenced(states: TokenStates, old: int, new: int):
    await states.load("counter", "1", old)
    await states.load("counter", "1", new)

    with pytest.raises(StateFencedError, match="a newer activation"):
        await states.save("counter", "1", old, 1)
    with pytest.raises(StateFencedError):
        await states.load("counter", "1", old)

    await states.save("counter", "1", new, 7)
    assert await states.load("counter", "1", new) == 7
