"""Pending saves start with the signal, even if the member leaves only after a server has finished its requests."""

import asyncio
import signal

import pytest

from dbgrains import Cluster, ClusterConfig, ClusterState, Grain, State
from dbgrains.asgi import cluster_lifespan
from dbgrains.cluster.dedicated_member import serve
from dbgrains.core.cluster.internals import internals
from dbgrains.process import signals
from dbgrains.state.memory import MemoryStateStore
from tests.support.waiting import until


class Page(Grain, transactional=False):
    views = State(int, default=0)

    async def record(self) -> None:
        self.views.value += 1
        self.views.save_later(within=3600)


class CountingStore(MemoryStateStore):
    writes = 0

    async def write(self, *arguments):
        reply = await super().write(*arguments)
        self.writes += 1
        return reply


@pytest.fixture
def store():
    return CountingStore()


@pytest.fixture
def cluster(store):
    before = signal.getsignal(signal.SIGTERM)
    cluster = Cluster("site", kinds=[Page], config=ClusterConfig(shutdown_timeout_s=60))
    internals(cluster).own_states = store
    yield cluster
    signal.signal(signal.SIGTERM, before)


def busy_server(*_):
    """The signal handler of a server that waits for an open request."""


async def check_signal_starts_saves(cluster, store):
    await cluster.grain(Page, "home").record()
    assert store.writes == 0

    signal.raise_signal(signal.SIGTERM)

    await until(lambda: store.writes == 1)
    assert cluster.state is ClusterState.RUNNING


@pytest.mark.parametrize("lame_duck_s", [0, 3600])
async def test_web_server(cluster, store, lame_duck_s):
    signal.signal(signal.SIGTERM, busy_server)
    async with cluster_lifespan(cluster, lame_duck_s=lame_duck_s)(None):
        await check_signal_starts_saves(cluster, store)


async def test_application_that_stops_first(cluster, store, monkeypatch):
    monkeypatch.setattr(signals, "CHECK_INTERVAL_S", 0.01)
    is_checked = asyncio.Event()

    async def application(_):
        signal.signal(signal.SIGTERM, busy_server)
        await until(lambda: signal.getsignal(signal.SIGTERM) is not busy_server)
        await check_signal_starts_saves(cluster, store)
        is_checked.set()

    await serve(cluster, until=application)

    assert is_checked.is_set()
