import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.migration import Site


@pytest.fixture(scope="module")
def postgres_url():
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server.dsn


@pytest.fixture(params=["redis", pytest.param("postgres", marks=pytest.mark.slow)])
async def site(request):
    if request.param == "postgres":
        yield Site(postgres=request.getfixturevalue("postgres_url"))
    else:
        async with EmbeddedRedis(skip_quarantine=True) as redis:
            yield Site(redis=redis.url)
