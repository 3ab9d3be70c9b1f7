"""The order in which one caller's requests to one grain start."""

import asyncio
from collections import defaultdict
from typing import ClassVar

import pytest

from dbgrains import Cluster, Grain, oneway
from dbgrains.actor.context import Context
from dbgrains.actor.props import Props
from dbgrains.actor.scheduler.workers import BEGUN_MAX
from dbgrains.backends.memory.membership import InMemoryAgent, InMemoryProvider
from dbgrains.config import ClusterConfig
from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.grains.kind import ClusterKind
from dbgrains.core.messaging.route import RETRY_BATCH_MAX
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.testing.cluster_fixture import cluster_of
from tests.integration.support.actor_grains import Say
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_warm", [False, True])
@pytest.mark.parametrize("waits", [False, True])
async def test_order_survives_loop_yield(is_warm: bool, waits: bool) -> None:
    log: list[int] = []

    def plain(context: Context) -> object:
        if isinstance(context.message, int):
            log.append(context.message)
            return context.message
        return None

    async def waiting(context: Context) -> object:
        answer = plain(context)
        await asyncio.sleep(0)
        return answer

    kind = ClusterKind("kind", Props.from_function(waiting if waits else plain))
    async with Cluster(
        name="test", provider=InMemoryProvider(InMemoryAgent()), lookup=SingleNodeIdentityLookup(), kinds=[kind]
    ) as cluster:
        if is_warm:
            await cluster.request("a", "kind", -1)
            log.clear()

        await asyncio.gather(*(cluster.request("a", "kind", number) for number in range(300)))

    assert log == list(range(300))


@pytest.mark.parametrize("is_client", [True, False])
async def test_in_flight_calls_keep_order_across_deactivation(is_client: bool) -> None:
    log: list[int] = []

    def receive(context: GrainCell) -> int | None:
        if not isinstance(context.message, Say):
            return None
        number = int(context.message.word)
        log.append(number)
        if number % 5 == 0:
            context.deactivate()
        return number

    kind = ClusterKind("kind", Props.from_function(receive))
    async with cluster_of(2, kinds=[kind], messages=[Say], client=True) as fixture:
        caller = fixture.client if is_client else fixture.members[0]
        identity = await _hosted_by(fixture.members[1], caller)
        calls = []
        for number in range(300):
            calls.append(asyncio.create_task(caller.request(identity, "kind", Say(str(number)))))
            await asyncio.sleep(0)  # so that the requests are sent in many frames

        assert await asyncio.gather(*calls) == list(range(300))

    assert [number for number in log if number >= 0] == list(range(300))


async def test_order_survives_backpressure() -> None:
    log: list[object] = []

    def receive(context: GrainCell) -> object:
        if context.message == "leave":
            context.deactivate()
        elif isinstance(context.message, int):
            log.append(context.message)
        return "done"

    config = ClusterConfig(activations_max=1, retry_min_s=0.01, retry_max_s=0.01)
    kind = ClusterKind("kind", Props.from_function(receive))
    async with Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[kind], config=config) as cluster:
        await cluster.request("a", "kind", "work")
        calls = [asyncio.create_task(cluster.request("b", "kind", number)) for number in range(RETRY_BATCH_MAX + 10)]
        await until(lambda: cluster._is_backing_off("kind", "b"))

        await cluster.request("a", "kind", "leave")
        await asyncio.gather(*calls)

    assert log == list(range(RETRY_BATCH_MAX + 10))


async def _hosted_by(member: Cluster, caller: Cluster) -> str:
    """Return an identity that is active on `member`, and whose location `caller` has cached."""
    for number in range(100):
        await caller.request(f"grain-{number}", "kind", Say("-1"))
        if any(one.identity == f"grain-{number}" for one in member.activations()):
            return f"grain-{number}"
    raise AssertionError("a hundred grains, and all on one of two members")


class Ledger(Grain):
    sent: ClassVar[defaultdict[str, list[str]]] = defaultdict(list)

    def __init__(self) -> None:
        self._entries: list[str] = []

    async def open(self) -> None:
        self.sent[self.context.identity].append("from the grain")
        await self.context.grain(Ledger, self.context.identity).note("from the grain")

    @oneway
    async def note(self, entry: str) -> None:
        self._entries.append(entry)

    async def entries(self) -> list[str]:
        return self._entries


async def _assert_notes_keep_their_order(cluster: Cluster, count: int) -> None:
    Ledger.sent.clear()
    ledgers = {str(number): cluster.grain(Ledger, str(number), timeout=60) for number in range(count)}

    async def note(name: str) -> None:
        Ledger.sent[name].append("from the caller")
        await ledgers[name].note("from the caller")

    await asyncio.gather(*(call for name, ledger in ledgers.items() for call in (ledger.open(), note(name))))

    assert {name: await ledger.entries() for name, ledger in ledgers.items()} == Ledger.sent


async def test_first_method_overtakes_no_call_that_waited_for_the_activation() -> None:
    async with cluster_of(1, kinds=[Ledger]) as cluster:
        await _assert_notes_keep_their_order(cluster.members[0], 1)


async def test_first_method_overtakes_no_call_that_was_deferred_in_a_burst() -> None:
    async with Cluster("test", kinds=[Ledger]) as cluster:
        await _assert_notes_keep_their_order(cluster, 2 * BEGUN_MAX)


async def test_first_method_overtakes_no_call_that_waited_for_the_lookup() -> None:
    class SlowLookup(SingleNodeIdentityLookup):
        async def locate(self, identity, avoid):
            await asyncio.sleep(0)
            return await super().locate(identity, avoid)

    async with Cluster("test", kinds=[Ledger], lookup=SlowLookup()) as cluster:
        await _assert_notes_keep_their_order(cluster, 1)
