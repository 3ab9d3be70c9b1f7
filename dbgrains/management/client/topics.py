"""Topics for operators: subscribers, retained messages and dead letters, without the application's classes.

Any member that hosts topics forwards the requests.
"""

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from dbgrains.management.client.any_member import ask_any_member
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.codec import register_messages
from dbgrains.pubsub.messages import FIRST, REDELIVERED_TOPIC, SUBSCRIBERS_ID, KeptMessages, TopicDeadLetter
from dbgrains.pubsub.monitoring import (
    LookAtTopic,
    ReadDeadLetters,
    ReadTopic,
    RedeliverDeadLetter,
    Redelivered,
    TopicView,
)
from dbgrains.pubsub.persistence.replay import KeptMessage
from dbgrains.pubsub.rules import Position
from dbgrains.remote.serializer import JSON, MSGPACK, split_wire_type
lazy from dbgrains.core.cluster.cluster import CoreCluster

WAIT_S: Final = 5.0

REDELIVERY_TIMEOUT_S: Final = 120.0
"""Longer than the member's own timeouts, so that its result arrives."""


class DeadLetterRow(msgspec.Struct, frozen=True):
    position: str
    """The position in the dead-letter topic."""
    at: datetime
    topic: str
    message_position: str
    subscriber: str
    attempts: int
    outcome: str
    error: str
    type: str
    message: Any


async def inspect_topic(cluster: CoreCluster, topic: str, containing: str = "") -> TopicView:
    view: TopicView = await _ask(cluster, LookAtTopic(topic, containing), None)
    return view


async def read_topic(cluster: CoreCluster, topic: str, start: str) -> AsyncIterator[tuple[str, KeptMessage]]:
    """Follow a topic from `start`. Yields each message as a plain value, with the name of its type."""
    while True:
        found: KeptMessages = await _ask(cluster, ReadTopic(topic, start, WAIT_S), 2 * WAIT_S)
        assert cluster.remote is not None
        for batch in found.batches:
            at = datetime.fromtimestamp(batch.at_ms / 1000, UTC)
            for number, (wire, payload) in enumerate(batch.content.payloads(cluster.remote.serializers), batch.first):
                serializer, name = split_wire_type(wire)
                yield name, KeptMessage(_plain(serializer, payload), str(Position(batch.last.epoch, number)), at)
        start = found.position


async def read_dead_letters(cluster: CoreCluster, topic: str = "", start: str = FIRST) -> AsyncIterator[DeadLetterRow]:
    """The retained dead letters of one topic, or of all, oldest first, without those that were redelivered."""
    found = await _ask(cluster, ReadDeadLetters(start), None)
    redelivered = await redelivered_positions(cluster)
    while found.batches:
        assert cluster.remote is not None
        serializers = cluster.remote.serializers
        for batch in found.batches:
            at = datetime.fromtimestamp(batch.at_ms / 1000, UTC)
            for number, letter in enumerate(batch.content.messages(serializers), batch.first):
                position = str(Position(batch.last.epoch, number))
                if isinstance(letter, TopicDeadLetter) and topic in ("", letter.topic) and position not in redelivered:
                    wire, payload = letter.content.payloads(serializers)[0]
                    serializer, name = split_wire_type(wire)
                    yield DeadLetterRow(
                        position=position,
                        at=at,
                        topic=letter.topic,
                        message_position=str(Position(letter.epoch, letter.sequence)),
                        subscriber=letter.subscriber,
                        attempts=letter.attempts,
                        outcome=letter.outcome.name,
                        error=f"{letter.error_type}: {letter.text}",
                        type=name,
                        message=_plain(serializer, payload),
                    )
        found = await _ask(cluster, ReadDeadLetters(found.position), None)


async def redelivered_positions(cluster: CoreCluster) -> set[str]:
    """The positions of the dead letters that their subscribers have handled."""
    positions: set[str] = set()
    start = FIRST
    while (found := await _ask(cluster, ReadTopic(REDELIVERED_TOPIC, start, 0.0), None)).batches:
        assert cluster.remote is not None
        for batch in found.batches:
            positions.update(batch.content.messages(cluster.remote.serializers))
        start = found.position
    return positions


async def redeliver_dead_letter(cluster: CoreCluster, position: str) -> str:
    """Redeliver a dead letter to the subscriber that failed. Returns the error, or "" on success."""
    result: Redelivered = await _ask(cluster, RedeliverDeadLetter(position), REDELIVERY_TIMEOUT_S)
    return result.error


def _plain(serializer: int, payload: bytes) -> object:
    try:
        if serializer == MSGPACK:
            return msgspec.msgpack.decode(payload)
        if serializer == JSON:
            return msgspec.json.decode(payload)
    except msgspec.DecodeError:
        pass
    return f"{len(payload)} bytes"


async def _ask(cluster: CoreCluster, request: object, timeout_s: float | None) -> Any:
    """Send a request to a member that hosts topics. Raises ClusterStateError if there is none."""
    if cluster.remote is not None:
        register_messages(cluster.remote.serializers)
    return await ask_any_member(
        cluster, TOPIC_KIND, SUBSCRIBERS_ID, request, timeout_s=timeout_s,
        without=f"no member of cluster {cluster.name!r} hosts topics; add them: Cluster(extensions=[Topics(store)])",
    )  # fmt: skip
