"""A member at its limits: which grains it evicts, and what operators see."""

import asyncio
import gc
import re
import time
import weakref

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, ClusterConfig, Grain, OverloadedError, State
from dbgrains.cli.commands.top_command import trouble_of
from dbgrains.config import LeaseConfig
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.client.survey import Survey
from dbgrains.telemetry.prometheus import page
from dbgrains.testing import cluster_of, virtual_clock
from dbgrains.util.process_memory import MemoryLimit
from tests.support.waiting import until

FULL = 40


@pytest.fixture(autouse=True)
def small_kinds(monkeypatch):
    monkeypatch.setattr("dbgrains.extensions.eviction.rules.KEPT_PER_KIND", 10)
    monkeypatch.setattr("dbgrains.extensions.eviction.evictor.WATCHED_MIN", 5)


@pytest.fixture
def full_container(monkeypatch):
    for module in ("extensions.eviction.evictor", "management.member.activity", "telemetry.readers"):
        monkeypatch.setattr(f"dbgrains.{module}.tightest_limit", lambda: MemoryLimit(512 * 2**20, 487 * 2**20))


class Order(Grain):
    total = State(int, default=0)

    async def on_started(self) -> None:
        if self.context.identity.startswith("timed"):
            self.timers.set("refresh", self.read, every=1)

    async def place(self) -> None:
        await self.total.save(7)

    async def read(self) -> int:
        return self.total.value

    async def place_later(self) -> None:
        self.total.value = 7
        self.total.save_later(within=3600)

    async def set_timer(self) -> None:
        self.timers.set("place", self.place, after=3600)

    async def follow(self) -> None:
        await self.context.cluster.subscribe("news", self.context.self)

    async def on_receive(self, message: str) -> None: ...

    async def watch(self) -> None:
        self.task = asyncio.create_task(self.work())

    async def work(self) -> None:
        await asyncio.sleep(20)


class Draft(Grain):
    async def place(self) -> None:
        self.total = 7


def shop(kind=Order):
    return Cluster("shop", kinds=[kind], config=ClusterConfig(activations_max=FULL))


async def place(cluster, identities, cls=Order, pause_s=0.11):
    for identity in identities:
        await cluster.grain(cls, str(identity)).place()
        await asyncio.sleep(pause_s)


def active(cluster):
    return {one.identity for one in cluster.activations() if not one.kind.startswith("dbgrains.")}


def warnings_in(logs):
    return [line["event"] for line in logs if "limit" in line]


def test_least_recently_used_grains_are_evicted_after_warning():
    async def main():
        async with shop() as cluster:
            await place(cluster, [*range(30), 0, *range(30, 60)])

            oldest = 61 - len(active(cluster))
            assert active(cluster) == {"0", *map(str, range(oldest, 60))}
            assert await cluster.grain(Order, "1").read() == 7

    with capture_logs() as logs:
        virtual_clock.run(main())

    assert warnings_in(logs) == ["member is near a limit", "evicting idle grains"]
    assert all("Order.kind(idle_timeout_s=600)" in line["help"] for line in logs if "limit" in line)


def test_grains_with_something_to_lose_stay():
    async def main():
        async with shop(Order.kind(always=["always"])) as cluster:
            await cluster.grain(Order, "unsaved").place_later()
            await cluster.grain(Order, "alarm").set_timer()
            await cluster.grain(Order, "subscriber").follow()
            await cluster.grain(Order, "keyed", idempotency_key="once").place()
            await cluster.grain(Order, "watcher").watch()
            working = asyncio.ensure_future(cluster.grain(Order, "busy", timeout=30).work())

            await place(cluster, ["timed", "plain", *range(70)])

            named = set(filter(str.isalpha, active(cluster)))
            assert named == {"always", "unsaved", "alarm", "subscriber", "keyed", "watcher", "busy", "timed"}
            await working

    virtual_clock.run(main())


def test_grains_with_timers_from_start_are_last_resort():
    async def main():
        async with shop() as cluster:
            await place(cluster, (f"timed{number}" for number in range(50)))

            assert "timed0" not in active(cluster)

    with capture_logs() as logs:
        virtual_clock.run(main())

    assert warnings_in(logs) == ["member is near a limit", "evicting grains with timers"]


@pytest.mark.parametrize(("cls", "options"), [(Order, {"stays": True}), (Draft, {})])
def test_kind_that_must_stay_is_reported(cls, options):
    async def main():
        async with shop(cls.kind(**options)) as cluster:
            with pytest.raises(OverloadedError):
                await place(cluster, range(FULL + 1), cls)

    with capture_logs() as logs:
        virtual_clock.run(main())

    assert warnings_in(logs) == ["member is near a limit", "cannot evict grains"]


async def outgrow(cluster, cls=Order):
    """Add 10 grains to a member that has found itself full with 20."""
    with capture_logs() as logs:
        await asyncio.gather(*(cluster.grain(cls, str(number)).place() for number in range(20)))
        await until(lambda: warnings_in(logs))
        await place(cluster, range(20, 30), cls, pause_s=0)
        await until(lambda: len(active(cluster)) <= 20)


@pytest.mark.usefixtures("full_container")
async def test_operators_see_memory_and_evictions():
    async with Cluster("shop", kinds=[Order]) as cluster:
        await outgrow(cluster)

        evicted = 30 - len(active(cluster))
        view = await Survey(Inspector(cluster, timeout_s=30)).look()
        metrics = dict(re.findall(r"^(\w+)\{(?!.*dbgrains).*\} (.+)", page(cluster).decode(), re.MULTILINE))

    assert trouble_of(view.members[0]) == f"memory at 95% of 512 MB, {evicted} grains evicted"
    assert "evicting idle grains" in {event.what for event in view.events}
    assert float(metrics["dbgrains_activations_evicted_total"]) == evicted
    assert float(metrics["dbgrains_memory_used_bytes"]) == 487 * 2**20
    assert float(metrics["dbgrains_memory_limit_bytes"]) == 512 * 2**20


@pytest.mark.usefixtures("full_container")
async def test_small_kind_replaces_the_grains_that_filled_the_member():
    class Invoice(Order): ...

    invoices = set("abcdefghij")
    async with Cluster("shop", kinds=[Order, Invoice]) as cluster:
        await outgrow(cluster)

        await place(cluster, invoices, Invoice, pause_s=0)

        await until(lambda: len(active(cluster)) <= 20)
        assert active(cluster) == {*invoices, *map(str, range(20, 30))}


@pytest.mark.slow
@pytest.mark.usefixtures("full_container")
async def test_evicted_grains_with_cycles_are_freed():
    grains = weakref.WeakValueDictionary()

    class Cyclic(Order):
        async def on_started(self) -> None:
            self.itself = grains[self.context.identity] = self
            gc.collect(1)  # moves the grain to the oldest generation

    async with Cluster("shop", kinds=[Cyclic]) as cluster:
        await outgrow(cluster, Cyclic)
        evicted = set(grains) - active(cluster)

        await cluster.grain(Cyclic, "next").place()

        assert evicted
        await until(lambda: evicted.isdisjoint(grains))


class SlowGarbage:
    def __init__(self):
        self.itself = self

    def __del__(self):
        until_s = time.process_time() + 0.4
        while time.process_time() < until_s:
            pass


@pytest.mark.slow
async def test_long_collection_stops_growth():
    lease = LeaseConfig(ttl_s=60, renew_interval_s=1, gap_s=2, margin_s=57.8, quarantine_s=60)  # tolerates 1.2 s
    async with cluster_of(1, kinds=[Order], config=ClusterConfig(lease=lease)) as fixture:
        garbage = [SlowGarbage(), SlowGarbage()]
        garbage.clear()
        gc.collect()

        await outgrow(fixture.members[0])

        assert len(active(fixture.members[0])) <= 20


@pytest.mark.parametrize(("used_mb", "evicts"), [(490, False), (505, True)])
async def test_few_large_grains_are_evicted_only_as_a_last_resort(monkeypatch, used_mb, evicts):
    monkeypatch.setattr("dbgrains.extensions.eviction.rules.KEPT_PER_KIND", 1000)
    monkeypatch.setattr("dbgrains.extensions.eviction.rules.KEPT_AT_LAST", 5)
    limit = MemoryLimit(512 * 2**20, used_mb * 2**20)
    monkeypatch.setattr("dbgrains.extensions.eviction.evictor.tightest_limit", lambda: limit)
    outcomes = {"evicting idle grains", "cannot evict grains"}

    async with Cluster("shop", kinds=[Order]) as cluster:
        with capture_logs() as logs:
            for number in range(1000):
                await place(cluster, [number], pause_s=0.01)
                if outcomes.intersection(warnings_in(logs)):
                    break

    assert ("evicting idle grains" in warnings_in(logs)) == evicts
    assert outcomes.intersection(warnings_in(logs))
