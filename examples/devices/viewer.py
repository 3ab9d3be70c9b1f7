"""A live view of one area of the city. Start reading at `watch`."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from dataclasses import dataclass

from city import Area, Position, topics_of
from fleet import ALERTS, EnteredZone, Moved

from dbgrains import Cluster, Context

UPDATE_INTERVAL_S = 0.2
ALERTS_MAX = 100
"""Alerts per update. A viewer that falls further behind gets the newest."""


@dataclass(frozen=True)
class Update:
    """The changes since the previous update."""

    positions: dict[str, Position | None]
    """By vehicle. None if the vehicle has left the area."""

    alerts: list[EnteredZone]


async def watch(cluster: Cluster, area: Area) -> AsyncGenerator[Update]:
    """Yield the changes in an area until the generator is closed. The first update comes after subscribing."""
    viewer = Viewer(area)
    async with AsyncExitStack() as subscriptions:
        for topic in (*topics_of(area), ALERTS):
            subscriptions.push_async_callback(cluster.unsubscribe, topic, viewer.receive)
            await cluster.subscribe(topic, viewer.receive)
        while True:
            yield await viewer.next_update()
            await asyncio.sleep(UPDATE_INTERVAL_S)


class Viewer:
    """Collects the next update. It holds one position per vehicle, so a slow browser skips positions, and neither
    blocks a topic nor builds up a backlog."""

    def __init__(self, area: Area) -> None:
        self._area = area
        self._latest: dict[str, Position] = {}
        self._changes: dict[str, Position | None] = {}
        self._alerts: deque[EnteredZone] = deque(maxlen=ALERTS_MAX)
        self._has_update = asyncio.Event()
        self._has_update.set()

    async def receive(self, context: Context) -> None:
        match context.message:
            case Moved(vehicle, position):
                self._move(vehicle, position)
            case EnteredZone() as alert if alert.position in self._area:
                self._alerts.append(alert)
        if self._changes or self._alerts:
            self._has_update.set()

    def _move(self, vehicle: str, position: Position) -> None:
        previous = self._latest.get(vehicle)
        if previous is not None and position.timestamp <= previous.timestamp:
            return  # a move between tiles arrives through both topics, and topics are not ordered with each other
        self._latest[vehicle] = position
        if position in self._area:
            self._changes[vehicle] = position
        elif previous is not None and previous in self._area:
            self._changes[vehicle] = None

    async def next_update(self) -> Update:
        await self._has_update.wait()
        self._has_update.clear()
        update = Update(self._changes, list(self._alerts))
        self._changes = {}
        self._alerts.clear()
        return update
