"""What members run: a grain per vehicle, and the producers that the vehicles of a member share.

Start reading at `Vehicle.report`. README.md has the commands.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from city import CITY, RESTRICTED_ZONE, Position, topic_of

from dbgrains import (
    BatchingProducer,
    BatchingProducerConfig,
    Cluster,
    Grain,
    GrainError,
    ProducerQueueFullError,
    ProducerStoppedError,
    PublishingErrorDecision,
    State,
    idempotent,
    readonly,
    transaction,
)

ALERTS = "alerts"

IDLE_TIMEOUT_S = 600.0
"""A vehicle that stops reporting is deactivated after this time, and keeps its stored state."""

SAVE_WITHIN_S = 30.0
"""A crash can lose the positions of this many seconds. A deployment loses none."""

PRODUCER_CONFIG = BatchingProducerConfig(
    linger_s=0.2,  # a map can lag this much, and gets larger batches in return
    # By default a failed batch stops its producer, which would silence a tile for all vehicles of the member.
    on_error=lambda *_: PublishingErrorDecision.FAIL_BATCH_AND_CONTINUE,
)


@dataclass(frozen=True)
class Moved:
    """Published to the topics of the tile that the vehicle is in, and of the tile that it has just left."""

    vehicle: str
    position: Position


@dataclass(frozen=True)
class EnteredZone:
    """Published to `ALERTS`. After a crash, a subscriber can receive a duplicate."""

    vehicle: str
    position: Position


class Vehicle(Grain, transactional=False):
    """The last position of one vehicle, and its geofence.

    The class is not transactional, because that would make each report a write.
    """

    position = State(Position | None, default=None)
    is_in_zone = State(bool, default=False)

    def __init__(self, feed: Feed) -> None:
        self._feed = feed

    @idempotent
    async def report(self, position: Position) -> None:
        """Record a position, and show it to viewers. A duplicate or late report is ignored."""
        if position not in CITY:
            raise GrainError(f"({position.x}, {position.y}) is outside {CITY}", code="outside_city")
        previous = self.position.value
        if previous is not None and position.timestamp <= previous.timestamp:
            return

        # The geofence comes first: once the position is recorded, a retry of this report is ignored.
        await self._check_geofence(position)
        self.position.value = position
        self.position.save_later(within=SAVE_WITHIN_S)

        moved, topic = Moved(self.context.identity, position), topic_of(position)
        self._feed.publish(topic, moved)
        if previous is not None and topic_of(previous) != topic:
            self._feed.publish(topic_of(previous), moved)  # so that its viewers see the vehicle leave

    @readonly
    async def last_position(self) -> Position | None:
        return self.position.value

    async def _check_geofence(self, position: Position) -> None:
        """No later message replaces an alert, so the outbox commits it together with the state."""
        is_in_zone = position in RESTRICTED_ZONE
        if is_in_zone != self.is_in_zone.value:
            async with transaction(self):
                self.is_in_zone.value = is_in_zone
                if is_in_zone:
                    await self.outbox.publish(ALERTS, EnteredZone(self.context.identity, position))


class Feed:
    """One batching producer per topic, shared by the vehicles of a member. The cluster flushes them at shutdown."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._producers: dict[str, BatchingProducer] = {}

    def publish(self, topic: str, moved: Moved) -> None:
        """Queue a position, or drop it if that is impossible: the vehicle's next report replaces it."""
        if topic not in self._producers:
            self._producers[topic] = self._cluster.batching_producer(topic, PRODUCER_CONFIG)
        with suppress(ProducerQueueFullError, ProducerStoppedError):
            self._producers[topic].produce(moved)


def new_cluster(*, client: bool = False) -> Cluster:
    """Create a member, or a client that hosts no vehicles. Without a database, everything is in memory."""
    vehicles = Vehicle.kind(lambda _: Vehicle(feed), idle_timeout_s=IDLE_TIMEOUT_S)
    # This example may run in memory. A service passes its URL in any case, so that a missing one stops it.
    given = {
        "redis": os.getenv("DBGRAINS_REDIS") or os.getenv("DEVICES_REDIS"),
        "postgres": os.getenv("DEVICES_POSTGRES"),
    }
    urls: dict[str, Any] = {name: url for name, url in given.items() if url}
    cluster = Cluster(
        "fleet",
        kinds=[] if client else [vehicles],
        messages=[Moved, EnteredZone],
        client=client,
        **urls,
    )
    feed = Feed(cluster)
    return cluster
