"""The servers and event loops that suites run on."""

import asyncio
from collections.abc import Callable, Iterator, Mapping

import pytest

from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer
from tests.support.redis_deployments import ClusterServers
from tests.support.redis_servers import REDIS_SERVERS


def pytest_asyncio_loop_factories(
    item: pytest.Function,
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]] | None:
    """Classes with `on_asyncios_loop = True` run on asyncio's own event loop, the others as all tests do."""
    return {"asyncio": asyncio.new_event_loop} if getattr(item.cls, "on_asyncios_loop", False) else None


@pytest.fixture(scope="module")
def valkey() -> Iterator[RedisServer]:
    """An embedded Valkey that keeps its data across a restart."""
    with EmbeddedRedis(persistent=True) as server:
        yield server


@pytest.fixture(scope="module", params=REDIS_SERVERS)
def redis_server(request: pytest.FixtureRequest) -> Iterator[RedisServer]:
    """Each Redis, likewise."""
    with request.param(persistent=True) as server:
        yield server


@pytest.fixture(scope="module")
def cluster_servers() -> Iterator[ClusterServers]:
    """The nodes of a Redis Cluster."""
    with ClusterServers() as servers:
        yield servers
