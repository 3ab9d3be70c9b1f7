"""A shop that uses state, queries, jobs, reminders, workflows, streams and topics for two periods of virtual time.

It keeps using new identities, keys and topics, but everything that it stores has a retention. So whatever the cluster
or its database holds more of after the second period is a leak.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import asdict, replace
from functools import partial

import pytest

from dbgrains import (
    ClusterConfig,
    Grain,
    GrainError,
    Reminders,
    RemoteConfig,
    State,
    StateList,
    StateMap,
    Topics,
    oneway,
    workflow,
)
from dbgrains.config import FailureDetectionConfig, GossipConfig, LeaseConfig, TopicsConfig
from dbgrains.telemetry.call_metrics import CallMetrics
from dbgrains.testing import Simulation, Stage
from dbgrains.testing.simulation.membership import SimulatedRegistry
from tests.support.census import census

RETENTION_S = 240
ROUND_S = 1200
"""Interval between new customers."""

TOPICS = TopicsConfig(idle_timeout_s=1.5 * ROUND_S)
"""The topic of sales stays active, because a deactivation would hide its leaks."""

NOISE = 5
"""Growth that is no leak. An hour has nine customers, so one leaked object for each exceeds it."""

RECOUNTS_MAX = 8

CACHES = {
    "Balancer._uneven",
    "FrameDecoder",
    "FrameEncoder",
    "Inbound.targets",
    "LocationCache",
    "OutboxCapacity._new_jobs",
    "PublishKeys._keys",
    "QueueWaker._active_until",
    "Rendezvous._owners",
    "_lru_cache_wrapper",
}
"""These have size limits, which so few customers do not reach."""

SLOWDOWN = 60
"""Heartbeats are this much rarer than by default. Otherwise a virtual hour would take a minute of CPU."""

SLOW_POLLS = {
    "dbgrains.actor.future.SWEEP_S": 4,
    "dbgrains.actor.future.TICKS_PER_S": 1 / 4,
    "dbgrains.actor.timer_wheel.SWEEP_S": 4,
    "dbgrains.actor.timer_wheel.TICKS_PER_S": 1 / 4,
    "dbgrains.core.activation.lifecycle.collector.SCAN_INTERVAL_MIN_S": 30,
    "dbgrains.core.activation.lifecycle.drain_forecast.INTERVAL_S": 30,
    "dbgrains.core.cluster.heartbeat.LAG_INTERVAL_S": 30,
    "dbgrains.extensions.rebalancing.always_running.CHECK_INTERVAL_S": 30,
    "dbgrains.extensions.rebalancing.balancer.BALANCED_ROUND_S": 30,
    "dbgrains.extensions.rebalancing.balancer.ROUND_S": 30,
    "dbgrains.pubsub.upkeep.TICK_S": 30,
    "dbgrains.jobs.queue.memory.POLL_S": 15,
    "dbgrains.jobs.queue.waker.WAKE_INTERVAL_S": 25,
    "dbgrains.state.write_behind.SWEEP_S": 5,
    "dbgrains.workflows.runs.hosting.CHECK_S": 30,
}
"""The same for loops without a setting. Each still runs a hundred times an hour, which shows a leak."""


class Shop(Grain, transactional=True):
    sales = State(int, default=0)
    latest = StateList(str, maxlen=3)
    unpaid = StateMap(str, int)

    async def on_started(self) -> None:
        self.timers.set("count", self.count, every=60)
        await self.reminders.set("count", self.count, every=300)

    async def count(self) -> int:
        return self.sales.value

    async def bill(self, order: str) -> None:
        await self.unpaid.put(order, 1)
        await self.outbox.publish("sales", order)

    async def on_receive(self, order: str) -> None:
        self.sales.value += 1
        await self.latest.append(order)
        await self.unpaid.remove(order)


async def ship() -> str:
    return "shipped"


class Order(Grain, transactional=True):
    status = State(str, default="new", index=True)

    async def place(self, shop: Shop) -> None:
        self.status.value = "placed"
        await self.outbox.call(shop.bill, self.context.identity)
        await self.reminders.set("archive", self.archive, after=20)

    async def archive(self) -> None:
        self.status.value = "archived"

    async def set_status(self, status: str) -> None:
        self.status.value = status

    @workflow(keep=RETENTION_S)
    async def fulfil(self) -> str:
        await self.set_status(await workflow.wait("payment", str))
        await asyncio.sleep(1)
        return await workflow.step("ship", ship)


class Visitor(Grain, transactional=False):
    views = State(int, default=0)

    @oneway
    async def view(self) -> None:
        self.views.value += 1
        self.views.save_later(within=5)

    async def linger(self) -> None:
        await asyncio.sleep(1)

    async def complain(self) -> None:
        raise GrainError("too dear", code="complaint")

    async def pages(self) -> AsyncIterator[int]:
        for page in range(50):
            yield page


async def buy(cluster, name):
    await cluster.grain(Order, name, idempotency_key=name).place(cluster.grain(Shop, "main"))
    assert [order async for order in cluster.find(Order, Order.status == "placed")]
    run = await cluster.grain(Order, name).fulfil.start()
    await run.signal("payment", "paid")
    assert await run.result() == "shipped"


async def browse(cluster, name):
    visitor = cluster.grain(Visitor, name)
    await visitor.view()
    with pytest.raises(GrainError, match="too dear"):
        await visitor.complain()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await visitor.linger()
    async with aclosing(visitor.pages()) as pages:
        assert await anext(pages) == 0


async def chat(cluster, name):
    async def receive(context): ...

    topic = f"chat/{name}"
    await cluster.subscribe(topic, receive)
    async with cluster.batching_producer(topic) as producer:
        await producer.produce("hello")
    await cluster.publisher().publish(topic, "bye", wait_for="delivered")
    await cluster.unsubscribe(topic, receive)
    async with aclosing(cluster.messages("sales", start="first")) as sales:
        await anext(sales)


def kinds(sim):
    expiring = {"idle_timeout_s": 30, "forget_after": RETENTION_S, "keep_keys": RETENTION_S}
    return [Shop.kind(always=["main"], keep_keys=RETENTION_S), Order.kind(**expiring), Visitor.kind(**expiring)]


def slowed(settings):
    durations = {name: value for name, value in asdict(settings).items() if name.endswith("_s") and value}
    return replace(settings, **{name: value * SLOWDOWN for name, value in durations.items()})


STAGE = Stage(
    kinds=kinds,
    extensions=lambda _: [Reminders(), Topics(config=TOPICS, keep={"sales": RETENTION_S}), CallMetrics()],
    config=ClusterConfig(
        lease=slowed(LeaseConfig()), gossip=slowed(GossipConfig()), failure_detection=slowed(FailureDetectionConfig())
    ),
    links=RemoteConfig(keepalive_interval_s=SLOWDOWN, keepalive_timeout_s=SLOWDOWN),
    registry=partial(SimulatedRegistry, beat_interval_s=SLOWDOWN, expiry_s=4 * SLOWDOWN),
)


def clear_records(sim):
    """The simulation logs every request, write and task. That is not memory of the cluster."""
    states = sim.history.states
    for records in (states.saved, states.loaded, sim.primary.last_saved, *(one.calls for one in sim.links.values())):
        records.clear()
    for process in sim.timeline.processes:
        process.loop._tasks[:] = [task for task in process.loop._tasks if task() and not task().done()]


async def open_shop(sim):
    sim.timeline.on_round = None  # records no activations
    await sim.open_database()
    for name in ("one", "two"):
        await sim.add_member(name)
    client = await sim.add_client("client")
    shop = client.cluster.grain(Shop, "main")
    await client.process.run(client.cluster.subscribe("sales", shop, guarantee="at_least_once"))


async def serve_customers(sim):
    """Each member and the client serve one new customer."""
    for caller in (*sim.members, *sim.clients):
        name = f"{caller.name}-{sim.now:.0f}"
        for action in (buy, browse, chat):
            async with asyncio.timeout(ROUND_S):
                await caller.process.run(action(caller.cluster, name))


async def census_after(sim, hours, *, is_idle):
    for _ in range(hours * 3600 // ROUND_S):
        ends_at = sim.now + ROUND_S
        if not is_idle:
            await serve_customers(sim)
        await sim.sleep(ends_at - sim.now)
        clear_records(sim)
    return census(sim, skip=CACHES)


def growth(*, hours, is_idle, seed):
    """Run two periods of `hours`. Return what has grown in the second, and by how much."""

    async def scenario(sim):
        await open_shop(sim)
        await serve_customers(sim)
        first = await census_after(sim, hours, is_idle=is_idle)
        grown = await census_after(sim, hours, is_idle=is_idle) - first
        for _ in range(RECOUNTS_MAX):  # a heartbeat or a poll may be in progress, but only a leak stays
            if max(grown.values(), default=0) <= NOISE:
                break
            await sim.sleep(7)
            clear_records(sim)
            grown &= census(sim, skip=CACHES) - first
        return {name: count for name, count in grown.most_common() if count > NOISE}

    with pytest.MonkeyPatch.context() as patches:
        for name, value in SLOW_POLLS.items():
            patches.setattr(name, value)
        patches.setattr("dbgrains.workflows.steps.call_step.KEEP_KEY_S", RETENTION_S)  # these keys outlive their grain
        return Simulation(STAGE, seed=seed).run(scenario)
