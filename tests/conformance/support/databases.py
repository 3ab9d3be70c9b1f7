"""A member that stores its state and jobs in memory, Redis or PostgreSQL."""

import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest

from dbgrains import Cluster, PostgresStateStore, RedisIdentityStorage, Reminders
from dbgrains.testing.cluster_fixture import open_storage

DATABASES = ["memory", *(pytest.param(name, marks=pytest.mark.slow) for name in ("valkey", "postgres"))]


def server_of(request: pytest.FixtureRequest) -> Any:
    """The server for a fixture with `params=DATABASES`. That fixture must be synchronous."""
    return None if request.param == "memory" else request.getfixturevalue(request.param)


@asynccontextmanager
async def member_on(server: Any, kinds: Sequence[Any]) -> AsyncIterator[Cluster]:
    name, options = f"test-{uuid.uuid4().hex[:12]}", {}
    if hasattr(server, "dsn"):
        states = PostgresStateStore(server.dsn)
        options["extensions"] = [states, Reminders(states.reminder_store())]
    elif server is not None:
        await open_storage(RedisIdentityStorage(server.url), name)
        options["redis"] = server.url
    async with Cluster(name, kinds=kinds, **options) as cluster:
        yield cluster
