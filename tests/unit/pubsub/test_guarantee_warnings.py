"""A subscription that is at-most-once by accident is reported, as is a function that expects the bare message."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Context, Grain, Topics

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


@dataclass
class Order:
    sku: str


@pytest.mark.parametrize(
    ("annotation", "count"), [(str, 1), (Order, 1), ("list[int]", 1), (Context, 0), (Any, 0), ("Undefined", 0)]
)
async def test_function_that_is_annotated_with_a_message_warns_once(annotation, count):
    async def receive(message) -> None: ...

    receive.__annotations__["message"] = annotation

    async with Cluster("shop") as cluster:
        with capture_logs() as logged:
            await cluster.subscribe("orders", receive)
            await cluster.subscribe("returns", receive)

    assert sum("gets a context" in one["event"] for one in logged) == count
