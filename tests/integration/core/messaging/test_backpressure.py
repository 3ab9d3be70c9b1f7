"""Calls beyond the capacity of the queues wait and arrive in order. A timeout names the queue that was full."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any, ClassVar

import pytest

from dbgrains import Cluster, ClusterConfig, Grain, Outcome, QueueTimeoutError, oneway
from dbgrains.testing.cluster_fixture import cluster_of
from tests.integration.support.clusters import LAYOUTS, LEASE, AloneSite
from tests.support.waiting import until

COUNT = 600


class Ledger(Grain):
    """Writes entries, one after another. `door` holds the first one up."""

    door = asyncio.Event()
    latest: ClassVar[Any]

    def __init__(self) -> None:
        Ledger.latest = self
        self.entries: list[int] = []

    async def add(self, entry: int) -> int:
        await self.door.wait()
        self.entries.append(entry)
        return len(self.entries)

    @oneway
    async def note(self, entry: int) -> None:
        await self.door.wait()
        self.entries.append(entry)

    async def all(self) -> list[int]:
        return self.entries

    async def size(self, page: bytes) -> int:
        await asyncio.sleep(0)
        return len(page)


@pytest.fixture(params=LAYOUTS)
async def caller(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    """The caller of ledgers with small mailboxes."""
    Ledger.door = asyncio.Event()
    layout = request.param
    async with cluster_of(
        1 if layout == "alone" else 2,
        kinds=[Ledger.kind(mailbox_count_max=5)],
        client=layout == "client",
        site=AloneSite() if layout == "alone" else None,
        config=ClusterConfig(lease=LEASE, parked_requests_max=5),
    ) as fixture:
        yield fixture.client if layout == "client" else fixture.members[0]


async def test_calls_to_one_grain_run_in_order(caller: Cluster):
    Ledger.door.set()
    ledger = caller.grain(Ledger, "a", timeout=30)

    for _ in ("cold", "warm"):
        await asyncio.gather(*(ledger.add(number) for number in range(COUNT)))

    assert await ledger.all() == [*range(COUNT)] * 2


@pytest.mark.slow
async def test_first_calls_to_many_grains_succeed(caller: Cluster):
    Ledger.door.set()
    calls = [caller.grain(Ledger, str(number), timeout=30).add(number) for number in range(COUNT)]

    assert await asyncio.gather(*calls) == [1] * COUNT


@pytest.mark.slow
async def test_timeout_names_full_queue(caller: Cluster):
    await caller.grain(Ledger, "a").all()
    ledger = caller.grain(Ledger, "a", timeout=1)

    answers = await asyncio.gather(*(ledger.add(number) for number in range(20)), return_exceptions=True)
    # A call's deadline expires later on a remote member than for its caller, by the call's time in transit.
    await until(lambda: not Ledger.latest.context.box)
    Ledger.door.set()

    late = [answer for answer in answers if isinstance(answer, QueueTimeoutError)]
    assert len(late) >= 14, Counter(map(repr, answers))
    assert all(error.outcome is Outcome.NOT_STARTED and 0.5 < error.waited_s < 1.1 for error in late)
    assert "ledger/a.add: the mailbox of grain ledger/a was full (5 messages) for the " in str(late[0])
    assert await caller.grain(Ledger, "a").all() in ([0], [])


@pytest.mark.slow
async def test_one_way_calls_get_backpressure(caller: Cluster):
    ledger = caller.grain(Ledger, "a", timeout=30)
    await ledger.all()
    calls = [asyncio.create_task(ledger.note(number)) for number in range(COUNT)]
    await asyncio.sleep(0.2)
    assert sum(call.done() for call in calls) < 10

    Ledger.door.set()
    await asyncio.gather(*calls)

    assert await ledger.all() == list(range(COUNT))
