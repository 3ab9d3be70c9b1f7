"""The fleet, as its viewers see it."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace

import fleet
import pytest
from city import CITY, Area, Position, topic_of
from fleet import EnteredZone, Feed, Moved, Vehicle
from simulate import simulate
from viewer import watch

from dbgrains import Cluster, GrainError, Reminders
from dbgrains.testing import ClusterFixture, cluster_of, until


class Screen:
    """What a browser would show."""

    def __init__(self) -> None:
        self.vehicles: dict[str, Position] = {}
        self.alerts: list[EnteredZone] = []

    async def show(self, updates) -> None:
        async for update in updates:
            self.vehicles = {name: at for name, at in (self.vehicles | update.positions).items() if at is not None}
            self.alerts += update.alerts


@asynccontextmanager
async def screen_of(cluster: Cluster, area: Area) -> AsyncIterator[Screen]:
    screen = Screen()
    async with aclosing(watch(cluster, area)) as updates, asyncio.TaskGroup() as tasks:
        await anext(updates)
        showing = tasks.create_task(screen.show(updates))
        yield screen
        showing.cancel()


async def report(cluster: Cluster, positions: dict[str, Position]) -> None:
    await asyncio.gather(*(cluster.grain(Vehicle, name).report(at) for name, at in positions.items()))


def one_per_square_km(timestamp: float) -> dict[str, Position]:
    return {f"bus-{x}-{y}": Position(x, y, timestamp) for x in range(16) for y in range(16)}


@pytest.fixture
async def cluster(monkeypatch) -> AsyncIterator[Cluster]:
    monkeypatch.delenv("DBGRAINS_REDIS", raising=False)
    async with fleet.new_cluster() as cluster:
        yield cluster


@pytest.fixture
async def two_members() -> AsyncIterator[ClusterFixture]:
    """Two members, each with its own feed, and a client."""

    async def add_member() -> None:
        feed = Feed(await members.add_member(kinds=[Vehicle.kind(lambda _: Vehicle(feed))]))

    messages = [Moved, EnteredZone]
    async with cluster_of(0, messages=messages, topics=True, extensions=lambda: [Reminders()]) as members:
        await add_member()
        await add_member()
        await members.add_client()
        await members.agreed()
        yield members


async def test_viewers_get_exactly_their_vehicles(cluster):
    positions = one_per_square_km(timestamp=1)
    across_tiles = {f"bus-{x}-{y}": Position(x, y, 1) for x in (3, 4) for y in (7, 8, 9)}

    async with screen_of(cluster, Area(3, 7, 5, 10)) as district, screen_of(cluster, CITY) as city:
        await report(cluster, positions)

        await until(lambda: city.vehicles == positions and len(district.vehicles) >= len(across_tiles))
        assert district.vehicles == across_tiles


@pytest.mark.parametrize("x", [3, 13], ids=["same tile", "other tile"])
async def test_vehicle_moves_between_viewers(cluster, x):
    async with screen_of(cluster, Area(0, 0, 2, 2)) as west, screen_of(cluster, Area(2, 0, 16, 2)) as east:
        await report(cluster, {"bus": Position(1, 1, 1)})
        await until(lambda: west.vehicles)

        await report(cluster, {"bus": Position(x, 1, 2)})

        await until(lambda: not west.vehicles and east.vehicles == {"bus": Position(x, 1, 2)})


async def test_slow_viewer_gets_only_the_latest_position(cluster):
    async with aclosing(watch(cluster, CITY)) as updates:
        await anext(updates)

        for timestamp in (1, 3, 2):
            await cluster.publisher().publish("tile/0/0", Moved("bus", Position(1, 1, timestamp)), wait_for="delivered")

        assert (await anext(updates)).positions == {"bus": Position(1, 1, 3)}


async def test_closed_viewer_is_unsubscribed(cluster):
    moved, publisher = Moved("bus", Position(1, 1, 1)), cluster.publisher()

    async with screen_of(cluster, CITY):
        while_open = await publisher.publish("tile/0/0", moved)
    after_close = await publisher.publish("tile/0/0", moved)

    assert (while_open.subscribers, after_close.subscribers) == (1, 0)


async def test_late_report_is_ignored(cluster):
    bus = cluster.grain(Vehicle, "bus")

    await bus.report(Position(2, 2, timestamp=2))
    await bus.report(Position(1, 1, timestamp=1))

    assert await bus.last_position() == Position(2, 2, timestamp=2)


@pytest.mark.parametrize("x", [-1, 16, math.nan])
async def test_position_outside_the_city_is_rejected(cluster, x):
    with pytest.raises(GrainError) as caught:
        await cluster.grain(Vehicle, "bus").report(Position(x, 1, 1))

    assert caught.value.code == "outside_city"


async def test_shutdown_flushes_shared_producers(two_members, monkeypatch):
    monkeypatch.setattr(fleet, "PRODUCER_CONFIG", replace(fleet.PRODUCER_CONFIG, linger_s=3600))
    client, leaving, positions = two_members.client, two_members.members[0], one_per_square_km(timestamp=1)
    async with screen_of(client, CITY) as screen:
        await report(client, positions)
        queued = {name: at for name, at in positions.items() if two_members.owner_of(name, "vehicle") is leaving}
        assert queued
        assert not screen.vehicles

        await two_members.leave(leaving)

        await until(lambda: screen.vehicles == queued)
    assert {name: await client.grain(Vehicle, name).last_position() for name in queued} == queued


async def test_viewer_outlives_a_crashed_member(two_members):
    client = two_members.client
    async with screen_of(client, CITY) as screen:
        await report(client, one_per_square_km(timestamp=1))

        await two_members.kill(two_members.owner_of(topic_of(Position(0, 0, 1)), "dbgrains.topic"))
        await report(client, one_per_square_km(timestamp=2))

        await until(lambda: screen.vehicles == one_per_square_km(timestamp=2))


async def test_one_alert_per_entry_although_the_vehicle_migrates(two_members):
    bus = two_members.client.grain(Vehicle, "bus")
    async with screen_of(two_members.client, CITY) as screen:
        await bus.report(Position(10, 6, timestamp=1))
        await until(lambda: screen.alerts)

        await two_members.leave(two_members.owner_of("bus", "vehicle"))
        await bus.report(Position(10, 6, timestamp=2))
        await bus.report(Position(12, 6, timestamp=3))
        await bus.report(Position(10, 6, timestamp=4))

        await until(lambda: screen.alerts[-1].position.timestamp == 4)
        assert {alert.position.timestamp for alert in screen.alerts} == {1, 4}


async def test_simulation_drives_each_vehicle(cluster):
    async with screen_of(cluster, CITY) as screen, asyncio.TaskGroup() as tasks:
        simulation = tasks.create_task(simulate(cluster, vehicles=30))

        await until(lambda: screen.vehicles.keys() == {f"bus-{number}" for number in range(30)})
        simulation.cancel()
