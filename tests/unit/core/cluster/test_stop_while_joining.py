"""Stopping a cluster while it joins aborts the start and leaks nothing."""

import asyncio

import pytest

from dbgrains import Cluster, ClusterNotRunningError, SingleNodeIdentityLookup
from dbgrains.core.cluster.lifecycle import ClusterState
from tests.support.waiting import until


class SlowLookup(SingleNodeIdentityLookup):
    """Lookup whose start waits for the test; knows whether it runs."""

    def __init__(self) -> None:
        super().__init__()
        self.door = asyncio.Event()
        self.entered = False
        self.running = False

    async def start(self, services) -> None:
        self.entered = True
        await self.door.wait()
        await super().start(services)
        self.running = True

    async def stop(self) -> None:
        self.running = False
        await super().stop()


class SlowExtension:
    def __init__(self) -> None:
        self.entered = False
        self.stopped = False

    async def start(self, cluster) -> None:
        self.entered = True
        await asyncio.Event().wait()

    async def stop(self) -> None:
        self.stopped = True


async def test_start_reports_stop():
    lookup = SlowLookup()
    cluster = Cluster(name="test", lookup=lookup)
    starting = asyncio.create_task(cluster.start_member())
    await until(lambda: lookup.entered)

    await cluster.shutdown()
    lookup.door.set()

    with pytest.raises(ClusterNotRunningError, match="was stopped before it had joined"):
        await starting
    with pytest.raises(ClusterNotRunningError):
        await cluster.joined
    assert cluster.state is ClusterState.STOPPED
    assert not lookup.running


async def test_starting_extension_is_stopped():
    extension = SlowExtension()
    cluster = Cluster(name="test", lookup=SingleNodeIdentityLookup(), extensions=[extension])
    starting = asyncio.create_task(cluster.start_member())
    await until(lambda: extension.entered)

    await cluster.shutdown()

    with pytest.raises(ClusterNotRunningError):
        await starting
    assert extension.stopped


async def test_cancelled_start_leaks_nothing():
    lookup = SlowLookup()
    cluster = Cluster(name="test", lookup=lookup)
    starting = asyncio.create_task(cluster.start_member())
    await until(lambda: lookup.entered)

    starting.cancel()

    with pytest.raises(asyncio.CancelledError):
        await starting
    assert cluster.state is ClusterState.STOPPED
    assert cluster.stopped.is_reached
    lookup.door.set()
    await asyncio.sleep(0)
    assert not lookup.running
