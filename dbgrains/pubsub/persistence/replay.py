"""Replay: reads the retained and then the new messages of a persistent topic, without a subscription.

The reader long-polls the topic for what follows its position. So the topic has no state for it, and a slow reader
causes no backpressure.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from dbgrains.core.grains.page_reader import PageReader
from dbgrains.errors import ConfigError, DbgrainsError, RequestTimeoutError
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.messages import FIRST, KeptMessages, Unreadable
from dbgrains.pubsub.rules import Position, TopicGap
from dbgrains.serialization.plain import as_shown
from dbgrains.wire.pubsub_pb2 import ReadKept
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.messaging.client import Requests
lazy from dbgrains.remote.serializer import Serializers

WAIT_S: Final = 20.0
"""Duration of a long poll."""

RESPONSE_S: Final = 10.0
"""Additional time for its response."""

UNAVAILABLE_S: Final = 60.0
"""If a topic is unavailable for this long, the reader raises its error."""

RETRY_S: Final = 0.5

READER_NAME: Final = "cluster.messages"
"""The `subscriber` in the gaps of a reader."""


@dataclass(frozen=True, slots=True)
class KeptMessage:
    """A message of a persistent topic."""

    value: Any
    """The message as it was published."""
    position: str
    """Pass it as `after` to resume, in any process, within the topic's retention."""

    at: datetime
    """The time at which the topic accepted it."""


class MessageReader(PageReader[Any]):
    """Iterates over the messages of a topic. It raises for an undecodable message, and can then be resumed."""

    is_raw = False
    """If True, it also yields gaps and the start position, and an undecodable message has an `Unreadable` value."""

    cell: GrainCell | None = None
    """The activation on whose behalf it reads."""

    async def __anext__(self) -> Any:
        left_s = self._caller_time_left_s()
        if left_s is None:
            return await self._next_message()
        limit = asyncio.timeout(left_s)
        try:
            async with limit:
                return await self._next_message()
        except TimeoutError:
            if not limit.expired():
                raise
            raise RequestTimeoutError(
                f"{self._what}: no message arrived before the caller of this turn timed out"
            ) from None

    def take_buffered(self) -> list[Any]:
        """Only `anext` skips gaps and raises for an undecodable message, so it must see each one unless `is_raw`."""
        return super().take_buffered() if self.is_raw else []

    def _caller_time_left_s(self) -> float | None:
        """The time until the caller's deadline, if this task holds a grain's turn and so blocks its other calls."""
        cell = self.cell
        if cell is None or not cell.system.workers.is_worker(asyncio.current_task()):
            return None
        turn = cell.current_turn()
        return None if turn is None or turn.waits_until is None else max(0.0, turn.waits_until - cell.system.now())

    async def _next_message(self) -> Any:
        message = await super().__anext__()
        if self.is_raw:
            return message
        while not isinstance(message, KeptMessage):
            message = await super().__anext__()
        if isinstance(message.value, Unreadable):
            error = message.value.error.again()
            error.args = (
                f"{self._what}: the message at {message.position} can't be decoded here: {error}. To skip it, "
                f"continue with this iterator, or read with after={message.position!r}",
            )
            raise error
        return message


def start_text(start: str | datetime | None, argument: str = "start") -> str:
    """Convert `start` to its wire form. If it is invalid, the ConfigError names `argument`."""
    if start is None:
        return ""
    if isinstance(start, datetime) and start.tzinfo is not None:
        return f"@{max(0, int(start.timestamp() * 1000))}"
    if isinstance(start, str):
        try:
            return FIRST if start == FIRST else str(Position.of(start))
        except ValueError:
            pass
    raise ConfigError(
        f"{argument}: got {start!r:.80}; expected 'first', the position of a message, or a datetime with its time zone"
    )


async def replay(
    requests: Requests,
    topic: str,
    start: str,
    serializers: Serializers | None,
    on_gap: Callable[[TopicGap], None],
    *,
    for_web: bool = False,
) -> AsyncGenerator[Sequence[KeptMessage | TopicGap | Position]]:
    """Yield batches of messages from `start` on, indefinitely, by long polling.

    `start` is a position such as "3-17", "first", a timestamp as "@<milliseconds>", or "" for only new messages.

    It also yields the gaps between them and, for a reader of only new messages, first its start position.
    `for_web` decodes the messages as web clients may see them.
    """
    loop = asyncio.get_running_loop()
    failing_since: float | None = None
    while True:
        try:
            # A reader without a position gets one first, so that it misses nothing if the topic crashes in a poll.
            # After an error the first request does not wait either: an idle topic may stop during every long poll.
            has_position = start and not start.startswith("@")
            wait_s = WAIT_S if has_position and failing_since is None else 0.0
            request = ReadKept(start=start, wait_ms=round(wait_s * 1000))
            found: KeptMessages = await requests.request(topic, TOPIC_KIND, request, wait_s + RESPONSE_S)
        except DbgrainsError as error:
            failing_since = failing_since or loop.time()
            if not error.retryable or loop.time() - failing_since > UNAVAILABLE_S:
                raise
            await asyncio.sleep(RETRY_S)
            continue
        failing_since = None
        if (gap := _gap_between(topic, start, found)) is not None:
            on_gap(gap)
            yield [gap]
        if not start and not found.batches:
            yield [Position.of(found.position)]
        for batch in found.batches:
            at = datetime.fromtimestamp(batch.at_ms / 1000, UTC)
            values = batch.content.copies(serializers, 0, len(batch.content))
            yield [
                KeptMessage(value, str(Position(batch.last.epoch, number)), at)
                for number, value in enumerate(as_shown(list, values) if for_web else values, batch.first)
            ]
        start = found.position


def _gap_between(topic: str, start: str, found: KeptMessages) -> TopicGap | None:
    """The expired messages after the position `start`. Their number is unknown if the sequence has restarted."""
    if start in ("", FIRST) or start.startswith("@"):
        return None
    end = Position.of(found.position)
    if found.batches:
        epoch, first = found.batches[0].last.epoch, found.batches[0].first
    else:
        epoch, first = end.epoch, end.sequence + 1
    missing = first - 1 - Position.of(start).sequence
    if not missing:
        return None
    has_restarted = missing < 0
    return TopicGap(topic, READER_NAME, epoch, first, None if has_restarted else missing)
