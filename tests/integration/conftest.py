"""Setup for the integration tests."""

from collections.abc import AsyncIterator

import pytest

import dbgrains.grpc_server  # noqa: F401  grpc reads its log verbosity on import, and this package lowers it
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer


@pytest.fixture
async def server() -> AsyncIterator[RedisServer]:
    """A new Redis, whose quarantine is not skipped."""
    async with EmbeddedRedis() as server:
        yield server
