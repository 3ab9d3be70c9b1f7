"""A server for a cluster that has only Redis or only PostgreSQL."""

from contextlib import contextmanager

import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis

DATABASES = ["redis", "postgres"]


@contextmanager
def server_url(database):
    if database == "redis":
        with EmbeddedRedis(skip_quarantine=True) as redis:
            yield redis.url
    elif binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    else:
        with PostgresServer() as postgres:
            yield postgres.dsn
