"""Publisher: sends messages to topics, and reports the result."""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final, Literal, NamedTuple, cast
from weakref import WeakSet

from dbgrains.actor.fence import with_header
from dbgrains.config import REQUEST_TIMEOUT_S_MAX
from dbgrains.config.timeouts import check_timeout
from dbgrains.core.activation.turns.keyed_method import PASS_KEY, check_not_repeated
from dbgrains.core.activation.turns.open_transaction import check_direct_effect, check_may_publish, count_direct_effect
from dbgrains.core.grains.idempotency_key import with_key
from dbgrains.core.messaging.digest import digest_headers
from dbgrains.errors import (
    ConfigError,
    GrainError,
    MessageError,
    MessageTooLargeError,
    Outcome,
    OverloadedError,
    PublishResult,
    RequestTimeoutError,
    TopicOverloadedError,
)
from dbgrains.errors.failure_text import text_of
from dbgrains.errors.full_database import StillFullError, is_database_full
from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import DIGEST_HEADER, ONLY_ASKS_HEADER, UNSURE_HEADER
from dbgrains.model.identity import TOPIC_KIND, check_topic
from dbgrains.pubsub.messages import (
    CONTROL_MESSAGES,
    Content,
    Payload,
    Publish,
    Published,
    Unreadable,
    decoded,
    not_publishable,
)
from dbgrains.pubsub.rules import longest_s
from dbgrains.remote.serializer import UnreadableMessageError
from dbgrains.serialization.classes import SCALAR_TYPES
from dbgrains.serialization.message_copy import copied, copied_and_shared, is_immutable
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.config import BatchingProducerConfig
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.messaging.client import Requests
lazy from dbgrains.pubsub.runtime import TopicRuntime

WaitFor = Literal["accepted", "delivered"]

MESSAGE_OVERHEAD_BYTES: Final = 16
"""Maximum overhead per message in a batch."""

DELIVERY_GRACE_S: Final = 5.0
"""Time that a publisher waits for deliveries beyond the duration of all attempts."""

ACCEPT_GRACE_S: Final = 5.0
"""Time for a topic to be reactivated and accept a message, after the lease of its crashed member has expired."""

NOT_COMPARED: Final = {DIGEST_HEADER: "-"}
"""The digest of messages that cannot be compared. A topic recognizes the application's keys by having a digest."""

log = get_logger(__name__)

_unreadable: Final[WeakSet[type]] = WeakSet()
"""Classes whose warning has been logged."""


class _Encoded(NamedTuple):
    """A snapshot of a message that was encoded immediately."""

    message: object
    payload: Payload | None
    error: MessageError | None


def object_of(taken: object) -> object:
    """The message in a result of `Publisher.taken`."""
    return taken.message if type(taken) is _Encoded else taken


def _is_one_message(given: object) -> bool:
    """True for a value that is iterable but not meant as a batch: a string, mapping, model or NamedTuple."""
    iterate = getattr(type(given), "__iter__", None)
    is_model = getattr(iterate, "__qualname__", "") == "BaseModel.__iter__"
    is_named_tuple = isinstance(given, tuple) and hasattr(given, "_fields")
    return is_model or is_named_tuple or isinstance(given, str | bytes | bytearray | memoryview | Mapping)


def _warn_of_unreadable(cls: type, error: UnreadableMessageError) -> None:
    if cls not in _unreadable:
        _unreadable.add(cls)
        log.warning(
            "published a message that no other process could decode; it will be rejected once there is one",
            type=f"{cls.__module__}.{cls.__qualname__}",
            reason=text_of(error.__cause__ or error),
        )


class Publisher:
    """Publishes messages to any topic. `cluster.publisher()` creates it, and it can be reused.

    With `wait_for="accepted"`, a publish returns when the topic has accepted the messages. Each is then delivered or
    reported as failed, unless the member of a non-persistent topic crashes. With `wait_for="delivered"`, it returns
    when each subscriber has handled the messages or has failed.
    """

    def __init__(self, requests: Requests, runtime: TopicRuntime) -> None:
        serializers, config = runtime.serializers, runtime.config
        self.propagation = runtime.system.propagation
        """Captures the context of the running code, for messages that are published later."""
        self.serializers = serializers
        self._runtime = runtime
        self._requests = requests
        self.grain_context: GrainCell | None = getattr(requests, "context", None)
        """The activation on whose behalf it publishes; None outside grains."""
        self._config = config
        self._bytes_max = runtime.batch_bytes_max
        """The size limit of one publish."""
        self.delivery_timeout_s = DELIVERY_GRACE_S + longest_s(
            timeout_s=config.subscriber_timeout_s,
            attempts_max=config.deliveries_max,
            retry_min_s=config.retry_min_s,
            retry_max_s=config.retry_max_s,
            limit_s=REQUEST_TIMEOUT_S_MAX - DELIVERY_GRACE_S,
        )
        """The longest time until every subscriber has handled a message or has failed."""

    @property
    def accept_timeout_s(self) -> float:
        """The longest time until a topic accepts a message, even if its member has just crashed."""
        return self._runtime.cluster.config.lease.ttl_s + ACCEPT_GRACE_S

    def _keep_s(self, topic: str) -> float | None:
        """The retention of a topic. None if it is not persistent."""
        return self._runtime.keep_s(topic)

    def publish(
        self,
        topic: str,
        message: object,
        *,
        wait_for: WaitFor = "accepted",
        timeout: float | timedelta | None = None,
        idempotency_key: str | None = None,
    ) -> Coroutine[Any, Any, PublishResult]:
        """Publish a snapshot of one message. If it is not accepted, this raises a RequestError with an `outcome`.

        A grain that publishes with `wait_for="accepted"` does not wait for an unavailable topic: see
        `PublishResult.accepted`. A grain cannot wait for delivery to itself: `failures` lists it with `CallCycleError`.
        A subscriber that calls the grain that is waiting for its delivery can deadlock, like any cycle of calls.

        With an `idempotency_key`, the publish is retried even if it may have been accepted, and the topic deduplicates
        it until the key expires. The error code is `idempotency_key_reused` if the key was used for another message.
        All publishers of a topic share its keys. A persistent topic stores a key for a day, or until it deletes the
        messages if that is sooner. In a cluster without `Reminders`, the members' clocks must agree. A non-persistent
        topic remembers a key for `ClusterConfig.idempotency_ttl_s`, and only within one activation.

        If a `"delivered"` publish reuses the key of an `"accepted"` one, it waits for the delivery on a persistent
        topic, and fails with `idempotency_key_reused` on any other.
        """
        taken = self._as_decoded(message) if idempotency_key is None else self.taken(message)
        digests = None if idempotency_key is None else self._early_digests([taken])
        return self._publish(topic, [taken], wait_for, timeout, idempotency_key, digests)

    def _early_digests(self, taken: Sequence[object]) -> Headers | None:
        """The digests for a key, if a message shares objects that could be mutated before `send`. Otherwise None."""
        if _Encoded not in map(type, taken):
            return None
        messages: list[object] = []
        for item in taken:
            with suppress(MessageError):  # a rejected message is not part of the digest
                self.encoded(item)
                messages.append(object_of(item))
        return digest_headers(messages, self.serializers)

    def publish_batch(
        self,
        topic: str,
        messages: Iterable[object],
        *,
        wait_for: WaitFor = "accepted",
        timeout: float | timedelta | None = None,
        idempotency_key: str | None = None,
    ) -> Coroutine[Any, Any, PublishResult]:
        """Publish snapshots of several messages of any types, in order and as one batch.

        Messages that are not serializable are listed in the result's `refused`; the others are published.
        """
        if _is_one_message(messages):
            raise ConfigError(
                f"publish_batch to {topic!r:.80}: got a {type(messages).__name__}; expected a list of messages. "
                "For one message use publish"
            )
        taken = list(map(self._as_decoded if idempotency_key is None else self.taken, messages))
        digests = None if idempotency_key is None else self._early_digests(taken)
        return self._publish(topic, taken, wait_for, timeout, idempotency_key, digests)

    async def _publish(
        self,
        topic: str,
        messages: Sequence[object],
        wait_for: WaitFor,
        timeout: float | timedelta | None,
        idempotency_key: str | None,
        digests: Headers | None,
    ) -> PublishResult:
        """Publish the messages that can be encoded, and list the others in the result. Raises if there are none."""
        topic = self._check(topic, wait_for, idempotency_key)
        await self.turn()
        items: list[object] = []
        payloads: list[Payload] = []
        refused: list[tuple[int, MessageError]] = []
        for index, message in enumerate(messages):
            try:
                payload = self.encoded(message)
            except MessageError as error:
                refused.append((index, error))
                continue
            items.append(object_of(message))
            if payload is not None:
                payloads.append(payload)
        if not items:
            if not refused:
                raise ConfigError(f"publish_batch to {topic!r:.80}: got no messages; expected at least one")
            raise refused[0][1]
        content = self.content(topic, items, payloads)
        return await self.send(
            topic, content, tuple(refused), wait_for, timeout, idempotency_key, directly=True, digests=digests
        )

    async def turn(self) -> None:
        """Wait for the event-loop budget. It comes first, because one `gather` can start thousands of publishes."""
        await self._runtime.slices.wait_in_order()

    def taken(self, message: object) -> object:
        """Snapshot a message, for later calls of `encoded` and `object_of`."""
        if type(message) in SCALAR_TYPES:
            return message
        copy, is_shared = copied_and_shared(message)
        if self.serializers is None or not (is_shared or self.serializers.has_own_codec(type(message))):
            return copy
        try:  # now, because the copy shares objects that the publisher may mutate
            return _Encoded(copy, self.encoded(message), None)
        except MessageError as error:
            return _Encoded(message, None, error)

    def _as_decoded(self, message: object) -> object:
        """A faster `taken`, whose snapshot is the trial decoding that a publish needs anyway.

        That suits subscribers, who decode the bytes too. A digest and `on_error` need an exact copy.
        """
        if (cls := type(message)) in SCALAR_TYPES:
            return message
        if self.serializers is None or self.serializers.has_own_codec(cls) or issubclass(cls, CONTROL_MESSAGES):
            return self.taken(message)
        if is_immutable(message):
            return message
        if (round_trip := self.serializers._round_trip(message)) is not None:
            payload, copy = round_trip
            if len(payload[1]) + MESSAGE_OVERHEAD_BYTES <= self._bytes_max:
                return _Encoded(copy, payload, None)
        return self.taken(message)

    def copy_of(self, message: object, payload: Payload | None) -> object:
        """A copy of a snapshot. A message with a custom codec is decoded from its bytes."""
        if payload is not None and self.serializers is not None and self.serializers.has_own_codec(type(message)):
            copy = decoded(self.serializers, *payload)
            if type(copy) is not Unreadable:  # some publishers can only encode
                return copy
        return copied(message)

    def encoded(self, message: object) -> Payload | None:
        """Encode a message, or return None if messages never leave this process. Raises MessageError."""
        if type(message) is _Encoded:
            if message.error is not None:
                raise message.error
            return message.payload
        if issubclass(type(message), CONTROL_MESSAGES):
            raise not_publishable(message)
        if self.serializers is None:
            if type(message) not in self._runtime.message_check.finished:
                self._runtime.message_check.check(message)
            return None
        try:
            payload = self.serializers.encode(message)
        except UnreadableMessageError as error:
            if not self._runtime.is_alone():
                raise
            payload = error.encoded  # subscribers of this process get a copy of the object
            _warn_of_unreadable(type(message), error)
        size = len(payload[1]) + MESSAGE_OVERHEAD_BYTES
        if size > self._bytes_max:
            raise MessageTooLargeError(
                f"a {type(message).__name__} with {size} bytes cannot be published: at most {self._bytes_max} (half of "
                "RemoteConfig.message_bytes_max)"
            )
        return payload

    def within_limits(self, config: BatchingProducerConfig) -> BatchingProducerConfig:
        """`config` with its batch limits reduced to those of one publish."""
        return replace(
            config,
            batch_size=min(config.batch_size, self._config.batch_count_max),
            batch_bytes_max=min(config.batch_bytes_max, self._bytes_max),
        )

    def content(self, topic: str, messages: Sequence[object], payloads: Sequence[Payload]) -> Content:
        """Combine messages and their payloads into a batch. ConfigError or MessageTooLargeError if it is too large."""
        count = len(messages)
        if count > self._config.batch_count_max:
            raise ConfigError(
                f"publish to {topic!r:.80}: got {count} messages; expected at most {self._config.batch_count_max} "
                "(TopicsConfig.batch_count_max). Publish them in parts, or use a batching producer."
            )
        if self.serializers is None:
            return Content(messages, None)
        content = Content(messages, payloads)
        size = content.size_bytes + MESSAGE_OVERHEAD_BYTES * count
        if size > self._bytes_max:
            raise MessageTooLargeError(
                f"publish to {topic!r:.80}: {count} messages with {size} bytes > {self._bytes_max} (half of "
                "RemoteConfig.message_bytes_max). Publish them in parts, or use a batching producer."
            )
        return content

    async def send(
        self,
        topic: str,
        content: Content,
        refused: tuple[tuple[int, MessageError], ...],
        wait_for: WaitFor,
        timeout: float | timedelta | None,
        idempotency_key: str | None,
        *,
        directly: bool = False,
        only_asks: bool = False,
        search_s: float | None = None,
        digests: Headers | None = None,
    ) -> PublishResult:
        """Send a batch to the topic.

        `directly` is False for a producer, which needs the response, and may retry part of the batch with the same key.
        For `only_asks`, see `ONLY_ASKS_HEADER`. `search_s` is the time from an earlier attempt with an unknown outcome
        to the deadline of this one. A persistent topic searches that part of its log for the key.
        """
        wait_delivered = wait_for == "delivered"
        if timeout is not None:
            timeout = check_timeout(timeout)
        elif wait_delivered:
            timeout = self.delivery_timeout_s
        request = cast("Callable[..., Awaitable[Any]]", self._requests._send_request)  # a grain's has more options
        headers = with_key(None, idempotency_key)
        if not wait_delivered:  # a grain need not wait for an unavailable topic, and its caller may have timed out
            request = getattr(self._requests, "_send_oneway" if directly else "_request_detached", request)
        elif not directly and self.grain_context is not None:  # a producer outlives the caller of the turn that made it
            request = partial(request, has_own_time=True)
        if directly and idempotency_key is not None:
            digests = digests or digest_headers(content.messages(self.serializers), self.serializers) or NOT_COMPARED
            for name, digest in digests.items():
                headers = with_header(headers, name, digest)
        if only_asks:
            headers = with_header(headers, ONLY_ASKS_HEADER, "1")
        if search_s is not None:
            headers = with_header(headers, UNSURE_HEADER, str(search_s))
        try:
            message = Publish(content, wait_delivered)
            reply: Published | None = await request(topic, TOPIC_KIND, message, timeout, headers)
        except TopicOverloadedError:
            raise
        except OverloadedError as error:
            raise TopicOverloadedError(str(error), retry_after_s=error.retry_after_s) from error
        except RequestTimeoutError as error:
            if is_database_full(error):
                raise StillFullError(str(error.__cause__ or error)) from None
            raise
        if reply is None:  # a grain's publish was buffered, and the topic has not accepted it yet
            return PublishResult(topic=topic, epoch=0, sequence=0, accepted=0, subscribers=0, refused=refused)
        if wait_delivered and reply.is_only_accepted:
            raise _only_accepted(topic, reply)
        return PublishResult(
            topic=topic,
            epoch=reply.epoch,
            sequence=reply.sequence,
            accepted=reply.accepted,
            subscribers=reply.subscribers,
            refused=refused,
            failures=reply.failures,
            failed=reply.failed,
        )

    def _check(self, topic: object, wait_for: object, idempotency_key: str | None) -> str:
        """Return the name of the topic."""
        name = check_topic(topic)
        if wait_for not in ("accepted", "delivered"):
            raise ConfigError(f"wait_for: got {wait_for!r:.80}; expected 'accepted' or 'delivered'")
        check_direct_effect("publish directly")
        if idempotency_key is None:
            check_may_publish("publish directly")
            if self._runtime.cluster._has_keyed_calls:
                check_not_repeated("publish without a key", f"Pass `{PASS_KEY}`")
        count_direct_effect()
        return name

    def __repr__(self) -> str:
        return f"Publisher({self._requests!r})"


def _only_accepted(topic: str, reply: Published) -> GrainError:
    """The error for a `"delivered"` publish that got the cached response of an `"accepted"` one."""
    error = GrainError(
        f'publish to {topic!r:.80}: this idempotency key was used with wait_for="accepted", and its messages are '
        f"published as #{reply.sequence}. The topic does not remember how their deliveries end; nothing was published "
        'again. Use wait_for="delivered" from the first attempt on',
        code="idempotency_key_reused",
    )
    error.outcome = Outcome.REJECTED
    return error
