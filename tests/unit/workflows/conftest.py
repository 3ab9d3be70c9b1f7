"""A cluster with the grains of `shop`."""

from collections.abc import AsyncIterator, Iterator
from uuid import uuid4

import pytest

from dbgrains import (
    Cluster,
    PostgresStateStore,
    Reminders,
)
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.unit.workflows.shop import (
    Account,
    Order,
    deployed,
    effects,
    gates,
)


@pytest.fixture(scope="package")
def postgres() -> Iterator[PostgresServer]:
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server


@pytest.fixture(params=["memory", pytest.param("postgres", marks=pytest.mark.thorough)])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    extensions = []
    if request.param == "postgres":
        states = PostgresStateStore(request.getfixturevalue("postgres").dsn)
        extensions = [states, Reminders(states.reminder_store())]
    async with Cluster(uuid4().hex, kinds=[Account, Order], extensions=extensions) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _reset() -> None:
    for one in (effects, gates, deployed):
        one.clear()
