"""`all_run` tells whether a rolling upgrade has ended."""

import pytest

from dbgrains import Cluster
from dbgrains.core.membership.releases import RELEASE_LABEL, all_run
from dbgrains.model.topology import Member


@pytest.mark.parametrize(
    ("versions", "expected"),
    [
        ([], True),
        (["0.6.0.dev0", "0.6.1", "0.10.0", "1.0.0"], True),
        (["0.6.0", None], False),
        (["0.5.9"], False),
        (["latest"], False),
    ],
)
def test_every_member_must_run_the_release(versions, expected):
    members = [Member("a.1", "a:1", labels={RELEASE_LABEL: version} if version else {}) for version in versions]

    assert all_run(members, (0, 6)) is expected


async def test_member_advertises_its_release():
    async with Cluster("shop") as cluster:
        [member] = cluster.members

    assert all_run([member], (0, 6))
    assert not all_run([member], (99, 0))
