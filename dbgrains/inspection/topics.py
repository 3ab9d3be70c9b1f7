"""Topics for operators: how one is with its subscribers, and what it keeps, without the classes of its messages.

Any member that hosts topics asks the topic.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dbgrains.inspection.any_member import ask_any_member
from dbgrains.pubsub.codec import register_messages
from dbgrains.pubsub.messages import SUBSCRIBERS_ID, TOPIC_KIND, KeptMessages, LookAtTopic, ReadTopic, TopicView
from dbgrains.pubsub.replay import KeptMessage
from dbgrains.pubsub.rules import Position
from dbgrains.remote.serializer import JSON, MSGPACK, split_wire_type

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import Cluster

WAIT_S: Final = 5.0


async def look_at_topic(cluster: Cluster, topic: str) -> TopicView:
    view: TopicView = await _ask(cluster, LookAtTopic(topic), None)
    return view


async def read_topic(cluster: Cluster, topic: str, start: str) -> AsyncIterator[tuple[str, KeptMessage]]:
    """The messages of a topic from a place on, then the new ones: plain values, each with the name of its type."""
    while True:
        found: KeptMessages = await _ask(cluster, ReadTopic(topic, start, WAIT_S), 2 * WAIT_S)
        assert cluster.remote is not None
        for batch in found.batches:
            at = datetime.fromtimestamp(batch.at_ms / 1000, UTC)
            for number, (wire, payload) in enumerate(batch.content.payloads(cluster.remote.serializers), batch.first):
                serializer, name = split_wire_type(wire)
                yield name, KeptMessage(_plain(serializer, payload), str(Position(batch.last.epoch, number)), at)
        start = found.position


def _plain(serializer: int, payload: bytes) -> Any:
    try:
        if serializer == MSGPACK:
            return msgspec.msgpack.decode(payload)
        if serializer == JSON:
            return msgspec.json.decode(payload)
    except msgspec.DecodeError:
        pass
    return f"{len(payload)} bytes"


async def _ask(cluster: Cluster, question: Any, timeout_s: float | None) -> Any:
    """Ask a member that hosts topics. ClusterStateError when none does."""
    if cluster.remote is not None:
        register_messages(cluster.remote.serializers)
    return await ask_any_member(
        cluster, TOPIC_KIND, SUBSCRIBERS_ID, question, timeout_s=timeout_s,
        without=f"no member of cluster {cluster.name!r} hosts topics; let them: Cluster(extensions=[Topics(store)])",
    )  # fmt: skip
