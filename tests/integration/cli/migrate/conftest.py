import pytest

from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.migration import Site
from tests.support.postgres_quarantine import skip_quarantine


@pytest.fixture(params=["redis", pytest.param("postgres", marks=pytest.mark.slow)])
async def site(request):
    if request.param == "postgres":
        site = Site(postgres=request.getfixturevalue("postgres_url"))
        await skip_quarantine(site.database["postgres"], site.name)
        yield site
    else:
        async with EmbeddedRedis(skip_quarantine=True) as redis:
            yield Site(redis=redis.url)
