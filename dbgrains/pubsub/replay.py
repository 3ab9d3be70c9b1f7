"""Replay: reads what a topic has kept, and then what is new, without a subscription.

The reader asks the topic for what follows its position. The topic waits with its answer while there is nothing. So
the topic need not know which readers there are, and one that is slow holds nothing up.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from dbgrains.errors import ConfigError, DbgrainsError, RequestTimeoutError
from dbgrains.grains.page_reader import PageReader
from dbgrains.pubsub.messages import FIRST, TOPIC_KIND, KeptMessages, ReadKept, Unreadable
from dbgrains.pubsub.rules import Position, TopicGap
from dbgrains.serialization.plain import as_shown

if TYPE_CHECKING:
    from dbgrains.grains.cell import GrainCell
    from dbgrains.remote.serializer import Serializers

WAIT_S: Final = 20.0
"""Time for which a topic waits with its answer."""

ANSWER_S: Final = 10.0
"""Time that it may take to answer, beyond that."""

AWAY_S: Final = 60.0
"""A topic that can't be asked for this long ends the reading with its error."""

PAUSE_S: Final = 0.5

READER_NAME: Final = "cluster.messages"
"""Stands for the subscriber in the gaps of a reader."""


@dataclass(frozen=True, slots=True)
class KeptMessage:
    """A message of a topic that keeps its messages."""

    value: Any
    position: str
    """The place in the topic. Go on after it later, in any process, for as long as the topic keeps its messages."""

    at: datetime
    """The moment at which the topic has accepted it."""


class MessageReader(PageReader[Any]):
    """Iterator over the messages of a topic. Raises the error of one that this process can't decode, and goes on behind
    it with the next `anext`."""

    is_raw = False
    """True: it also gives gaps and the first position. A message that can't be decoded has an `Unreadable` value."""

    cell: GrainCell | None = None
    """The activation in whose name it reads."""

    async def __anext__(self) -> Any:
        left_s = self._time_of_caller_s()
        if left_s is None:
            return await self._next_message()
        limit = asyncio.timeout(left_s)
        try:
            async with limit:
                return await self._next_message()
        except TimeoutError:
            if not limit.expired():
                raise
            raise RequestTimeoutError(f"{self._what}: none came before the caller of this turn gave up") from None

    def _time_of_caller_s(self) -> float | None:
        """The time that is left if this task holds the turn of a grain. Other calls of that grain wait for it."""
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
                f"{self._what}: the one at {message.position} can't be decoded here: {error}. To leave it out, go on "
                f"with this iterator, or read with after={message.position!r}",
            )
            raise error
        return message


def start_text(start: str | datetime | None, argument: str = "start") -> str:
    """A place in a topic as topics read it. ConfigError, which names the `argument`, if `start` is none."""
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
    requests: Any,
    topic: str,
    start: str,
    serializers: Serializers | None,
    on_gap: Callable[[TopicGap], None],
    *,
    for_web: bool = False,
) -> AsyncGenerator[Sequence[KeptMessage | TopicGap | Position], None]:
    """Yield the messages from a place on, batch by batch and for ever. `start` as `start_text` returns it.

    Also yields the gaps between them, and first the position at which a reader of new messages begins.
    `for_web` decodes the messages as web clients may see them.
    """
    loop = asyncio.get_running_loop()
    away_since: float | None = None
    while True:
        try:
            # One that begins now or at a moment learns its place first, so it misses nothing if the topic is lost then.
            # After an error it learns first that the topic is back: a topic without news may end during each wait.
            wait_s = WAIT_S if start and not start.startswith("@") and away_since is None else 0.0
            found: KeptMessages = await requests.request(topic, TOPIC_KIND, ReadKept(start, wait_s), wait_s + ANSWER_S)
        except DbgrainsError as error:
            away_since = away_since or loop.time()
            if not error.retryable or loop.time() - away_since > AWAY_S:
                raise
            await asyncio.sleep(PAUSE_S)
            continue
        away_since = None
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
    """The messages after the position `start` that are kept no longer. If the numbers have begun anew, their count
    is unknown."""
    if start in ("", FIRST) or start.startswith("@"):
        return None
    end = Position.of(found.position)
    epoch, first = (
        (found.batches[0].last.epoch, found.batches[0].first) if found.batches else (end.epoch, end.sequence + 1)
    )
    missing = first - 1 - Position.of(start).sequence
    return TopicGap(topic, READER_NAME, epoch, first, missing if missing > 0 else None) if missing else None
