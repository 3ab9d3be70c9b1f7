"""The servers that tests run on. All but the embedded Valkey are skipped if they are not installed."""

from pathlib import Path

import fakeredis
import pytest
from redis import Redis

from dbgrains.testing.redis_server import DebianRedis, EmbeddedRedis, RedisServer
from tests.support.lua import require_lua


class Redis62(RedisServer):
    """The oldest supported version. The Makefile installs it from conda-forge."""

    @staticmethod
    def binary() -> str | None:
        path = Path(__file__).parents[2] / ".matrix" / "redis-6.2" / "bin" / "redis-server"
        return str(path) if path.exists() else None


needs_redis = [
    pytest.mark.redis_server,
    pytest.mark.skipif(DebianRedis.binary() is None, reason="redis-server is not on PATH"),
]
needs_redis_62 = [
    pytest.mark.redis_server,
    pytest.mark.skipif(Redis62.binary() is None, reason="run `make .matrix/redis-6.2`, which needs micromamba"),
]

REDIS_SERVERS = [
    pytest.param(DebianRedis, id="redis", marks=needs_redis),
    pytest.param(Redis62, id="redis-6.2", marks=needs_redis_62),
]
ALL_SERVERS = [pytest.param(EmbeddedRedis, id="valkey"), *REDIS_SERVERS]


def fake_server() -> fakeredis.FakeServer:
    """A fakeredis that calls itself 6.2: it has no EVALSHA_RO, which later servers are sent."""
    require_lua()
    return fakeredis.FakeServer(version=(6, 2))


def promote(server: RedisServer) -> None:
    """Make the server a replica, and a primary again before it has connected to anybody."""
    with Redis(port=server.port) as client, client.pipeline(transaction=True) as both:
        both.execute_command("REPLICAOF", "127.0.0.1", server.port)
        both.execute_command("REPLICAOF", "NO", "ONE")
        both.execute()
