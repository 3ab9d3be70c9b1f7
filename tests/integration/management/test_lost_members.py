"""A killed member is reported to operators, and a graceful shutdown raises no alarm."""

import pytest

from dbgrains.management.client.inspector import Inspector
from dbgrains.management.client.survey import ClusterView, Survey
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.short_lease
async def test_only_crashed_member_is_reported_lost():
    async with cluster_of(4, client=True) as cluster:
        survey = Survey(Inspector(cluster.client, 5.0))
        left, killed = cluster.members[-2:]
        left_id, killed_id = left.member_id, killed.member_id

        async def seen() -> ClusterView:
            return await survey.look()

        async def left_is_told() -> bool:
            return any((event.what, event.about) == ("left", left_id) for event in (await seen()).events)

        async def has_lost() -> bool:
            return bool((await seen()).lost)

        others = [member._node.gossiper.machine for member in cluster.members if member is not left]
        await until(lambda: all(machine.heartbeat_of(left_id) for machine in others))  # it has only just joined
        await cluster.leave(left)
        await until(left_is_told)
        before = (await seen()).lost
        await cluster.kill(killed)
        await until(has_lost, 30)
        after = (await seen()).lost

    assert before == []
    assert [(one.id, one.is_replaced) for one in after] == [(killed_id, False)]
