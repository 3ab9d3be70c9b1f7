"""Deactivation with a valid, an expired and an unconfirmed lease: which hooks run, and whether they can save."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, ClassVar

import pytest
import structlog.testing
from opentelemetry.sdk.trace import TracerProvider

from dbgrains import (
    Cluster,
    ClusterConfig,
    Context,
    Extension,
    FencedError,
    Grain,
    Props,
    SingleNodeIdentityLookup,
    oneway,
    readonly,
    reentrant,
)
from dbgrains.actor.cells.status import PARKED
from dbgrains.actor.fence import Fence
from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.activation.lifecycle import deactivate as stopping
from dbgrains.interfaces.plugins import Admission, Granted
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import Member
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.topics import Topics
from dbgrains.telemetry.request_context import RequestContext, request_values
from dbgrains.telemetry.tracing import Tracing
from tests.support.waiting import until

CONFIG = ClusterConfig.for_tests()


class Leased(SingleNodeIdentityLookup):
    """Grants everything for as long as `fence` is open. It can be lost, too."""

    def __init__(self) -> None:
        super().__init__()
        self.fence = Fence(lambda: 0.0, 1.0)
        self.fence.lenient = Fence(lambda: 0.0, 1.0, origin=self.fence)

    async def admit(self, identity: ClusterIdentity) -> Admission:
        granted = await super().admit(identity)
        assert isinstance(granted, Granted)
        return Granted(token=granted.token, gate=self.fence)

    def lose(self) -> None:
        """Drop what is active, as lookups do when somebody else has it."""
        services = self._running()
        for activation in list(services.activations()):
            services.drop(activation, "another member has it")


class Basket(Grain):
    log: ClassVar[list[str]] = []

    async def on_started(self) -> None:
        self.log.append("started")
        self.helper = self.context.spawn(Props.from_function(self._help))

    async def put(self, item: str) -> None:
        self.log.append(item)

    async def listen(self) -> None:
        await self.context.cluster.subscribe("news", self._hear)

    async def leave(self) -> None:
        self.context.deactivate()

    async def on_stopping(self) -> None:
        self.log.append(f"saved, may_act={self.context.may_act}")

    async def on_stopped(self) -> None:
        await asyncio.sleep(0)
        self.log.append(f"closed, may_act={self.context.may_act}")

    def _help(self, context: Context) -> None:
        if isinstance(context.message, str):
            self.log.append(f"helped with {context.message}")

    async def _hear(self, context: Context) -> None:
        self.log.append(f"heard {context.message}")


@pytest.fixture
async def lookup() -> AsyncIterator[Leased]:
    Basket.log.clear()
    yield Leased()


def member(lookup: Leased, **options: Any) -> Cluster:
    return Cluster(**({"name": "shop", "lookup": lookup, "kinds": [Basket], "config": CONFIG} | options))


async def test_valid_lease_allows_save_and_cleanup(lookup: Leased):
    async with member(lookup) as cluster:
        await cluster.grain(Basket, "ada").put("tea")

    assert Basket.log == ["started", "tea", "saved, may_act=True", "closed, may_act=True"]


async def test_lost_lease_allows_only_cleanup(lookup: Leased):
    async with member(lookup) as cluster:
        basket = cluster.grain(Basket, "ada")
        await basket.put("tea")

        lookup.lose()
        await basket.put("milk")  # in the next activation

        assert Basket.log == ["started", "tea", "closed, may_act=False", "started", "milk"]


async def test_expiry_withholds_concurrent_response(lookup: Leased):
    class Reader(Grain, kind="reader"):
        running = 0

        async def hold(self) -> str:
            return await self.read()

        @reentrant
        async def read(self) -> str:
            Reader.running += 1
            await go.wait()
            return "what was true before"

    go = asyncio.Event()
    async with member(lookup, kinds=[Reader]) as cluster:
        reader = cluster.grain(Reader, "ada")
        calls = [asyncio.create_task(reader.hold())]
        await until(lambda: Reader.running == 1)
        calls += [asyncio.create_task(reader.read()) for _ in range(2)]
        await until(lambda: Reader.running == 3)

        lookup.fence.shut()
        go.set()

        answers = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(answer) for answer in answers] == [FencedError] * 3


async def test_keyed_one_way_call_runs_once_in_doubt(lookup: Leased):
    go = asyncio.Event()

    class Diary(Basket):
        @readonly
        async def read(self) -> None:
            self.log.append("read")
            await go.wait()

        @oneway
        async def note(self) -> None:
            self.log.append("noted")

    async with member(lookup, kinds=[Diary]) as cluster:
        diary = cluster.grain(Diary, "ada", idempotency_key="first of may")
        reading = asyncio.create_task(cluster.grain(Diary, "ada").read())
        await until(lambda: "read" in Basket.log)
        await diary.note()  # waits until no read is running
        cell: Any = next(iter(lookup._running().activations()))
        await until(lambda: cell.running_turns.waiting_count == 1)

        lookup.fence.shut()
        go.set()
        await until(lambda: not cell.running_turns.interleaved and cell._status & PARKED)
        assert "noted" not in Basket.log
        lookup.fence.extend(1.0)
        await until(lambda: "noted" in Basket.log)
        await diary.note()
        await reading

        assert Basket.log.count("noted") == 1


@pytest.mark.gate
@pytest.mark.parametrize("extensions", [[], [RequestContext()], [Tracing(TracerProvider(shutdown_on_exit=False))]])
async def test_expiry_during_lookup_drops_one_way_call(
    extensions: list[Extension],
):
    class Searching(Leased):
        """Takes its time to find Bob, who needs no lease."""

        async def locate(self, identity: ClusterIdentity, avoid: frozenset[str]) -> Member | None:
            if identity.identity == "bob":
                searching.set()
                await go.wait()
            return await super().locate(identity, avoid)

        async def admit(self, identity: ClusterIdentity) -> Admission:
            if identity.identity == "bob":
                return await SingleNodeIdentityLookup.admit(self, identity)
            return await super().admit(identity)

    class Friend(Basket):
        @oneway
        async def note(self) -> None:
            self.log.append("noted")

        async def write_to(self, other: str) -> None:
            await self.context.grain(Friend, other).note()

    searching, go, lookup = asyncio.Event(), asyncio.Event(), Searching()
    Basket.log.clear()
    async with member(lookup, kinds=[Friend], extensions=extensions) as cluster:
        with request_values(tenant="acme"):
            writing = asyncio.create_task(cluster.grain(Friend, "ada").write_to("bob"))
        await searching.wait()

        lookup.fence.shut()
        go.set()

        with pytest.raises(FencedError):
            await writing
        await cluster.grain(Friend, "bob").put("tea")
        assert Basket.log == ["started", "started", "tea"]


async def test_cleanup_may_outlast_reactivation(lookup: Leased, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(stopping, "CUT_OFF_AFTER_S", 0.05)
    go = asyncio.Event()

    class Slow(Basket):
        async def on_stopped(self) -> None:
            await go.wait()
            self.log.append("closed")

    async with member(lookup, kinds=[Slow]) as cluster:
        await cluster.grain(Slow, "ada").put("tea")
        lookup.lose()
        await cluster.grain(Slow, "ada").put("milk")
        go.set()

        await until(lambda: Basket.log == ["started", "tea", "started", "milk", "closed"])


@pytest.mark.parametrize("closes", [False, True])
async def test_skipped_on_stopping_is_logged_once(lookup: Leased, closes: bool):
    class Saving(Grain):
        async def touch(self) -> None: ...

        async def on_stopping(self) -> None: ...

    class Closing(Saving):
        async def on_stopped(self) -> None: ...

    cls = Closing if closes else Saving
    async with member(lookup, kinds=[cls]) as cluster:
        await asyncio.gather(*(cluster.grain(cls, str(number)).touch() for number in range(3)))
        with structlog.testing.capture_logs() as logged:
            lookup.lose()

        told = [line["kind"] for line in logged if line["event"] == "on_stopping is left out"]
        assert told == ([] if closes else ["saving"])


async def test_final_save_waits_for_lease_confirmation(lookup: Leased):
    async with member(lookup) as cluster:
        basket = cluster.grain(Basket, "ada")
        await basket.put("tea")
        activation = next(iter(lookup._running().activations()))
        lookup.fence.shut()
        lookup._running().passivate(activation)
        await asyncio.sleep(0.02)
        assert Basket.log == ["started", "tea"]

        confirmed = Fence(lambda: 0.0, 1.0)
        activation.change_fence(confirmed)

        await until(lambda: cluster.activation_count == 0)
        assert Basket.log[2:] == ["saved, may_act=True", "closed, may_act=True"]


@pytest.mark.thorough
async def test_shutdown_limits_wait_for_uncertain_leases(lookup: Leased):
    async with member(lookup) as cluster:
        await asyncio.gather(*(cluster.grain(Basket, str(number)).put("tea") for number in range(300)))
        lookup.fence.shut()
        began = asyncio.get_running_loop().time()

        await cluster.shutdown()

        took_s = asyncio.get_running_loop().time() - began
        assert Basket.log.count("closed, may_act=False") == 300
        assert not any("saved" in line for line in Basket.log)
        assert took_s < 0.7 * CONFIG.shutdown_timeout_s


@pytest.mark.slow
async def test_mass_expiry_does_not_block_loop(lookup: Leased, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(stopping, "CUT_OFF_AFTER_S", 0.05)
    go, loop, iteration = asyncio.Event(), asyncio.get_running_loop(), 0
    cut_off, cut_off_in = GrainCell.cut_off, Counter[int]()

    class Slow(Grain, kind="slow"):
        async def start(self) -> None: ...

        async def on_stopped(self) -> None:
            await go.wait()

    def count(cell: GrainCell) -> None:
        cut_off_in[iteration] += 1
        cut_off(cell)

    def next_iteration() -> None:
        nonlocal iteration, counting
        iteration += 1
        counting = loop.call_soon(next_iteration)

    monkeypatch.setattr(GrainCell, "cut_off", count)
    async with member(lookup, kinds=[Slow]) as cluster:
        await asyncio.gather(*(cluster.grain(Slow, str(number)).start() for number in range(2000)))
        lookup.lose()
        await asyncio.sleep(0)
        time.sleep(0.1)  # noqa: ASYNC251  so that the time of all is over at once
        counting = loop.call_soon(next_iteration)

        await until(lambda: cut_off_in.total() == 2000)

        counting.cancel()
        go.set()
    assert max(cut_off_in.values()) < 1000


@pytest.mark.gate
async def test_idle_grain_stays_until_it_can_save(lookup: Leased):
    async with member(lookup, kinds=[Basket.kind(idle_timeout_s=0.05)]) as cluster:
        await cluster.grain(Basket, "ada").put("tea")
        lookup.fence.shut()
        await asyncio.sleep(0.2)
        assert Basket.log == ["started", "tea"]

        lookup.fence.extend(1.0)

        await until(lambda: Basket.log[2:] == ["saved, may_act=True", "closed, may_act=True"])


@pytest.mark.gate
async def test_available_grain_keeps_its_children(lookup: Leased):
    async with member(lookup, kinds=[Basket.kind(guarantee="available")]) as cluster:
        await cluster.grain(Basket, "ada").put("tea")
        activation: Any = next(iter(lookup._running().activations()))
        (helper,) = activation.children

        lookup.fence.shut()
        cluster.system.root.send(helper, "one")
        await until(lambda: Basket.log[2:])
        assert lookup.fence.lenient is not None
        lookup.fence.lenient.shut()
        cluster.system.root.send(helper, "two")
        await asyncio.sleep(0.01)

        assert Basket.log[2:] == ["helped with one"]


async def test_deactivation_cancels_topic_listener(lookup: Leased):
    extensions = [Topics(MemorySubscriberStore())]
    async with member(lookup, extensions=extensions, config=replace(CONFIG, shutdown_timeout_s=2.0)) as cluster:
        await cluster.grain(Basket, "ada").listen()
        await cluster.publisher().publish("news", "first", wait_for="delivered")
        await cluster.grain(Basket, "ada").leave()
        await until(lambda: "closed, may_act=True" in Basket.log)

        await cluster.publisher().publish("news", "second", wait_for="delivered")

        assert [line for line in Basket.log if "heard" in line] == ["heard first"]
