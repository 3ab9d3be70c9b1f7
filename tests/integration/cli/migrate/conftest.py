import pytest

from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.migration import Site


@pytest.fixture(params=["redis", pytest.param("postgres", marks=pytest.mark.slow)])
async def site(request):
    if request.param == "postgres":
        yield Site(postgres=request.getfixturevalue("postgres_url"))
    else:
        async with EmbeddedRedis(skip_quarantine=True) as redis:
            yield Site(redis=redis.url)
