"""Grains of the last member can call each other during its shutdown."""

import asyncio
from typing import Any

import pytest

from dbgrains import CallCycleError, Cluster, ClusterConfig, Grain, Topics
from dbgrains.testing.cluster_fixture import cluster_of
from tests.integration.support.clusters import LEASE, AloneSite

written: list[str] = []


class Archive(Grain):
    """Is needed for the first time when everything ends."""

    async def keep(self, lines: int) -> None:
        written.append(f"{lines} archived")


class Journal(Grain):
    def __init__(self, context: Any) -> None:
        super().__init__(context)
        self.lines = 0

    async def write(self, line: str) -> None:
        self.lines += 1
        written.append(line)

    async def on_stopping(self) -> None:
        if self.lines:
            await self.context.grain(Archive, "all").keep(self.lines)


class Session(Grain):
    async def log_in(self) -> None:
        await self.context.grain(Journal, "all").write("came")

    async def on_stopping(self) -> None:
        await asyncio.sleep(0)
        await self.context.grain(Journal, "all").write("left")


@pytest.mark.parametrize("site", [AloneSite(), None], ids=["alone", "with leases"])
async def test_stopping_grains_can_call_others(site: Any):
    written.clear()
    config = ClusterConfig(lease=LEASE)
    async with cluster_of(1, kinds=[Archive, Journal, Session], site=site, config=config) as fixture:
        member = fixture.members[0]
        await asyncio.gather(*(member.grain(Session, str(number)).log_in() for number in range(300)))

        await fixture.leave(member)

    assert written.count("came") == written.count("left") == 300
    assert sum(int(line.split()[0]) for line in written if line.endswith("archived")) == 600


@pytest.mark.slow
async def test_mutual_calls_do_not_block_shutdown():
    ended: list[str] = []

    class Left(Grain):
        async def touch(self) -> None:
            return None

        async def on_stopping(self) -> None:
            ended.append("left")
            await self.context.grain(Right, self.context.identity).touch()

    class Right(Grain):
        async def touch(self) -> None:
            return None

        async def on_stopping(self) -> None:
            ended.append("right")
            try:
                await self.context.grain(Left, self.context.identity).touch()
            except CallCycleError:
                ended.append("told")

    async with cluster_of(1, kinds=[Left, Right], site=AloneSite()) as fixture:
        member: Cluster = fixture.members[0]
        await member.grain(Left, "1").touch()
        await member.grain(Right, "1").touch()

        async with asyncio.timeout(5):
            await fixture.leave(member)

    assert {"left", "right"} <= set(ended)
    assert len(ended) < 20


async def test_stopping_grain_can_use_cluster():
    written.clear()

    class Till(Grain):
        async def open(self) -> None: ...

        async def on_stopping(self) -> None:
            result = await cluster.publisher().publish("sales", "closed")
            await cluster.grain(Archive, "all").keep(result.accepted)

    async with Cluster("shop", kinds=[Archive, Till], extensions=[Topics()]) as cluster:
        await cluster.grain(Till, "a").open()

    assert written == ["1 archived"]
