"""A subscription that is at-most-once by accident is reported, as is a function that expects the bare message."""

from dataclasses import dataclass
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Context

WEAKENED = "subscribing again has weakened a subscription to at-most-once"


async def test_function_that_subscribes_again_without_its_guarantee_warns():
    async def receive(context) -> None: ...

    async with Cluster("shop") as cluster:
        await cluster.subscribe("orders", receive, guarantee="at_least_once")
        with capture_logs() as lines:
            await cluster.subscribe("orders", receive)

    assert WEAKENED in [one["event"] for one in lines]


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
