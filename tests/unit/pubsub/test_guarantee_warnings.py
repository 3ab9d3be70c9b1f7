"""A subscription that is at-most-once by accident is reported."""

from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, Topics

DEFAULT, WEAK, STRONG = {}, {"guarantee": "at_most_once"}, {"guarantee": "at_least_once"}
NOT_CHOSEN = "a grain subscribes to a persistent topic without choosing a guarantee"
WEAKENED = "subscribing again has weakened a subscription to at-most-once"


class Revenue(Grain):
    async def on_receive(self, cents: int) -> None: ...


@pytest.mark.parametrize(
    ("topic", "calls", "expected"),
    [
        ("orders", [DEFAULT, DEFAULT], [NOT_CHOSEN]),
        ("orders", [WEAK, WEAK, STRONG, STRONG], []),
        ("orders", [STRONG, WEAK], [WEAKENED]),
        ("clicks", [DEFAULT, DEFAULT], []),
        ("clicks", [STRONG, DEFAULT], [WEAKENED]),
    ],
)
async def test_warnings(topic, calls, expected):
    async with Cluster("shop", kinds=[Revenue], extensions=[Topics(keep={"orders": timedelta(days=7)})]) as cluster:
        with capture_logs() as lines:
            for options in calls:
                await cluster.subscribe(topic, cluster.grain(Revenue, "all"), **options)

    assert [one["event"] for one in lines if one["event"] in (NOT_CHOSEN, WEAKENED)] == expected
