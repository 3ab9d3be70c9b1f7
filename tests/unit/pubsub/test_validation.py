"""Topic names, messages and handlers that are rejected."""

from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import pydantic
import pytest

from dbgrains import (
    Cluster,
    ClusterIdentity,
    ConfigError,
    PoisonPill,
    SingleNodeIdentityLookup,
    Started,
    Topics,
    TopicsConfig,
    UnknownMessageTypeError,
)
from dbgrains.errors import (
    InvalidTopicError,
    MessageTooLargeError,
    SerializationError,
)
from tests.support.topics import (
    Chat,
    Collector,
    Unknown,
    alone,
    several,
)


@pytest.mark.parametrize(
    ("topic", "what"),
    [
        ("", "''; expected 1 to 255 bytes"),
        ("x" * 256, "256 bytes"),
        ("x" * 2000, "2000 bytes.*at most 255"),
        ("é" * 128, "256 bytes"),
        ("a\nb", "U\\+000A"),
        ("{tag}", "'{'"),
        ("a}", "'}'"),
    ],
    ids=["empty", "too long", "far too long", "too many bytes", "control character", "brace", "closing brace"],
)
async def test_invalid_name_is_rejected_early(topic: str, what: str):
    async with alone() as cluster:
        for action in (
            lambda: cluster.publisher().publish(topic, 1),
            lambda: cluster.publisher().publish_batch(topic, [1]),
            lambda: cluster.subscribe(topic, Collector()),
            lambda: cluster.unsubscribe(topic, ClusterIdentity("a", "b")),
        ):
            with pytest.raises(InvalidTopicError, match=what):
                await action()
        with pytest.raises(InvalidTopicError, match=what):
            cluster.batching_producer(topic)
        assert cluster.activations() == []


async def test_non_string_name_raises_type_error():
    async with alone() as cluster:
        with pytest.raises(TypeError, match="topic must be str"):
            await cluster.publisher().publish(7, 1)  # type: ignore[arg-type]


async def test_unserializable_message_fails_alone():
    async with several(1) as cluster:
        (member,) = cluster.members
        collector = Collector()
        await member.subscribe("news", collector)

        result = await member.publisher().publish_batch("news", [Chat("a"), Unknown(), Chat("b")], wait_for="delivered")

        assert collector.messages == [Chat("a"), Chat("b")]
        ((index, error),) = result.refused
        assert index == 1
        assert isinstance(error, UnknownMessageTypeError)
        assert "Unknown" in str(error)
        with pytest.raises(UnknownMessageTypeError, match="Unknown"):
            await member.publisher().publish("news", Unknown())
        with pytest.raises(UnknownMessageTypeError):
            await member.publisher().publish_batch("news", [Unknown(), Unknown()])


async def test_oversized_batch_is_rejected_early():
    async with several(1, config=TopicsConfig(batch_count_max=10)) as cluster:
        publisher = cluster.members[0].publisher()

        with pytest.raises(ConfigError, match="11 messages; expected at most 10"):
            await publisher.publish_batch("news", range(11))
        with pytest.raises(MessageTooLargeError, match="2 messages with"):
            await publisher.publish_batch("news", ["x" * 1_500_000] * 2)
        with pytest.raises(ConfigError, match="no messages"):
            await publisher.publish_batch("news", [])


async def test_sync_handler_is_rejected_by_name():
    def plain(context: Any) -> None:
        """Not async."""

    async with alone() as cluster:
        with pytest.raises(ConfigError, match=r"plain is not a coroutine function"):
            await cluster.subscribe("news", plain)  # type: ignore[call-overload]
        with pytest.raises(ConfigError, match="got 7; expected a coroutine function"):
            await cluster.subscribe("news", 7)  # type: ignore[call-overload]
        with pytest.raises(ConfigError, match="guarantee"):
            await cluster.subscribe("news", Collector(), guarantee="exactly_once")  # type: ignore[arg-type]
        assert len(cluster.system.root_cells()) == 0


async def test_control_messages_are_rejected():
    async with alone() as cluster:
        for message in (PoisonPill(), Started()):
            with pytest.raises(UnknownMessageTypeError, match="controls one actor"):
                await cluster.publisher().publish("news", message)


async def test_missing_extension_gives_hint():
    cluster = Cluster(name="plain", lookup=SingleNodeIdentityLookup())

    with pytest.raises(ConfigError, match=r"extensions=\[Topics"):
        cluster.publisher()
    await cluster.shutdown()


@dataclass
class Reading:
    degrees: int


async def test_undecodable_message_is_rejected_with_peers():
    async with several(2, messages=(Reading,)) as cluster:
        with pytest.raises(SerializationError, match=r"no receiver could read it.*degrees"):
            await cluster.members[0].publisher().publish("news", Reading(20.5))


async def test_lone_member_delivers_undecodable_message():
    async with several(1, messages=(Reading,)) as cluster:
        member, collector, reading = cluster.members[0], Collector(), Reading(20.5)
        await member.subscribe("news", collector)

        await member.publisher().publish("news", reading, wait_for="delivered")

        assert collector.messages == [reading]
        assert collector.messages[0] is not reading


@pytest.mark.parametrize(
    "message", ["tea", b"tea", {"id": 7}, urlsplit("a:b"), pydantic.create_model("Order", id=(int, 7))()], ids=repr
)
async def test_single_message_as_batch_is_rejected(message):
    async with Cluster("shop", extensions=[Topics()]) as cluster:
        with pytest.raises(ConfigError, match="expected a list of messages"):
            await cluster.publisher().publish_batch("orders", message)
