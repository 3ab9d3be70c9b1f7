"""Operators are answered while members are dead, starting or leaving."""

from __future__ import annotations

import pytest

from dbgrains import ClusterStateError
from dbgrains.management.client.topics import inspect_topic
from dbgrains.testing.cluster_fixture import cluster_of


@pytest.mark.short_lease
async def test_another_member_is_asked_when_the_newest_one_is_dead_and_nobody_has_noticed():
    async with cluster_of(2, topics=True, client=True) as cluster:
        before = await inspect_topic(cluster.client, "news")
        dead = await cluster.add_member()
        await cluster.agreed()
        await cluster.kill(dead, noticed=False)

        assert await inspect_topic(cluster.client, "news") == before
        assert dead.member_id in cluster.client.member_list.topology


async def test_without_a_member_that_knows_the_answer_the_error_says_what_is_missing():
    async with cluster_of(1, client=True) as cluster:
        with pytest.raises(ClusterStateError, match=r"hosts topics; add them: Cluster\(extensions=\[Topics"):
            await inspect_topic(cluster.client, "news")
