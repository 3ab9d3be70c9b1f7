"""Publishes in bursts, and readers of quiet topics, in virtual time."""

import asyncio
from typing import Any

import pytest

from dbgrains import TopicsConfig
from tests.support.simulation import run_on_member, topic_stage


@pytest.mark.thorough
def test_publishes_do_not_overtake_burst(seed: int):
    got: list[int] = []

    async def handler(context: Any) -> None:
        got.append(context.message)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", handler)
        publisher = cluster.publisher()
        async with asyncio.TaskGroup() as group:
            for number in range(170):
                group.create_task(publisher.publish("news", number))
                if number >= 150:
                    await asyncio.sleep(0)

    run_on_member(work, topic_stage(), seed=seed, settle_s=600)

    assert got == list(range(170))


@pytest.mark.thorough
def test_reader_survives_topic_deactivations(seed: int):
    async def work(cluster: Any) -> None:
        first = asyncio.ensure_future(anext(cluster.messages("kept", start="first")))
        await asyncio.sleep(200)
        await cluster.publisher().publish("kept", "late")
        assert (await first).value == "late"

    run_on_member(work, topic_stage(topics=TopicsConfig(idle_timeout_s=10.0)), seed=seed, settle_s=600)
