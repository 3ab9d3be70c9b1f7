"""Management requests succeed while members are dead, starting or leaving."""

import pytest

from dbgrains import ClusterStateError
from dbgrains.management.client.topics import inspect_topic
from dbgrains.testing.cluster_fixture import cluster_of


@pytest.mark.short_lease
async def test_undetected_crash_falls_back_to_other_member():
    async with cluster_of(2, topics=True, client=True) as cluster:
        before = await inspect_topic(cluster.client, "news")
        dead = await cluster.add_member()
        await cluster.agreed()
        await cluster.kill(dead, noticed=False)

        assert await inspect_topic(cluster.client, "news") == before
        assert dead.member_id in cluster.client.member_list.topology


async def test_error_names_missing_capability():
    async with cluster_of(1, client=True) as cluster:
        with pytest.raises(ClusterStateError, match=r"hosts topics; add them: Cluster\(extensions=\[Topics"):
            await inspect_topic(cluster.client, "news")
