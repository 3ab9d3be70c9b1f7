"""Real servers for the pages that show Redis and PostgreSQL."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest
import structlog

from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis


@pytest.fixture
def no_logs() -> Iterator[None]:
    """Log through `logging`, which pytest captures: a page shows the output of its examples without log lines."""
    structlog.reset_defaults()
    yield
    structlog.reset_defaults()
    for name in logging.root.manager.loggerDict:  # a page shows how to choose levels
        if name.startswith("dbgrains"):
            logging.getLogger(name).setLevel(logging.NOTSET)


@pytest.fixture
def redis_url() -> Iterator[str]:
    """A new server, as with `dbgrains run --dev`. A quarantine would use up most of the first call's timeout."""
    with EmbeddedRedis(skip_quarantine=True) as server:
        yield server.url


@pytest.fixture(scope="session")
def postgres_url() -> Iterator[str]:
    """A server of this machine's PostgreSQL."""
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server.dsn
