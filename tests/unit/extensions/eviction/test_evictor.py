"""A member at its limits: which grains it evicts, and what operators see."""

import asyncio
import gc
import re
import sys
import time
import weakref

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, ClusterConfig, Grain, OverloadedError, State, workflow
from dbgrains.cli.commands.top_command import trouble_of
from dbgrains.config import LeaseConfig
from dbgrains.core.cluster.internals import internals
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.client.survey import Survey
from dbgrains.process.process_memory import MemoryLimit
from dbgrains.telemetry.prometheus import page
from dbgrains.testing import cluster_of, virtual_clock
from tests.support.waiting import until

FULL = 40


@pytest.fixture(autouse=True)
def small_kinds(monkeypatch):
    monkeypatch.setattr("dbgrains.extensions.eviction.rules.KEPT_PER_KIND", 10)
    monkeypatch.setattr("dbgrains.extensions.eviction.notices.NAMED_FROM", 5)
    monkeypatch.setattr("dbgrains.extensions.eviction.evictor.IDLE_CHECK_INTERVAL_S", 0.05)


class Container:
    """A limit of 512 MB, whose usage the test sets."""

    used_mb = 100
    freed_mb = 0
    """Counts as used until the member returns it."""
    readings = 0

    def limit(self):
        self.readings += 1
        return MemoryLimit(512 * 2**20, (self.used_mb + self.freed_mb) * 2**20, "memory.max")

    def trim(self):
        self.freed_mb = 0

    async def use(self, used_mb):
        """Returns once the member has acted on this usage."""
        self.used_mb, readings = used_mb, self.readings
        await until(lambda: self.readings > readings + 2)


@pytest.fixture
def container(monkeypatch):
    container = Container()
    for module in ("extensions.eviction.gauge", "management.member.activity", "telemetry.readers"):
        monkeypatch.setattr(f"dbgrains.{module}.tightest_limit", container.limit)
    monkeypatch.setattr("dbgrains.extensions.eviction.gauge.return_freed_memory", container.trim)
    return container


class Order(Grain, transactional=False):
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


def warning(logs, event):
    return next(line for line in logs if line["event"] == event)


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


@pytest.mark.gate
def test_grains_with_something_to_lose_stay():
    async def main():
        async with shop(Order.kind(always=["always"])) as cluster:
            await cluster.grain(Order, "unsaved").place_later()
            await cluster.grain(Order, "alarm").set_timer()
            await cluster.grain(Order, "subscriber").follow()
            await cluster.grain(Order, "keyed", idempotency_key="once").read()  # it saves nothing, so it is only cached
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


@pytest.mark.gate
@pytest.mark.parametrize(
    ("cls", "options", "reason"),
    [(Order, {"stays": True}, "have stays=True"), (Draft, {}, "may hold data only in memory")],
)
def test_kind_that_must_stay_is_reported(cls, options, reason):
    async def main():
        async with shop(cls.kind(**options)) as cluster:
            with pytest.raises(OverloadedError):
                await place(cluster, range(FULL + 1), cls)

    with capture_logs() as logs:
        virtual_clock.run(main())

    assert warnings_in(logs) == ["member is near a limit", "cannot evict grains"]
    assert re.search(rf"none can be evicted: \d+ {reason}\.", warning(logs, "cannot evict grains")["help"])


async def outgrow(cluster, container, cls=Order):
    """Add 10 grains to a member that has found itself full with 20, and whose usage has risen since."""
    await container.use(487)
    await place(cluster, range(20), cls, pause_s=0)
    await container.use(487)
    await container.use(490)
    await place(cluster, range(20, 30), cls, pause_s=0)
    await until(lambda: len(active(cluster)) <= 20)


async def test_limit_is_logged_at_the_start(container):
    with capture_logs() as logs:
        async with Cluster("shop", kinds=[Order]):
            pass

    line = warning(logs, "memory limit")
    assert (line["source"], line["limit_mb"], line["used_mb"]) == ("memory.max", 512, 100)


@pytest.mark.gate
async def test_growth_without_new_grains_gets_only_a_warning_that_names_no_kind(container):
    async with Cluster("shop", kinds=[Order]) as cluster:
        await place(cluster, range(30), pause_s=0)
        await container.use(100)

        with capture_logs() as logs:
            for used_mb in (420, 490, 510):
                await container.use(used_mb)

        assert len(active(cluster)) == 30
    assert warnings_in(logs) == ["member is near a limit"]
    line = warning(logs, "member is near a limit")
    assert (line["amount"], line.get("kind")) == ("420 of 512 MB", None)
    assert re.search(r"active grains: 3\d", line["help"])


@pytest.mark.gate
async def test_grains_beside_a_constant_model_get_only_a_warning(container):
    async with Cluster("shop", kinds=[Order]) as cluster:
        await container.use(505)

        with capture_logs() as logs:
            for first in range(0, 40, 10):
                await place(cluster, range(first, first + 10), pause_s=0)
                await container.use(505)

        assert len(active(cluster)) == 40
    assert warnings_in(logs) == ["member is near a limit"]
    assert warning(logs, "member is near a limit")["kind"] == "order"


@pytest.mark.gate
async def test_freed_memory_is_returned_before_the_member_warns(container):
    async with Cluster("shop", kinds=[Order]):
        with capture_logs() as logs:
            container.freed_mb = 400
            await container.use(100)

    assert (container.freed_mb, warnings_in(logs)) == (0, [])


@pytest.mark.gate
async def test_operators_see_memory_and_evictions(container):
    async with Cluster("shop", kinds=[Order]) as cluster:
        await outgrow(cluster, container)
        await container.use(490)

        evicted = 30 - len(active(cluster))
        view = await Survey(Inspector(cluster, timeout_s=30)).look()
        metrics = dict(re.findall(r"^(\w+)\{(?!.*dbgrains).*\} (.+)", page(cluster).decode(), re.MULTILINE))

    assert trouble_of(view.members[0]) == f"memory at 96% of 512 MB, {evicted} grains evicted"
    assert "evicting idle grains" in {event.what for event in view.events}
    assert float(metrics["dbgrains_activations_evicted_total"]) == evicted
    assert float(metrics["dbgrains_memory_used_bytes"]) == 490 * 2**20
    assert float(metrics["dbgrains_memory_limit_bytes"]) == 512 * 2**20


@pytest.mark.gate
async def test_small_kind_replaces_the_grains_that_filled_the_member(container, monkeypatch):
    class Invoice(Order): ...

    monkeypatch.setattr("dbgrains.extensions.eviction.rules.KEPT_PER_KIND", 5)
    async with Cluster("shop", kinds=[Order, Invoice]) as cluster:
        await outgrow(cluster, container)
        await container.use(490)
        before, latest = len(active(cluster)), min(active(cluster))
        await place(cluster, [latest], pause_s=0)  # the others may all have been used in one tick of the coarse clock

        await place(cluster, "abc", Invoice, pause_s=0)

        await until(lambda: len(active(cluster)) <= before)
        assert active(cluster) >= {*"abc", latest}


@pytest.mark.gate
async def test_kind_that_has_not_grown_keeps_its_grains(container):
    class Device(Order): ...

    devices = {f"device{number}" for number in range(20)}
    async with Cluster("shop", kinds=[Order, Device]) as cluster:
        await place(cluster, devices, Device, pause_s=0)
        await container.use(100)
        await container.use(487)
        await place(cluster, range(20), pause_s=0)
        await container.use(487)
        await container.use(490)

        await place(cluster, range(20, 30), pause_s=0)

        await until(lambda: len(active(cluster)) <= 40)
        assert active(cluster) >= devices


@pytest.mark.slow
async def test_evicted_grains_with_cycles_are_freed(container):
    grains = weakref.WeakValueDictionary()

    class Cyclic(Order):
        async def on_started(self) -> None:
            self.itself = grains[self.context.identity] = self
            gc.collect(1)  # moves the grain to the oldest generation

    async with Cluster("shop", kinds=[Cyclic]) as cluster:
        await outgrow(cluster, container, Cyclic)
        evicted = set(map(str, range(30))) - active(cluster)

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
@pytest.mark.parametrize("has_heap_grown", [True, False])
async def test_long_collection_stops_growth_only_in_a_heap_that_has_grown(container, monkeypatch, has_heap_grown):
    monkeypatch.setattr("dbgrains.core.cluster.garbage_collection.manager.HEAP_COUNT_INTERVAL_S", 0)
    lease = LeaseConfig(ttl_s=60, renew_interval_s=1, gap_s=2, margin_s=57.8, quarantine_s=60)  # tolerates 1.2 s
    gc.collect()
    async with cluster_of(1, kinds=[Order], config=ClusterConfig(lease=lease)) as fixture:
        member = fixture.members[0]
        await place(member, range(20), pause_s=0)
        _growth = [object() for _ in range(sys.getallocatedblocks() // 2 if has_heap_grown else 0)]
        garbage = [SlowGarbage(), SlowGarbage()]
        garbage.clear()
        gc.collect()
        await container.use(100)

        await place(member, range(20, 30), pause_s=0)
        await container.use(100)

        assert (len(active(member)) <= 20) == has_heap_grown


@pytest.mark.gate
@pytest.mark.parametrize(("used_mb", "evicts"), [(495, False), (505, True)])
async def test_few_large_grains_are_evicted_only_as_a_last_resort(container, monkeypatch, used_mb, evicts):
    monkeypatch.setattr("dbgrains.extensions.eviction.rules.KEPT_PER_KIND", 1000)
    monkeypatch.setattr("dbgrains.extensions.eviction.rules.KEPT_AT_LAST", 5)

    async with Cluster("shop", kinds=[Order]) as cluster:
        await container.use(487)
        await place(cluster, range(20), pause_s=0)
        await container.use(487)
        await container.use(used_mb)
        with capture_logs() as logs:
            await place(cluster, range(20, 25), pause_s=0)
            await container.use(used_mb)

    assert warnings_in(logs) == ["evicting idle grains" if evicts else "cannot evict grains"]
    assert evicts or "keeps up to 1,000 until memory is about to run out" in logs[-1]["help"]


class Errand(Grain):
    @workflow
    async def run(self) -> None: ...


@pytest.mark.gate
async def test_new_runs_do_not_speed_up_checks(container, monkeypatch):
    monkeypatch.setattr("dbgrains.extensions.eviction.evictor.IDLE_CHECK_INTERVAL_S", 3600)
    async with Cluster("shop", kinds=[Errand, Order]) as cluster:
        await cluster.grain(Order, "first").place()
        await until(lambda: container.readings > 1)
        readings, ticks = container.readings, []
        internals(cluster).node.heartbeat.on_tick.append(lambda: ticks.append(None))

        while len(ticks) < 5:
            await cluster.grain(Errand, "one").run()
        assert container.readings <= readings + 1  # the first order may have started after the last reading

        readings = container.readings
        await cluster.grain(Order, "second").place()
        await until(lambda: container.readings > readings)
