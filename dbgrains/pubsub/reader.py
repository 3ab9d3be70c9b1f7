"""Reader: brings one subscriber of a topic what follows its position in the messages that are kept.

A reader hands over one delivery after the other, and moves its position behind what was handled. It runs while its
subscriber is behind. What follows a delivery that was not handled completely:

    the subscriber failed, at least once    the message comes again after a pause; after the last attempt it goes to the
                                            dead-letter topic, and the reader goes on behind it (`rules.after_failure`)
    the subscriber failed, at most once     the failure is reported, and the reader goes on behind it
    its grain has moved                     the grain is searched for
    its process can't be reached            the reader waits for it: the messages are kept
    its database is away, at least once     the same
    its actor has ended                     the actor is unsubscribed; likewise one whose process is gone for good

The position of an at-most-once subscriber is stored before the messages are handed over, so that they can't come twice.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections import deque
from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from dbgrains.actor.pid import PID
from dbgrains.errors import (
    CallCycleError,
    DbgrainsError,
    DeliveryFailure,
    MessageError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
    StorageUnavailableError,
)
from dbgrains.pubsub.backlog import TOPIC_ENDED, BatchSlice, FailureReports, PublishedBatch
from dbgrains.pubsub.messages import Content, KeptBatch, PartialDelivery, describe
from dbgrains.pubsub.redelivery import NOT_BEGUN, came_too_late, found_no_room, lacks_database
from dbgrains.pubsub.rules import LOSSES_MAX, Position, Retry, after_failure
from dbgrains.pubsub.searches import LONG_S, Searches, Slot
from dbgrains.pubsub.subscribers import LOCAL
from dbgrains.pubsub.subscription import AT_LEAST_ONCE
from dbgrains.remote.handshake import CLIENT_PREFIX
from dbgrains.sansio.limits import backoff_s

if TYPE_CHECKING:
    from dbgrains.pubsub.kept_topic import KeptTopic
    from dbgrains.pubsub.runtime import TopicRuntime
    from dbgrains.pubsub.subscription import TopicSubscription
    from dbgrains.sansio.identity import ClusterIdentity

DELIVERY_COUNT_MAX: Final = 1_000
"""Messages in one delivery."""

LEASE_POLL_S: Final = 0.25

NOT_KNOWN: Final = "the publish came again with its key, and the topic doesn't know whether the subscriber handled it"


class Reader:
    """One subscriber, and how far it is."""

    def __init__(
        self, topic: KeptTopic, subscription: TopicSubscription, after: Position, runtime: TopicRuntime
    ) -> None:
        self.key = subscription.key
        self.subscription = subscription
        self.position = after.sequence
        """The number of the last message that it is done with."""
        self.epoch = after.epoch
        """The epoch of that message, or of the next ones when they are being handed over."""
        self.is_new = False
        """True until its process knows that it has subscribed anew: any activation of the topic may tell it."""
        self.asked_for = 0
        """The number in the position that it has given as `start`, until the first messages for it are read."""
        self.failed_at = 0
        """The number of the last message that an at-least-once subscriber was done with and had not handled."""
        self._stored = 0
        """The position that is stored for it, or soon will be."""
        self.awaited: deque[PublishedBatch] = deque()
        """Publishes whose publisher waits for this subscriber."""
        self.place: tuple[str, str] | None = None
        """Address and member id of its process; None for a grain that must be searched for."""
        self.attempts = 0
        """Failures in a run at this position."""
        self.losses = 0
        """Times in a row that the message at this position was lost on the way."""
        self.timeouts = 0
        self.unsure_until = 0
        """The number of the last message that was handed over without a certain end."""
        self._singly_until = 0
        """The number of the last message that was lost on the way twice. One of those may end the process."""
        self._refusals = 0
        """Attempts in a row to find or reach it."""
        self._away_since: float | None = None
        self._removed = False
        self._topic = topic
        self._runtime = runtime
        self._config = runtime.config
        self._task: asyncio.Task[None] | None = None
        self._slot: Slot | None = None
        """Kept by a grain of a full kind from its search until it has its messages: see `searches`."""

    @property
    def ordered(self) -> bool:
        return self.subscription.guarantee == AT_LEAST_ONCE

    @property
    def cursor(self) -> Position:
        """The position after which it goes on."""
        return Position(self.epoch, self.position)

    @property
    def _is_behind(self) -> bool:
        return not self._removed and not self._topic.is_ending and self.position < self._topic.sequence

    def check_start(self, last: int) -> None:
        """Warn once if the number of its `start` is larger than `last`, after which the topic goes on."""
        if last < self.asked_for:
            self.asked_for = 0
            self._runtime.summary.warning(
                "topic messages may be missing",
                {"topic": self._topic.topic, "subscriber": self.key},
                reason="the numbers of the topic have begun anew since its `start`: all had expired, or were lost",
            )

    def wake(self) -> None:
        """Go on reading, if there is anything new."""
        if self._task is None and self._is_behind:
            self._topic.reading += 1
            self._task = self._runtime.run(self._read(), "reader")

    def change(self, subscription: TopicSubscription) -> None:
        """Take another guarantee. The stored position must fit it: it is behind the messages that are under way for an
        at-most-once subscriber, and before them for an at-least-once one."""
        was_ordered, self.subscription = self.ordered, subscription
        if self.ordered != was_ordered:
            self._store(self.position if self.ordered else self._topic.sent_until().get(self, self.position))

    def end(self, *, is_gone: bool) -> None:
        """The subscriber was removed. `is_gone`: what it has not handled counts as failed."""
        self._removed = True
        while self.awaited:
            batch = self.awaited.popleft()
            if is_gone:
                self._fail_rest(batch, "NotHereError", "it is gone")
            self._topic.done_with(batch)

    def take_over(self, former: Reader) -> None:
        """Let the publishers wait for this subscriber that wait for it under its former name."""
        while former.awaited:
            self.await_again(former.awaited.popleft())
        if former.failed_at:
            self._topic.note_failed(self, former.failed_at)

    def await_again(self, batch: PublishedBatch) -> None:
        """Let a publisher wait whose messages were accepted before. The subscriber may be past some of them."""
        count = len(batch.content)
        if batch.sequence <= (self.failed_at if self.ordered else max(self.position, self._stored)):
            batch.failed_for(DeliveryFailure(self.key, batch.sequence, count, "RequestCancelledError", NOT_KNOWN))
        elif self.position < batch.sequence + count - 1:
            insort(self.awaited, batch, key=attrgetter("sequence"))
            return
        self._topic.done_with(batch)

    def leave_open(self) -> None:
        """Tell the publishers that wait for this subscriber what it is not known to have handled: the topic ends."""
        while self.awaited:
            batch = self.awaited.popleft()
            self._fail_rest(batch, "RequestCancelledError", TOPIC_ENDED)
            self._topic.done_with(batch)

    def _fail_rest(self, batch: PublishedBatch, error_type: str, text: str) -> None:
        """Report as failed the messages of `batch` that the subscriber is not done with."""
        first = max(batch.sequence, self.position + 1)
        count = batch.sequence + len(batch.content) - first
        batch.failed_for(DeliveryFailure(self.key, first, count, error_type, text))

    async def _read(self) -> None:
        topic = self._topic
        try:
            while self._is_behind:
                if not self._runtime.slices.has_room():
                    await self._runtime.slices.room()
                if not topic.may_act:
                    await asyncio.sleep(LEASE_POLL_S)
                    continue
                try:
                    place = await self._find()
                    if topic.is_recent(self.cursor):
                        pause_s = await self._go_on(place)
                    else:
                        pause_s = await self._go_on_with_old(place)
                except DbgrainsError as error:  # of the log, or in search of the grain
                    pause_s = self._refused(error)
                finally:
                    self._free_slot()
                if pause_s:
                    await asyncio.sleep(pause_s)
        finally:
            self._task = None
            topic.reading -= 1

    async def _go_on_with_old(self, place: tuple[str, str]) -> float:
        """Bring messages of the log to the subscriber at `place`. Returns the pause after it.

        Only some subscribers read the log at the same time. One whose handler takes long gives its turn to the next.
        """
        await self._topic.old_readers.acquire()
        slot = Slot(self._runtime.system.loop, self._topic.old_readers.release)
        slot.free_soon()
        try:
            return await self._go_on(place)
        finally:
            slot.free()

    async def _go_on(self, place: tuple[str, str]) -> float:
        """Bring what comes next to the subscriber at `place`. Returns the pause after it."""
        last = self._topic.sequence
        batches = await self._topic.after(self.cursor)
        self.epoch, last = (batches[0].last.epoch, batches[0].first - 1) if batches else (self._topic.kept_epoch, last)
        self.position = min(self.position, last)  # the database may have lost messages that it has got
        self.check_start(last)
        self.asked_for = 0
        self._miss(last)
        if self._call_chain is not None:  # calls that wait for different publishes have deliveries of their own
            batches = batches[:1]
        for _, of_one_epoch in groupby(batches, lambda batch: batch.last.epoch):
            if pause_s := await self._bring(list(of_one_epoch), place):
                return pause_s
        return 0.0

    async def _bring(self, batches: Sequence[KeptBatch], place: tuple[str, str]) -> float:
        """Hand over batches of one epoch, until all are done or a pause is needed. Returns the pause."""
        first, content = batches[0].first, Content.joined([batch.content for batch in batches])
        last = first + len(content) - 1
        pause_s = 0.0
        while self._is_behind and self.position < last and not pause_s:
            self.epoch = batches[0].last.epoch
            if self.is_new:
                pause_s = await self._announce(place)
                continue
            if not self.ordered and self._stored <= self.position:
                self._store(min(self.position + DELIVERY_COUNT_MAX, last))
                await self._topic.moved()
                continue
            offset = self.position + 1 - first
            part = content.part(offset, offset + self._count_at_once)
            pause_s = await self._hand_over(first + offset, part, place)
        return pause_s

    async def _announce(self, place: tuple[str, str]) -> float:
        """Tell the subscriber's process to forget the position of an earlier subscription. Returns the pause after it.

        This delivery has no messages, so that it does no harm if it arrives twice.
        """
        try:
            partial = await self._topic.deliver(
                self, self.position + 1, Content((), ()), place, self._call_chain, is_first=True
            )
        except DbgrainsError as error:
            self._remove_if_gone()
            return self._refused(error)
        if partial is None:
            self._topic.note_not_new(self)
            return 0.0
        if partial.gone:
            self._note_gone(partial.text)
        return self._config.retry_min_s

    def _note_gone(self, reason: str) -> None:
        """The subscriber is not at its place: an actor has ended, and a grain must be searched for."""
        if isinstance(self.subscription.subscriber, PID):
            self._topic.remove_gone(self, reason, has_ended=True)
        else:
            self.place = None

    async def _hand_over(self, first: int, content: Content, place: tuple[str, str]) -> float:
        if self._slot is not None:
            self._slot.free_after(LONG_S)  # not less: this time includes the way to its process
        try:
            partial = await self._topic.deliver(self, first, content, place, self._call_chain)
        except DbgrainsError as error:
            return await self._not_delivered(first, content, error)
        self._away_since = None
        if partial is None or partial.position or not lacks_database(partial):
            self._refusals = 0
        if partial is not None:
            return await self._partly_handled(first, content, partial)
        if place[0].startswith(CLIENT_PREFIX):
            self._runtime.statistics.delivered_to_clients += len(content)
        self._advance(first + len(content) - 1)
        return 0.0

    @property
    def _count_at_once(self) -> int:
        """Messages in the next delivery, at most."""
        if self.ordered:
            return 1 if self.attempts or self.losses or self.position < self._singly_until else DELIVERY_COUNT_MAX
        return min(self._stored, self._end_of_publish) - self.position

    @property
    def _end_of_publish(self) -> int:
        """The last message for which the same publisher waits as for the next one, or likewise none. A failure is
        reported to the publisher of its first message."""
        if not self.awaited:
            return self._topic.sequence
        begin = self.awaited[0].sequence
        return begin - 1 if self.position < begin - 1 else begin + len(self.awaited[0].content) - 1

    @property
    def _call_chain(self) -> str | None:
        """The calls that wait for this subscriber. It handles what is older first, so they wait for that, too."""
        return next((one.call_chain for one in self.awaited if one.call_chain is not None), None)

    async def _find(self) -> tuple[str, str]:
        """The process of the subscriber. A grain that sleeps is started."""
        who = self.subscription.subscriber
        if isinstance(who, PID):
            self.place = self._runtime.place_of(who)
        elif self._runtime.system.registry.get(self.subscription.local_id) is not None:
            self.place = LOCAL
        elif self.place is None or self.place == LOCAL:
            call_chain = self._call_chain
            searches = self._runtime.searches_of_full_kinds.get(who.kind, self._runtime.searches)
            try:
                self.place = await searches.run(lambda: self._search(searches, who, call_chain))
            except CallCycleError as error:
                self.note_cycle(call_chain, *describe(error))
                raise
        return self.place

    async def _search(self, searches: Searches, identity: ClusterIdentity, call_chain: str | None) -> tuple[str, str]:
        timeout_s = self._config.subscriber_timeout_s
        place = await self._runtime.find(identity, 2 * timeout_s, call_chain)
        if searches is not self._runtime.searches:
            self._slot = searches.keep_slot(timeout_s)
        return place

    def _free_slot(self) -> None:
        slot, self._slot = self._slot, None
        if slot is not None:
            slot.free()

    def _advance(self, position: int) -> None:
        """Note that the subscriber is done with all messages up to this one."""
        if position <= self.position:
            return
        self.position = position
        self.attempts = self.losses = self.timeouts = 0
        while self.awaited and self.awaited[0].sequence + len(self.awaited[0].content) - 1 <= position:
            self._topic.done_with(self.awaited.popleft())
        if (self.ordered or position > self._stored) and not self._removed:  # or it was stored before
            self._store(position)

    def store_again(self) -> None:
        """Store its position again. That of an at-most-once subscriber stays ahead of the delivery under way."""
        self._store(self.position if self.ordered else max(self.position, self._stored))

    def _store(self, position: int) -> None:
        self._stored = position
        self._topic.move(self.key, Position(self.epoch, position))

    # --- what was not handled -----------------------------------------------------------------------------

    @property
    def _failures(self) -> FailureReports:
        """Reports with the epoch of the messages that are being handed over."""
        return FailureReports(self._topic.topic, self.epoch, self._runtime)

    def _miss(self, last: int) -> None:
        """Report the messages up to this one, which are kept no longer, and go on behind them."""
        text = "the topic kept it no longer (`keep`, TopicsConfig.kept_bytes_max), or its database has lost it"
        while self.position < last:
            count = min(last, self._end_of_publish) - self.position
            part = self._slice(self.position + 1, Content((), ()))
            self._failures.report_failure(self, part, count, "NotHereError", text)
            self._topic.note_failed(self, self.position + count)
            self._advance(self.position + count)

    def report_lost(self, first: int, count: int) -> None:
        """Report messages that are lost when the topic ends, and that the subscriber's process will not count."""
        part = self._slice(first, Content((), ()))
        self._failures.report_failure(self, part, count, "RequestCancelledError", TOPIC_ENDED)

    def _refused(self, error: DbgrainsError) -> float:
        """Wait for a database, or for a subscriber that is full or can't be reached. Its messages are kept."""
        self._refusals += 1
        if not isinstance(self.subscription.subscriber, PID):
            self.place = None
        self._failures.publish_failure(self, *describe(error))
        return backoff_s(
            self._refusals - 1,
            first_s=self._config.retry_min_s,
            max_s=self._config.retry_max_s,
            jitter=0.5,
            random=self._runtime.system.random.random(),
        )

    def _remove_if_gone(self) -> None:
        """Unsubscribe an actor whose process was not reached once more, if that goes on for too long."""
        who, now = self.subscription.subscriber, self._runtime.system.now()
        if isinstance(who, PID) and self.place != LOCAL:
            self._away_since = now if self._away_since is None else self._away_since
            is_client = who.address.startswith(CLIENT_PREFIX)
            limit_s = self._config.client_gone_after_s if is_client else self._config.member_gone_after_s
            if now - self._away_since > limit_s and (is_client or who.member_id not in self._runtime.member_ids()):
                self._topic.remove_gone(self, f"its process was not reached for {limit_s:g} s")

    async def _not_delivered(self, first: int, content: Content, error: DbgrainsError) -> float:
        if isinstance(error, MessageError):  # it can't travel there
            return await self._give_up(first, content, len(content), *describe(error))
        self._remove_if_gone()
        if error.outcome is Outcome.NOT_STARTED:
            self._take_back()
            return self._refused(error)
        self._singly_until = max(self._singly_until, min(self.unsure_until, first + len(content) - 1))
        self.unsure_until = max(self.unsure_until, first + len(content) - 1)
        if not self.ordered:
            self._refused(error)
            return await self._give_up(first, content, len(content), *describe(error))
        return max(self._refused(error), await self._failed(first, content, *describe(error), is_lost=True))

    def _take_back(self) -> None:
        """Store how far an at-most-once subscriber really is, because a delivery did not begin. It may take long until
        the next one does, and the topic may be lost meanwhile."""
        if not self.ordered and not self._removed:
            self._store(self.position)

    async def _partly_handled(self, first: int, content: Content, partial: PartialDelivery) -> float:
        if partial.error_type == RequestTimeoutError.__name__:
            self.timeouts += 1
        if partial.failed:  # at most once
            offset = partial.first_failed if partial.again else partial.position
            failed = self._slice(first + offset, content, offset)
            self._failures.report_failure(
                self, failed, partial.failed, partial.error_type, partial.text, overdue=partial.overdue
            )
        if not partial.again:  # the others were handled
            self._advance(first + len(content) - 1)
            return 0.0
        timeouts = self.timeouts
        self._advance(first + partial.position - 1)
        self.timeouts = timeouts
        rest, content = first + partial.position, content.part(partial.position, len(content))
        if partial.gone:
            self._note_gone(partial.text)
        elif partial.ran or partial.error_type not in NOT_BEGUN:
            self.unsure_until = max(self.unsure_until, rest)
        if self._removed:
            return 0.0
        if not self.ordered or came_too_late(partial):
            self._take_back()
            return self._config.retry_min_s
        if found_no_room(partial):
            return self._refused(OverloadedError(partial.text))
        if lacks_database(partial):
            self._runtime.statistics.redelivered += 1
            return self._refused(StorageUnavailableError(partial.text))
        return await self._failed(
            rest, content, partial.error_type, partial.text, ran=partial.ran, is_lost=partial.gone
        )

    async def _failed(
        self, first: int, content: Content, error_type: str, text: str, *, ran: bool = False, is_lost: bool = False
    ) -> float:
        """Count a failure on message `first` of an at-least-once subscriber, and decide what follows."""
        config = self._config
        if is_lost:
            self.losses += 1
        else:
            self.attempts += 1
        step = after_failure(
            self.losses if is_lost else self.attempts,
            len(content),
            is_about_one=True,
            attempts_max=LOSSES_MAX if is_lost else config.deliveries_max,
            retry_min_s=config.retry_min_s,
            retry_max_s=config.retry_max_s,
            jitter=self._runtime.system.random.random(),
        )
        if not isinstance(step, Retry):
            return await self._give_up(first, content, step.count, error_type, text, ran=ran)
        self._runtime.statistics.redelivered += 1
        self._failures.publish_failure(self, error_type, text)
        self._runtime.move_if_type_unknown(self, error_type, ran=ran)
        return step.after_s

    async def _give_up(
        self, first: int, content: Content, count: int, error_type: str, text: str, *, ran: bool = False
    ) -> float:
        """Go on behind messages that the subscriber did not handle. Their dead letters are published first: they would
        be lost with this process, and the next activation would not bring the messages again."""
        if self.ordered:
            letters = BatchSlice.of(PublishedBatch(first, content, 1, 0.0))
            self._failures.dead_letter(self, letters, count, error_type, text, ran=ran)
            assert self._runtime.dead_letters is not None
            await self._runtime.dead_letters.emptied()
        self._failures.report_failure(self, self._slice(first, content), count, error_type, text)
        self._topic.note_failed(self, first + count - 1)
        if self.ordered:  # or the next activation would tell a publisher that comes again that they were handled
            await self._topic.moved()
        self._advance(first + count - 1)
        return 0.0

    def _slice(self, sequence: int, content: Content, offset: int = 0) -> BatchSlice:
        """A message as a part of the publish whose publisher waits for it, if one does."""
        for batch in self.awaited:
            if batch.sequence <= sequence < batch.sequence + len(batch.content):
                return BatchSlice(sequence, batch, sequence - batch.sequence)
        return BatchSlice(sequence, PublishedBatch(sequence - offset, content, 1, 0.0), offset)

    def note_cycle(self, call_chain: str | None, error_type: str, text: str) -> None:
        """Note that a turn of the subscriber waits for a publish, so that neither would go on.

        The publisher is told at once. The subscriber gets the messages all the same, after its turn.
        """
        for batch in [one for one in self.awaited if one.call_chain == call_chain]:
            self.awaited.remove(batch)
            batch.failed_for(DeliveryFailure(self.key, batch.sequence, len(batch.content), error_type, text))
            self._topic.done_with(batch)

    def __repr__(self) -> str:
        return f"Reader({self.key}, position={self.position})"
