"""The topic's side of `outbox.publish`: the stored form of a message, and the request with which its job publishes it.

Every attempt of the job has the same idempotency key. A topic caches keys only briefly, but a persistent one also
stores them with its messages. So an attempt that may not be the first sends the job's age, and the topic searches that
part of its log for the key.
"""

import msgspec

from dbgrains.core.cluster.internals import internals
from dbgrains.model.headers import UNSURE_HEADER
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.messages import CONTROL_MESSAGES, Content, Publish, not_publishable
from dbgrains.pubsub.publishing.publisher import Publisher
from dbgrains.pubsub.slot import PUBSUB
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.pubsub.runtime import TopicRuntime


def stored_message(cluster: CoreCluster, topic: str, message: object) -> bytes:
    """Encode a message with its type. Raises MessageError if it could never be published."""
    publisher: Publisher = PUBSUB.require(cluster).publisher(cluster)
    if isinstance(message, CONTROL_MESSAGES):
        raise not_publishable(message)
    payload = internals(cluster).serializers.encode(message)
    publisher.content(topic, [message], [payload])  # checks the size
    return msgspec.msgpack.encode(payload)


class StoredPublisher:
    """Implements `JobPublisher`."""

    def __init__(self, runtime: TopicRuntime) -> None:
        self._runtime = runtime

    def is_persistent(self, topic: str) -> bool:
        return self._runtime.keep_s(topic) is not None

    async def publish(
        self, topic: str, stored: bytes, *, headers: Headers, timeout_s: float, search_s: float | None
    ) -> None:
        """A member forwards the bytes, so it need not have the class of the message."""
        cluster = self._runtime.cluster
        wire, data = msgspec.msgpack.decode(stored, type=tuple[str, bytes])
        if self._runtime.serializers is None:
            content = Content([internals(cluster).serializers.decoder(wire)(data)], None)
        else:
            content = Content(None, [(wire, data)])
        if search_s is not None and self.is_persistent(topic):
            headers = {**headers, UNSURE_HEADER: str(timeout_s + search_s)}  # the topic counts back from the deadline
        await internals(cluster).send_request(
            topic, TOPIC_KIND, Publish(content, wait_delivered=False), timeout_s, headers
        )
