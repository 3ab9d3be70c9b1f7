"""KeptTopic: the activation of a topic that keeps its messages.

    publish     adds the messages to those that wait for the log
    _write      writes what waits as one batch, answers the publishers, and wakes the readers
    Reader      (`reader`) brings one subscriber what follows its position

A message is accepted when it is in the log, and the positions of the subscribers are stored there as well. So nothing
here must be handed over when the activation ends, and nothing is lost with it: the next one goes on from the positions.
Idempotency keys are in the log with their messages, so the next one also knows a publish whose answer was lost.

Each activation writes under its own epoch, and goes on with the numbers of the log. If the database has lost its newest
writes, some numbers are given again, but no position is.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from dbgrains.actor.failure_text import summary_of
from dbgrains.actor.process import CHAIN_HEADER
from dbgrains.actor.waiting_line import FullQueue, WaitingLine
from dbgrains.cluster.idempotency import DIGEST_HEADER
from dbgrains.errors import (
    ConnectionLostError,
    DbgrainsError,
    FencedError,
    GrainError,
    NotHereError,
    Outcome,
    RequestError,
    RequestTimeoutError,
    StorageCorruptError,
    StorageUnavailableError,
)
from dbgrains.grains.idempotency_key import IDEMPOTENCY_HEADER, unsure_since
from dbgrains.pubsub.backlog import FailureReports, HeldPublish, PublishedBatch, refuse_unknown
from dbgrains.pubsub.codec import read_stored, read_stored_keys, stored
from dbgrains.pubsub.fan_out import REPORT_GRACE_S, DeliveryReply
from dbgrains.pubsub.losses import EndNotices
from dbgrains.pubsub.message_log import Changed, LogSummary, StoredBatch
from dbgrains.pubsub.messages import (
    FIRST,
    ONLY_ASKS_HEADER,
    Content,
    Deliver,
    DeliveryReport,
    KeptBatch,
    KeptMessages,
    PartialDelivery,
    Publish,
    Published,
    PublishKey,
    ReadKept,
)
from dbgrains.pubsub.reader import Reader
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscribers import LOCAL
from dbgrains.sansio.limits import backoff_s

if TYPE_CHECKING:
    from dbgrains.actor.process import Headers, ReplyTo
    from dbgrains.grains.cell import GrainCell
    from dbgrains.pubsub.message_log import MessageLog
    from dbgrains.pubsub.runtime import TopicRuntime
    from dbgrains.pubsub.subscriber_store import OpenedTopic
    from dbgrains.pubsub.subscription import TopicSubscription

BATCH_COUNT_MAX: Final = 1_000
"""Messages of several publishes that are written together. A single publish may have more."""

BATCH_BYTES_MAX: Final = 512 * 1024
"""Size of messages that are written together. Less, as `READ_BYTES`, if messages between processes must be small."""

RECENT_COUNT_MAX: Final = 10_000
"""Latest messages that stay in memory, so that subscribers that keep up read nothing from the log."""

RECENT_BYTES_MAX: Final = 4 * 1024 * 1024

READ_BYTES: Final = 128 * 1024
"""Size of the messages that are read from the log at once. To decode them takes some milliseconds."""

KEYS_MAX: Final = 10_000
"""Latest idempotency keys that stay in memory."""

OLD_READERS_MAX: Final = 16
"""Subscribers that get old messages at the same time. Others wait; those that keep up don't."""

SAVE_S: Final = 0.1
"""Time after which it is stored how far at-least-once subscribers are. After a crash they get these messages again."""

TRIM_S: Final = 5.0
"""Time between two looks for messages that are too old."""

AWAITED_SHARE: Final = 1 / 3
"""Share of the time of a topic that ends in which it still begins deliveries, if publishers wait for them."""

RETRY_MIN_S: Final = 0.05

RETRY_MAX_S: Final = 1.0

KEY_BYTES: Final = 16
"""Size of the digest of an idempotency key. That of its messages follows it, unless they come from a producer."""

BEFORE_ALL: Final = Position(0, 0)

NEW: Final = "new:"
"""Stands before the key of a subscriber in a second stored position, which is there while `Reader.is_new`."""

FAILED: Final = "failed:"
"""Stands before the key of a subscriber in a third one, that of `Reader.failed_at`."""


class KeyedPublish(NamedTuple):
    """A publish with an idempotency key that is in the log."""

    key: bytes
    """The digest of the key, and that of the messages if they have one."""
    first: Position
    length: int
    at_ms: int


class KeptTopic:
    """`subscribe` adds the subscribers. `on_removed` makes a removal durable; `on_replaced` is called when another
    activation has opened the topic, or the store has lost it."""

    def __init__(
        self,
        topic: str,
        opened: OpenedTopic,
        runtime: TopicRuntime,
        cell: GrainCell,
        log: MessageLog,
        keep_s: float,
        on_removed: Callable[[TopicSubscription], None],
        on_replaced: Callable[[Changed], None],
    ) -> None:
        self.topic = topic
        self.epoch = opened.epoch
        self.kept_epoch = opened.epoch
        """The epoch in the positions of the messages that this activation writes."""
        self.sequence = opened.sequence
        """The number of the last message that was accepted."""
        self._before = Position(0, opened.sequence)
        """The end of what earlier activations have written."""
        self._first = opened.sequence + 1
        """The number of the oldest message when the log was last looked at."""
        self.by_key: dict[str, Reader] = {}
        """The subscribers."""
        self.is_closed = False
        self.is_ending = False
        """The topic begins nothing more."""
        self.is_lost = False
        """The store has lost the log: subscribers get what is in memory, and the next activation begins a new one."""
        self.may_lose_some = False
        self.reading = 0
        """Subscribers that are behind."""
        self.old_readers = asyncio.Semaphore(OLD_READERS_MAX)
        self._runtime = runtime
        self._config = runtime.config
        self._now = runtime.system.now
        self._cell = cell
        self._log = log
        self._keep_s = keep_s
        self._batch_bytes_max = min(BATCH_BYTES_MAX, runtime.batch_bytes_max)
        self._read_bytes = min(READ_BYTES, runtime.batch_bytes_max // 2)
        self._on_removed = on_removed
        self._on_replaced = on_replaced
        self._positions: Mapping[str, Position] = {}
        self._starts: dict[str, Position] = {}
        """Positions at which new subscribers begin."""
        self._asked: dict[str, int] = {}
        """The message number in the `start` of each new subscriber; 0 if its `start` is no position."""
        self._unwritten: deque[HeldPublish] = deque()
        self._unwritten_count = self._unwritten_bytes = 0
        self._is_writing = False
        self._earlier: OrderedDict[bytes, KeyedPublish] = OrderedDict()
        """The last publishes by their keys, oldest first."""
        self._key_ttl_ms = int(runtime.cluster.config.idempotency_ttl_s * 1000)
        self._line: WaitingLine[HeldPublish] = WaitingLine(runtime.system.waiting_lines, self._refuse, self._describe)
        self._recent: list[KeptBatch] = []
        """The latest batches, without a hole between them."""
        self._recent_count = self._recent_bytes = 0
        self._at_ms = 0
        """The moment of the last batch, also if that is still being written."""
        self._written = runtime.system.loop.create_future()
        """Done when the next batch is written."""
        self._moved: dict[str, Position | None] = {}
        """Positions that are not stored yet."""
        self._saved: asyncio.Future[None] = runtime.system.loop.create_future()
        """Done when the positions that have moved are stored."""
        self._saver: asyncio.Task[None] | None = None
        self._hurries = asyncio.Event()
        self._saved_until: dict[str, int] = {}
        """The largest number that the log may have as the position of each subscriber."""
        self._under_way: dict[int, UnderWay] = {}
        self._left_open: dict[int, UnderWay] = {}
        """Deliveries to at-most-once subscribers that were under way when the topic ended. None is repeated."""
        self._last_delivery_id = 0
        self._trims_at = 0.0
        self._trimmer: asyncio.Task[None] | None = None

    async def open(self, subscriptions: Iterable[TopicSubscription]) -> None:
        """Find out where the messages and the subscribers are.

        A subscriber without a position has subscribed while the topic kept nothing. All kept messages are older than
        that, so it begins after them. This position is stored before any new message.
        """
        summary = await self.look()
        if summary is not None:
            # The last activation may have handed on a larger number than the log has, if the database lost some writes.
            self.sequence, self._at_ms = max(summary.last.sequence, self.sequence), summary.at_ms
            self._before = Position(summary.last.epoch, self.sequence)
            self.kept_epoch = max(self.epoch, summary.last.epoch)  # positions must grow, whatever clocks have done
            left_s = summary.at_ms / 1000 + self._keep_s - self._runtime.system.clock.wall()
            if left_s > 0:  # `keep` may have been shorter when the last batch was written
                await self._log.move(self.topic, self.epoch, {}, left_s)
            if self._is_remembered(summary.at_ms):
                await self._read_keys(summary.size_bytes)
        positions = await self._log.positions(self.topic)
        end = await self._place_of("")
        new = [one.key for one in subscriptions if one.key not in positions]
        for first in range(0, len(new), BATCH_COUNT_MAX):
            some = dict.fromkeys(new[first : first + BATCH_COUNT_MAX], end)
            await self._log.move(self.topic, self.epoch, some, self._keep_s)
        self._positions = {**positions, **dict.fromkeys(new, end)}
        await self._log.note_active(self.topic, True)

    async def _read_keys(self, size_bytes: int) -> None:
        """Read the keys of about as many of the last messages as stay in memory. The log has `size_bytes`.

        The last messages may be much smaller than the average, so it reads more until it has enough bytes.
        """
        since = await self._log.find(self.topic, int(self._runtime.system.clock.wall() * 1000) - self._key_ttl_ms)
        count_max = min(RECENT_COUNT_MAX, self.kept_count, self.sequence - since.sequence)
        count = min(count_max, 1 + self.kept_count * RECENT_BYTES_MAX // max(1, size_bytes))
        while await self._read_last_keys(since, count) < RECENT_BYTES_MAX and count < count_max:
            count = min(count_max, 2 * count)

    async def _read_last_keys(self, after: Position, count: int) -> int:
        """Read the keys of the last `count` messages that follow a position. Returns the size of these messages."""
        size_bytes = 0
        while after < self._before:
            after = Position(after.epoch, max(after.sequence, self.sequence - count))
            if not (batches := await self._log.read(self.topic, after, READ_BYTES)):
                break
            for batch in batches:
                if batch.last.sequence > self.sequence - count:
                    size_bytes += len(batch.data) if isinstance(batch.data, bytes) else 0
                    for earlier in _keyed_publishes(batch):
                        self._note_key(earlier)
            after = batches[-1].last
        return size_bytes

    def _note_key(self, publish: KeyedPublish) -> None:
        """Remember the key of a publish, and forget old ones."""
        key = publish.key[:KEY_BYTES]
        self._earlier[key] = publish
        self._earlier.move_to_end(key)
        while self._earlier:
            if len(self._earlier) <= KEYS_MAX and self._is_remembered(next(iter(self._earlier.values())).at_ms):
                break
            self._earlier.popitem(last=False)

    def _is_remembered(self, at_ms: int) -> bool:
        """True if idempotency keys of this moment still count."""
        return self._runtime.system.clock.wall() * 1000 - at_ms < self._key_ttl_ms

    async def look(self) -> LogSummary | None:
        """Find out how much is kept."""
        last = self.sequence  # a batch may be written meanwhile
        summary = await self._log.look(self.topic)
        self._first = last + 1 if summary is None else summary.first
        return summary

    @property
    def kept_count(self) -> int:
        """Messages that are kept, about."""
        return self.sequence - self._first + 1

    def behind(self, key: str) -> int:
        """Messages that a subscriber has not handled."""
        return self.sequence - self.by_key[key].position

    # --- publishing ---------------------------------------------------------------------------------------

    def publish(
        self, publish: Publish, sender: ReplyTo | None, headers: Headers, until: float | None
    ) -> Published | None:
        """Take a publish. Returns None: `sender` gets the answer when it is in the log, or delivered."""
        call_chain = headers.get(CHAIN_HEADER) if publish.wait_delivered else None
        since = unsure_since(headers, self._now() if until is None else max(until, self._now()))
        held = HeldPublish(publish, sender, call_chain, _key_of(headers), unsure_since=since)
        earlier = self._earlier.get(held.key[:KEY_BYTES])
        if earlier is not None and self._is_remembered(earlier.at_ms):
            self._answer_again(held, earlier)
        elif ONLY_ASKS_HEADER in headers:
            refuse_unknown(self.topic, sender)
        elif self._line or self._is_full:
            self._line.add(held, until=until, size=publish.content.size_bytes)
        else:
            self._take(held)
        return None

    def _answer_again(self, held: HeldPublish, earlier: KeyedPublish) -> None:
        """Answer a publish whose key is in the log."""
        digest, earlier_digest = held.key[KEY_BYTES:], earlier.key[KEY_BYTES:]
        if digest and earlier_digest and digest != earlier_digest:
            self._refuse_other_messages(held, earlier.first)
        else:
            self._answer(held, earlier.first, earlier.length, is_repeated=True)
            self._find_cycles(held.call_chain)

    def _refuse_other_messages(self, held: HeldPublish, first: Position) -> None:
        """Refuse a publish whose key belongs to the messages that begin at `first`."""
        error = GrainError(
            f"topic {self.topic!r}: this idempotency key belongs to other messages, which are published as "
            f"#{first.sequence}; nothing was published. Use a new key for each publish",
            code="idempotency_key_reused",
        )
        error.outcome = Outcome.REJECTED
        if held.sender is not None:
            held.sender.knows_key()  # or the right messages would be refused from now on
        self._refuse(held, error)

    def _take(self, held: HeldPublish) -> None:
        self._unwritten.append(held)
        self._unwritten_count += len(held.publish.content)
        self._unwritten_bytes += held.publish.content.size_bytes
        if not self._is_writing:
            self._is_writing = True
            self._runtime.run(self._write(), "messages")

    @property
    def _is_full(self) -> bool:
        config = self._config
        return self._unwritten_count >= config.backlog_count_max or self._unwritten_bytes >= config.backlog_bytes_max

    def _describe(self) -> FullQueue:
        return FullQueue(
            f"topic {self.topic!r}",
            f"{self._unwritten_count} messages with {self._unwritten_bytes} bytes that are not stored yet",
            "Its database is away or slow",
        )

    def _refuse(self, held: HeldPublish, error: DbgrainsError) -> None:
        self._runtime.statistics.refused += len(held.publish.content)
        if held.sender is not None:
            held.sender.fail(error)

    async def _write(self) -> None:
        """Write what waits, until nothing waits."""
        taken: list[HeldPublish] = []
        try:
            while self._unwritten and not self.is_closed and not self.is_lost:
                if self._unwritten[0].unsure_since < inf:
                    await self._look_for_unsure()
                    continue
                taken = self._next_batch()
                content = Content.joined([held.publish.content for held in taken])
                at_ms = self._next_moment_ms()
                last = Position(self.kept_epoch, self.sequence + len(content))
                if (serializers := self._runtime.serializers) is None:
                    batch = StoredBatch(last, len(content), at_ms, content, _keys_of(taken))
                else:
                    batch = StoredBatch(last, len(content), at_ms, stored(content, _keys_of(taken), serializers))
                try:
                    changed = await self._append(batch)
                except DbgrainsError as error:
                    for held in taken:
                        self._leave(held)
                        self._refuse(held, error.again())
                    taken = []
                    self._let_in()
                    continue
                except Exception:  # the batch may be there, so only a new activation knows the next number
                    self.is_ending = self.is_closed = True
                    self._cell.deactivate()
                    raise
                if changed is not Changed.DONE:
                    self._unwritten.extendleft(reversed(taken))
                    taken = []
                    self._replaced(changed)
                    return
                self._accepted(taken, KeptBatch(last, self._at_ms, content))
                if self._at_ms != at_ms:  # only the log knows which attempt has written it, and so its moment
                    self._recent.clear()
                    self._recent_count = self._recent_bytes = 0
                taken = []
        finally:
            self._is_writing = False
            for held in taken:
                self._refuse(held, FencedError(f"topic {self.topic!r} ended while its messages were being written"))

    async def _look_for_unsure(self) -> None:
        """Look in the log for waiting publishes that were sent again after a lost answer, and answer those that are
        there. Their keys may be older than the ones in memory. Later publishes wait, so that they keep their order."""
        unsure = {held.key[:KEY_BYTES]: held for held in self._unwritten if held.unsure_since < inf}
        age_s = self._now() - min(held.unsure_since for held in unsure.values())
        since_ms = int((self._runtime.system.clock.wall() - age_s) * 1000)
        found: dict[bytes, KeyedPublish] | Exception
        try:
            found = await self._find_keys(unsure.keys(), since_ms)
        except Exception as error:  # noqa: BLE001  the publishers get it
            found = error
        waiting, self._unwritten = self._unwritten, deque()
        for held in waiting:
            key = held.key[:KEY_BYTES]
            if key not in unsure:
                self._unwritten.append(held)
            elif isinstance(found, Exception):
                self._leave(held)
                self._refuse_unsure(held, found)
            elif key in found:
                self._leave(held)
                self._answer_again(held, found[key])
            else:
                self._unwritten.append(held._replace(unsure_since=inf))
        self._let_in()

    def _refuse_unsure(self, held: HeldPublish, cause: Exception) -> None:
        text = (
            f"topic {self.topic!r} could not read whether it has these messages already: {summary_of(cause)}; they "
            "were not published again"
        )
        if held.sender is not None:
            held.sender.knows_key()  # or this answer would be repeated to a publisher that decides to publish again
        self._refuse(held, RequestError(text, outcome=Outcome.MAY_HAVE_RUN))

    async def _find_keys(self, keys: Collection[bytes], since_ms: int) -> dict[bytes, KeyedPublish]:
        """The publishes with these keys that were written since that moment. Waits for a database that is away."""
        found: dict[bytes, KeyedPublish] = {}
        after: Position | None = None
        attempts = 0
        while len(found) < len(keys) and not self.is_closed:
            try:
                after = after or await self._log.find(self.topic, since_ms)
                batches = await self._log.read(self.topic, after, BATCH_BYTES_MAX)
            except StorageUnavailableError:
                await self._pause(attempts)
                attempts += 1
                continue
            if not batches:
                break
            for batch in batches:
                found.update((key, one) for one in _keyed_publishes(batch) if (key := one.key[:KEY_BYTES]) in keys)
            after = batches[-1].last
        return found

    def _next_batch(self) -> list[HeldPublish]:
        """Take publishes to write together. One that a turn of a subscriber waits for needs a delivery of its own."""
        taken: list[HeldPublish] = []
        count = size = 0
        while self._unwritten:
            held = self._unwritten[0]
            count += len(held.publish.content)
            size += held.publish.content.size_bytes
            if taken and (
                count > BATCH_COUNT_MAX
                or size > self._batch_bytes_max
                or held.call_chain != taken[0].call_chain
                or held.unsure_since < inf
            ):
                break
            taken.append(self._unwritten.popleft())
        return taken

    async def _append(self, batch: StoredBatch) -> Changed:
        """Write a batch, again if there is no answer: it is there once. FencedError: it may be there, and this
        activation can't find out any more."""
        attempts = 0
        may_be_there = False
        unsure = f"topic {self.topic!r} ended here before it knew whether its messages were written"
        while True:
            try:
                self._at_ms = batch.at_ms
                changed = await self._log.append(self.topic, self.epoch, batch, self._keep_s)
            except DbgrainsError as error:
                is_away = isinstance(error, StorageUnavailableError)
                may_be_there = may_be_there or (isinstance(error, StorageUnavailableError) and error.was_sent)
                if self.is_closed and may_be_there:
                    raise FencedError(unsure) from error
                if self.is_closed or not (is_away or may_be_there):  # other messages would get the same numbers
                    raise
                await self._pause(attempts)
                attempts += 1
                batch = replace(batch, at_ms=self._next_moment_ms())  # or an outage would use up the time of its keys
            else:
                if changed is Changed.FENCED and may_be_there:
                    self._replaced(changed)
                    raise FencedError(unsure)
                return changed

    def _next_moment_ms(self) -> int:
        """The moment for a batch that is written now. Moments never fall, whatever the clock does."""
        return max(self._at_ms, int(self._runtime.system.clock.wall() * 1000))

    async def _pause(self, attempts: int) -> None:
        random = self._runtime.system.random.random()
        await asyncio.sleep(backoff_s(attempts, first_s=RETRY_MIN_S, max_s=RETRY_MAX_S, jitter=0.5, random=random))

    def _accepted(self, taken: list[HeldPublish], batch: KeptBatch) -> None:
        """Answer the publishers, and let the subscribers have the messages."""
        first, self.sequence = batch.first, batch.last.sequence
        self._runtime.statistics.published += len(batch.content)
        for held in taken:
            content = held.publish.content
            self._leave(held)
            if held.key:
                self._note_key(KeyedPublish(held.key, Position(self.kept_epoch, first), len(content), batch.at_ms))
            self._answer(held, Position(self.kept_epoch, first), len(content))
            first += len(content)
        self._find_cycles(taken[0].call_chain)
        self._remember(batch)
        written, self._written = self._written, self._runtime.system.loop.create_future()
        if not written.done():  # the topic may have been closed during the write
            written.set_result(None)
        self._runtime.slices.spread(self._wake_all())
        self._let_in()

    def _answer(self, held: HeldPublish, first: Position, count: int, *, is_repeated: bool = False) -> None:
        """Answer a publisher whose messages are in the log, or let it wait for the subscribers. `is_repeated`: an
        earlier publish with its key has brought them."""
        sender, subscribers, waits = held.sender, self.by_key, held.publish.wait_delivered
        if sender is None:
            return
        if held.key:  # without a lease the caller gets an error, and its next attempt must reach this topic
            sender.knows_key()
        if not waits or not subscribers:
            sender.reply(Published(first.epoch, first.sequence, count, len(subscribers), (), 0, not waits))
            return
        # Only the number of messages counts, and a producer may have withdrawn some before it repeats a batch.
        content = Content([None] * count, None) if is_repeated else held.publish.content
        awaited = PublishedBatch(first.sequence, content, len(subscribers), self._now())
        awaited.epoch, awaited.waiting, awaited.call_chain = first.epoch, sender, held.call_chain
        for subscriber in list(subscribers.values()):
            if is_repeated:
                subscriber.await_again(awaited)
            else:
                subscriber.awaited.append(awaited)
            if self.is_closed:  # while it was written
                subscriber.leave_open()

    def _let_in(self) -> None:
        """Take publishes that have waited for room."""
        while not self._is_full and (held := self._line.next()) is not None:
            if not held.has_given_up():
                self._take(held)

    def _leave(self, held: HeldPublish) -> None:
        """Count a publish that waits no more."""
        self._unwritten_count -= len(held.publish.content)
        self._unwritten_bytes -= held.publish.content.size_bytes

    def _remember(self, batch: KeptBatch) -> None:
        self._recent.append(batch)
        self._recent_count += len(batch.content)
        self._recent_bytes += batch.content.size_bytes
        forgotten = 0
        while self._recent_count > RECENT_COUNT_MAX or self._recent_bytes > RECENT_BYTES_MAX:
            oldest = self._recent[forgotten].content
            forgotten += 1
            self._recent_count -= len(oldest)
            self._recent_bytes -= oldest.size_bytes
        del self._recent[:forgotten]

    def _wake_all(self) -> Iterator[None]:
        for reader in list(self.by_key.values()):
            reader.wake()
            yield

    def done_with(self, batch: PublishedBatch) -> None:
        """Note that one more subscriber is done with a publish. The last one lets its publisher go on."""
        batch.left -= 1
        if batch.left <= 0 and batch.waiting is not None:
            waiting, batch.waiting = batch.waiting, None
            waiting.reply(batch.published(batch.epoch))

    # --- reading ------------------------------------------------------------------------------------------

    def is_recent(self, after: Position) -> bool:
        """True if what follows a position is in memory."""
        after = self._in_log(after)
        return after.epoch == self.kept_epoch and bool(self._recent) and self._recent[0].first <= after.sequence + 1

    async def after(self, after: Position) -> Sequence[KeptBatch]:
        """Some of the messages that follow a position, without a hole between them. Empty: all have expired."""
        after = self._in_log(after)
        batches = self._recent_after(after.sequence) if self.is_recent(after) else await self._stored_after(after)
        if batches and batches[0].last.epoch == after.epoch and (older := after.sequence + 1 - batches[0].first) > 0:
            content = batches[0].content
            batches[0] = replace(batches[0], content=content.part(older, len(content)))
        return batches

    async def _stored_after(self, after: Position) -> list[KeptBatch]:
        found: list[KeptBatch] = []
        for one in await self._log.read(self.topic, after, self._read_bytes):
            if one.last.sequence > self.sequence:
                break  # this topic doesn't know yet that it is written, so its publishers can't be told of deliveries
            if found and one.last.sequence - one.count != found[-1].last.sequence:
                break  # the database has lost some writes
            found.append(KeptBatch(one.last, one.at_ms, self._content(one)))
        return found or self._recent[:1]

    def _recent_after(self, after: int) -> list[KeptBatch]:
        """The batches in memory that follow a message, as many as are read at once."""
        place = bisect_right(self._recent, after, key=attrgetter("last.sequence"))
        size = 0
        found: list[KeptBatch] = []
        while place < len(self._recent) and size <= self._read_bytes and len(found) < BATCH_COUNT_MAX:
            found.append(self._recent[place])
            size += found[-1].content.size_bytes
            place += 1
        return found

    async def read(self, asked: ReadKept) -> KeptMessages:
        """Answer a reader that is no subscriber."""
        after = await self._place_of(asked.start)
        if after.sequence >= self.sequence:
            await asyncio.wait((self._written,), timeout=asked.wait_s)
        if after.sequence >= self.sequence:
            return KeptMessages([], str(after))
        last = self.sequence
        batches = await self.after(after)
        return KeptMessages(batches, str(batches[-1].last if batches else Position(self.kept_epoch, last)))

    async def _place_of(self, start: str) -> Position:
        """The position after which a reader begins. ValueError for a text that names no place."""
        if not start:
            return Position(self.kept_epoch, self.sequence)
        if start == FIRST:
            return self._in_log(BEFORE_ALL)
        position = await self._log.find(self.topic, int(start[1:])) if start.startswith("@") else Position.of(start)
        return self._in_log(position)

    def _in_log(self, position: Position) -> Position:
        """The position after which a reader goes on. Its number is smaller than `sequence` if anything follows it.

        The message at `position` may be one that the database has lost, and others may have its number by now. All that
        is kept is new to a reader with a later epoch.
        """
        before = self._before
        if position == BEFORE_ALL or position.epoch > self.kept_epoch:
            return Position(self.kept_epoch if self._first > before.sequence else 0, self._first - 1)
        has_expired = not before.epoch and position.epoch < self.kept_epoch and position.sequence < before.sequence
        if position < before or has_expired:
            return Position(position.epoch, min(position.sequence, before.sequence - 1))
        if position.epoch < self.kept_epoch:
            return Position(self.kept_epoch, before.sequence)
        return position if position.sequence <= self.sequence else Position(self.kept_epoch, self.sequence)

    def _content(self, batch: StoredBatch) -> Content:
        data: Any = batch.data
        try:
            return read_stored(data) if isinstance(data, bytes) else data
        except ValueError as error:
            raise StorageCorruptError(
                f"topic {self.topic!r}: what is stored at {batch.last} is damaged: {error}"
            ) from error

    # --- subscribers --------------------------------------------------------------------------------------

    async def prepare(self, starts: Mapping[str, str]) -> None:
        """Store where new subscribers begin, before they are subscribed. NotHereError if the topic ends: their
        positions may not be stored then, and the next activation would not know where they begin."""
        for key, start in starts.items():
            self._starts[key] = await self._place_of(start)
            self._asked[key] = Position.of(start).sequence if start[:1].isdigit() else 0
            self.move(key, self._starts[key])
            self.move(NEW + key, self._starts[key])
        if starts:
            await self.moved()
            if self.is_ending:
                raise NotHereError(f"topic {self.topic!r} ended here; nothing was changed")

    async def store_positions(self, keys: Iterable[str]) -> None:
        """Store again how far these subscribers are. Without a position, one would skip its unhandled messages."""
        for key in keys:
            if (reader := self.by_key.get(key)) is not None:
                reader.store_again()
        await self.moved()

    def subscribe(self, subscription: TopicSubscription) -> None:
        """Add a subscriber, or change the guarantee of a known one."""
        key = subscription.key
        start, asked = self._starts.pop(key, None), self._asked.pop(key, 0)
        if (known := self.by_key.get(key)) is not None:
            known.change(subscription)
            return
        after = start or self._in_log(self._positions.get(key, BEFORE_ALL))
        if start is None and self._positions.get(key) == BEFORE_ALL:  # it has lost what has expired since
            after = BEFORE_ALL
        self.by_key[key] = reader = Reader(self, subscription, after, self._runtime)
        reader.asked_for = asked
        reader.check_start(self.sequence)  # now as well: the topic may end before its next message
        reader.is_new = start is not None or NEW + key in self._positions
        reader.failed_at = self._positions.get(FAILED + key, BEFORE_ALL).sequence
        reader.wake()

    def rename(self, former_key: str, key: str) -> None:
        """Note that a subscriber goes on as another one, if both are subscribed."""
        if former_key in self.by_key and key in self.by_key:
            self.by_key[key].take_over(self.by_key[former_key])

    def unsubscribe(self, key: str, *, gone: bool = False) -> bool:
        """Remove a subscriber; False when there was none. `gone`: messages that it has not handled count as failed."""
        reader = self.by_key.pop(key, None)
        if reader is None:
            return False
        reader.end(is_gone=gone)
        self.move(key, None)
        self.note_not_new(reader)
        if reader.failed_at:
            self.move(FAILED + key, None)
        return True

    def note_failed(self, reader: Reader, sequence: int) -> None:
        """Note that an at-least-once subscriber goes on behind a message that it has not handled."""
        if reader.ordered and self.by_key.get(reader.key) is reader:
            reader.failed_at = sequence
            self.move(FAILED + reader.key, Position(reader.epoch, sequence))

    def note_not_new(self, reader: Reader) -> None:
        """Note that the subscriber is not new any more."""
        if reader.is_new:
            reader.is_new = False
            self.move(NEW + reader.key, None)

    def remove_gone(self, reader: Reader, reason: str, *, has_ended: bool = False) -> None:
        if self.by_key.get(reader.key) is reader:
            self.unsubscribe(reader.key, gone=True)
            self._on_removed(reader.subscription)
            FailureReports(self.topic, self.epoch, self._runtime).report_removed(reader, reason, has_ended=has_ended)

    def move(self, key: str, position: Position | None) -> None:
        """Store soon how far a subscriber is. None: forget it."""
        self._moved[key] = position
        if self.is_ending:
            self._hurries.set()
        if self._saver is None and not self.is_closed:
            self._saver = self._runtime.run(self._save(), "positions")

    async def moved(self) -> None:
        """Wait until all positions are stored."""
        if self._moved:
            self._hurries.set()
            await asyncio.shield(self._saved)
        elif self._saver is not None:
            await asyncio.wait((self._saver,))

    async def _save(self) -> None:
        try:
            while self._moved:
                try:
                    async with asyncio.timeout(SAVE_S):
                        await self._hurries.wait()
                except TimeoutError:
                    pass
                self._hurries.clear()
                if self.is_closed:
                    break
                moved, self._moved = self._moved, {}
                saved, self._saved = self._saved, self._runtime.system.loop.create_future()
                await self._save_some(moved)
                saved.set_result(None)
        finally:
            self._saver = None

    async def _save_some(self, moved: Mapping[str, Position | None]) -> None:
        """Write positions, again and again until that succeeds or the topic is closed."""
        numbers = {key: position.sequence for key, position in moved.items() if position is not None}
        saved_until = self._saved_until  # `close` replaces it
        attempts = 0
        while not self.is_closed:
            before = {key: saved_until.get(key, 0) for key in numbers}
            saved_until |= {key: max(number, before[key]) for key, number in numbers.items()}
            try:
                changed = await self._log.move(self.topic, self.epoch, moved, self._keep_s)
            except DbgrainsError as error:
                if isinstance(error, StorageUnavailableError) and not error.was_sent:
                    saved_until |= before
                self._warn("positions of subscribers not stored", error)
                await self._pause(attempts)
                attempts += 1
                continue
            saved_until |= numbers if changed is Changed.DONE else before
            for key in moved.keys() - numbers.keys():
                saved_until.pop(key, None)
            if changed is not Changed.DONE:
                self._replaced(changed)
            return

    # --- deliveries ---------------------------------------------------------------------------------------

    @property
    def may_act(self) -> bool:
        return self._cell.may_act

    async def deliver(
        self,
        reader: Reader,
        first: int,
        content: Content,
        place: tuple[str, str],
        call_chain: str | None,
        *,
        is_first: bool = False,
    ) -> PartialDelivery | None:
        """Hand messages to a subscriber. None: it has handled them. Raises the reason why they did not arrive, or why
        nothing is known of them."""
        self._last_delivery_id = number = self._last_delivery_id + 1
        timeout_s = self._config.subscriber_timeout_s
        deadline = self._now() + timeout_s + REPORT_GRACE_S
        under_way = self._under_way[number] = UnderWay(
            reader, first, len(content), place, call_chain, deadline, self._runtime.system.loop
        )
        local_id = reader.subscription.local_id
        deliver = Deliver(
            self.topic,
            self.epoch,
            number,
            first,
            content,
            () if reader.ordered else (local_id,),
            (local_id,) if reader.ordered else (),
            True,
            timeout_s,
            self._runtime.address,
            reader.epoch,
            is_first,
        )
        try:
            if place == LOCAL:  # turns of subscribers must not be nested in this task
                under_way.is_handed_over = False
                self._runtime.slices.add(partial(self._deliver_here, under_way, deliver))
            else:
                under_way.deadline += self._runtime.post(place, deliver, DeliveryReply(self, number), call_chain)
            return await under_way.ended
        finally:
            del self._under_way[number]

    def _deliver_here(self, under_way: UnderWay, deliver: Deliver) -> None:
        if not under_way.ended.cancelled():
            under_way.is_handed_over = True
            self._runtime.delivery.take(deliver, self.reported, under_way.call_chain)

    def sent_until(self) -> dict[Reader, int]:
        """The number of the last message that is under way, for each subscriber that has some."""
        return {one.reader: one.first + one.count - 1 for one in self._under_way.values() if one.count}

    def _find_cycles(self, call_chain: str | None) -> None:
        if call_chain is not None:
            for under_way in {one.reader: one for one in self._under_way.values()}.values():
                self._runtime.run(self._find_cycle(under_way, call_chain), "cycle")

    async def _find_cycle(self, under_way: UnderWay, call_chain: str) -> None:
        """Find out whether the subscriber is in a turn that waits for a new publish, with its calls `call_chain`.

        The delivery that is under way began before, and may be what this turn handles. A delivery without messages
        gets the report that the next one would get after that turn.
        """
        with suppress(DbgrainsError):
            await self.deliver(under_way.reader, under_way.first, Content((), ()), under_way.place, call_chain)

    def reported(self, report: DeliveryReport) -> None:
        under_way = self._under_way.get(report.delivery_id)
        if under_way is None or under_way.ended.done():
            return
        under_way.deadline = self._now() + self._config.subscriber_timeout_s + REPORT_GRACE_S
        for cycle in report.cycles:
            under_way.reader.note_cycle(under_way.call_chain, cycle.error_type, cycle.text)
        if report.partials:
            under_way.ended.set_result(report.partials[0])
        elif report.rest_is_done or report.done:
            under_way.ended.set_result(None)

    def delivery_failed(self, number: int, error: DbgrainsError) -> None:
        """End a delivery that did not arrive, or about which no report came."""
        if (left_open := self._left_open.pop(number, None)) is not None:  # its process can't count what it has not got
            left_open.reader.report_lost(left_open.first, left_open.count)
        under_way = self._under_way.get(number)
        if under_way is not None and not under_way.ended.done():
            under_way.ended.set_exception(error)

    # --- time and members ---------------------------------------------------------------------------------

    @property
    def pending_count(self) -> int:
        """Messages that the slowest subscriber has not handled."""
        if not self.reading:
            return 0
        return max((self.sequence - reader.position for reader in self.by_key.values()), default=0)

    @property
    def is_quiet(self) -> bool:
        """True if all subscribers have all messages."""
        return not self.reading and not self._unwritten and not self._is_writing

    @property
    def is_behind(self) -> bool:
        """True if the log has messages that a subscriber has not handled."""
        return any(reader.position < self.sequence for reader in self.by_key.values())

    is_idle = False
    """There is always something to look after: messages become too old."""

    def tick(self) -> Iterator[None]:
        """End deliveries that have waited too long, and remove old messages. Called about once a second; yields now and
        then."""
        now = self._now()
        for number, under_way in list(self._under_way.items()):
            if under_way.deadline < now:
                where = under_way.place[0] or "this process"
                self.delivery_failed(number, RequestTimeoutError(f"no report of a delivery to {where}"))
                yield
        if now >= self._trims_at and (self._trimmer is None or self._trimmer.done()):
            self._trims_at = now + TRIM_S
            self._trimmer = self._runtime.run(self._trim(), "trim")

    async def _trim(self) -> None:
        before_ms = int((self._runtime.system.clock.wall() - self._keep_s) * 1000)
        try:
            while not self.is_closed and await self._log.trim(
                self.topic, self.epoch, before_ms, self._config.kept_bytes_max
            ):
                pass
            await self.look()
        except DbgrainsError as error:
            self._warn("old messages not removed", error)

    def _warn(self, event: str, error: DbgrainsError) -> None:
        about = {"topic": self.topic, "text": str(error)}
        self._runtime.summary.warning(event, about, member=self._runtime.system.id)

    def members_changed(self, left: frozenset[str], present: frozenset[str]) -> Iterator[None]:
        """End deliveries to members that have left, unless they are still connected: those let their grains finish, and
        report that."""
        for number, under_way in list(self._under_way.items()):
            member = under_way.place[1]
            if member in left and not self._runtime.is_connected(under_way.place):
                self.delivery_failed(number, ConnectionLostError(f"member {member} has left the cluster"))
                yield

    # --- the end of the activation ------------------------------------------------------------------------

    def _replaced(self, changed: Changed) -> None:
        """The topic has another activation, or the store doesn't know it any more."""
        if self.is_ending or self.is_lost:
            return
        if changed is Changed.LOST:
            self.is_lost = True
        else:
            self.is_ending = True
        self._on_replaced(changed)

    async def finish(self, timeout_s: float) -> None:
        """Serve the publishers that wait, for a while. Then begin nothing more, and store how far the subscribers
        are."""
        until = self._now() + AWAITED_SHARE * timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                while self._is_awaited and not self.is_ending and self._now() < until:
                    await self._runtime.pause_in_drain()
                self.is_ending = not self.is_lost
                self._correct_positions()  # now as well, because some subscribers may need all the time
                while self._under_way or self._is_writing or (self.is_lost and self.reading):
                    await self._runtime.pause_in_drain()
                self._correct_positions()
                await self.moved()
                if self.may_act and not self.is_behind:
                    await self._log.note_active(self.topic, False)
        except (TimeoutError, DbgrainsError):
            # Others begin the topic again. It would skip messages if corrected positions were not stored.
            if self.may_act and not all(reader.ordered for reader in self.by_key.values()):
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self.moved()

    @property
    def _is_awaited(self) -> bool:
        """True if a publisher waits for the log or for a subscriber."""
        return self._is_writing or any(reader.awaited for reader in self.by_key.values())

    def _correct_positions(self) -> None:
        """Store how far at-most-once subscribers really are. A later position was stored for each delivery before it
        began, and some don't begin any more."""
        sent_until = self.sent_until()
        for key, reader in self.by_key.items():
            if self.is_ending and not reader.ordered and reader.position < self.sequence:
                self.move(key, Position(reader.epoch, sent_until.get(reader, reader.position)))

    def give_up(self, reason: str) -> Iterator[None]:
        """Accept nothing more. What was not delivered is in the log."""
        self.is_ending = self.is_closed = True
        return iter(())

    def close(self) -> None:
        """Do nothing more. Publishers whose messages are in the log get their results: after an error those with a key
        would publish again."""
        self.is_ending = self.is_closed = True
        while (held := self._line.next()) is not None:
            self._unwritten.append(held)
        while self._unwritten:
            self._refuse(
                self._unwritten.popleft(), NotHereError(f"topic {self.topic!r} ended here; nothing was published")
            )
        for reader in self.by_key.values():
            reader.leave_open()
        for under_way in self._under_way.values():
            under_way.count = under_way.taken_count()
        self._report_skipped()
        notices = EndNotices(self.topic, self.epoch, self._runtime)
        for number, under_way in self._under_way.items():
            reader, place = under_way.reader, under_way.place
            if under_way.ended.cancel() and under_way.count and not reader.ordered:
                if self._runtime.gets_end_notice(place, may_act=self.may_act):
                    notices.add(place, number, (0,))
                    self._left_open[number] = under_way
                else:
                    reader.report_lost(under_way.first, under_way.count)
        notices.send()
        for waited_for in (self._written, self._saved):
            if not waited_for.done():
                waited_for.set_result(None)

    def _report_skipped(self) -> None:
        """Report what at-most-once subscribers have not got, and the next activation leaves out: their positions were
        stored ahead, and not corrected in time."""
        sent_until, saved_until, self._saved_until = self.sent_until(), self._saved_until, {}
        for key, reader in self.by_key.items():
            until = sent_until.get(reader, reader.position)
            if not reader.ordered and (count := saved_until.get(key, 0) - until) > 0:
                reader.report_lost(until + 1, count)

    def __repr__(self) -> str:
        return f"KeptTopic({self.topic!r}, {self.kept_epoch}-{self.sequence}, {len(self.by_key)} subscribers)"


def _key_of(headers: Headers) -> bytes:
    """The digest of the idempotency key of a publish, and then that of its messages; empty if it has no key."""
    if not (key := headers.get(IDEMPOTENCY_HEADER)):
        return b""
    texts = filter(None, (key, headers.get(DIGEST_HEADER)))
    return b"".join(blake2b(text.encode(), digest_size=KEY_BYTES).digest() for text in texts)


def _keys_of(publishes: Sequence[HeldPublish]) -> list[PublishKey]:
    """The keys of publishes that are written as one batch."""
    keys, offset = [], 0
    for held in publishes:
        if held.key:
            keys.append(PublishKey(held.key, offset, len(held.publish.content)))
        offset += len(held.publish.content)
    return keys


def _keyed_publishes(batch: StoredBatch) -> Iterator[KeyedPublish]:
    first = batch.last.sequence - batch.count + 1
    for key in read_stored_keys(batch.data) if isinstance(batch.data, bytes) else batch.keys:
        yield KeyedPublish(key.digest, Position(batch.last.epoch, first + key.offset), key.length, batch.at_ms)


class UnderWay:
    """A delivery to one subscriber, until its process has reported the end."""

    __slots__ = ("call_chain", "count", "deadline", "ended", "first", "is_handed_over", "place", "reader")

    def __init__(
        self,
        reader: Reader,
        first: int,
        count: int,
        place: tuple[str, str],
        call_chain: str | None,
        deadline: float,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self.reader = reader
        self.first = first
        """The number of its first message."""
        self.count = count
        self.is_handed_over = True
        """False while it waits for its turn to be given to a subscriber of this process."""
        self.place = place
        self.call_chain = call_chain
        self.deadline = deadline
        self.ended: asyncio.Future[PartialDelivery | None] = loop.create_future()

    def taken_count(self) -> int:
        """Number of its messages that the subscriber may have got, also if its reader has not seen the end yet."""
        if not self.is_handed_over:
            return 0
        if not self.ended.done() or self.ended.cancelled():
            return self.count
        if (error := self.ended.exception()) is not None:
            return 0 if isinstance(error, DbgrainsError) and error.outcome is Outcome.NOT_STARTED else self.count
        partial = self.ended.result()
        return partial.position if partial is not None and partial.again else self.count
