"""The logs and the PostgreSQL server of the pages' examples."""

import logging
from collections.abc import Iterator

import pytest
import structlog

from dbgrains.testing.postgres_server import PostgresServer, binaries


@pytest.fixture
def no_logs() -> Iterator[None]:
    """Log through `logging`, which pytest captures: a page shows the output of its examples without log lines."""
    structlog.reset_defaults()
    yield
    structlog.reset_defaults()
    for name in logging.root.manager.loggerDict:  # a page shows how to choose levels
        if name.startswith("dbgrains"):
            logging.getLogger(name).setLevel(logging.NOTSET)


@pytest.fixture(scope="session")
def postgres_url() -> Iterator[str]:
    """A server of this machine's PostgreSQL."""
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server.dsn
