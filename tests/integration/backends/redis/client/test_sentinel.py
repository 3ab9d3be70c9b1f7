"""Sentinels that require a login."""

import pytest

from dbgrains import Cluster, StorageAuthError
from tests.support.redis_deployments import SentinelServers

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module")
def url():
    with SentinelServers(replicas=0, sentinels=1, down_after_s=60) as servers:
        servers.sentinels[0].reply_to("ACL", "SETUSER", "shop", "on", "+@all", ">of-shop")
        servers.sentinels[0].reply_to("ACL", "SETUSER", "default", "resetpass", ">made&up")
        yield servers.url


@pytest.mark.parametrize("query", ["sentinel_password=made%26up", "sentinel_username=shop&sentinel_password=of-shop"])
async def test_uses_url_credentials(url, query):
    async with Cluster("shop", redis=f"{url}?{query}") as cluster:
        assert len(cluster.members) == 1


@pytest.mark.parametrize("query", ["", "sentinel_password=mistyped"])
async def test_login_error_hides_password(url, query):
    with pytest.raises(StorageAuthError, match="sentinel_password=") as raised:
        await Cluster("shop", redis=f"{url}?{query}").start_member()

    assert "mistyped" not in str(raised.value)
