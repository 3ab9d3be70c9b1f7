"""A constraint in a type argument is enforced in calls, but does not stop what was stored without it."""

import asyncio
from dataclasses import dataclass
from typing import Annotated

import pytest
from pydantic import PositiveInt, StringConstraints

from dbgrains import Cluster, Grain, SerializationError, group_commit, workflow
from dbgrains.testing.cluster_fixture import cluster_of


@dataclass
class Box[T]:
    item: T


class Till(Grain, transactional=True):
    async def charge(self, box: Box[PositiveInt]) -> int:
        return box.item

    async def label(self, box: Box[Annotated[str, StringConstraints(strip_whitespace=True)]]) -> str:
        return box.item

    async def balance(self) -> Box[PositiveInt]:
        return Box(-1)

    @workflow
    async def settle(self, box: Box[PositiveInt]) -> None: ...


async def test_a_violation_fails_a_call_a_result_a_new_job_and_a_new_run():
    async with Cluster("shop", kinds=[Till]) as cluster:
        till = cluster.grain(Till, "a")
        attempts = [
            lambda: till.charge(Box(-1)),
            till.balance,
            lambda: cluster.outbox.call(till.charge, Box(-1)),
            lambda: till.settle.start(Box(-1)),
        ]

        for attempt in attempts:
            with pytest.raises(SerializationError, match="greater than 0"):
                await attempt()
        assert (await till.charge(Box(1)), await till.label(Box(" a "))) == (1, "a")


@pytest.mark.parametrize("decorate", [lambda method: method, group_commit], ids=["plain", "group_commit"])
async def test_a_job_that_was_stored_without_the_constraint_runs(decorate):
    charged = asyncio.Queue()

    class Before(Grain, kind="bank"):
        async def charge(self, box: Box[int]) -> None: ...

    class Bank(Grain, transactional=True):
        @decorate
        async def charge(self, box: Box[PositiveInt]) -> None:
            charged.put_nowait(box)

    async with cluster_of(1, kinds=[Bank], client=True) as cluster:
        before = cluster.client.grain(Before, "a")

        await cluster.client.outbox.call(before.charge, Box(-2))

        assert await asyncio.wait_for(charged.get(), 30) == Box(-2)


@pytest.mark.slow
async def test_a_caller_whose_class_lacks_the_constraint_is_rejected():
    class Before(Grain, kind="till"):
        async def charge(self, box: Box[int]) -> int: ...

    async with cluster_of(1, kinds=[Till], client=True) as cluster:
        with pytest.raises(SerializationError, match="greater than 0"):
            await cluster.client.grain(Before, "a").charge(Box(-1))


async def test_a_run_that_was_started_without_the_constraint_completes():
    class Before(Grain, kind="bank"):
        @workflow
        async def settle(self, box: Box[int]) -> int: ...

    class Bank(Grain):
        @workflow
        async def settle(self, box: Box[PositiveInt]) -> int:
            return box.item

    async with cluster_of(1, kinds=[Bank], client=True) as cluster:
        run = await cluster.client.grain(Before, "a").settle.start(Box(-3))

        assert await run.result() == -3
