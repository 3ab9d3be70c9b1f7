"""FanOut: sends each published batch to all subscribers of a topic, each at its own pace.

Start reading at `FanOut`, whose methods stand in the order in which a publish goes through them:

    publish            gives the batch to the `backlog`, which accepts it and answers the publisher
    _send_accepted     looks at each subscriber: is it live, or is it catching up?
    send               makes one delivery for the live subscribers of a process, where `delivery` hands it to them
    reported           takes the answer of that process; the backlog is then done with the batch for these subscribers

`redelivery` looks after subscribers that are catching up or have not handled a delivery, `liveness` after those that
may be gone for good.

Only `publish` runs inside a turn of the topic: deliveries are steps of other actors. They are done in pieces (`_work`),
because a topic may have 100,000 subscribers, and a process thousands of topics: all of them share one line (`Slices`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import product
from typing import TYPE_CHECKING, Final

from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.errors import ConnectionLostError, DbgrainsError, RequestTimeoutError
from dbgrains.pubsub.backlog import Backlog, BatchSlice, PublishedBatch
from dbgrains.pubsub.liveness import SubscriberLiveness
from dbgrains.pubsub.losses import EndNotices
from dbgrains.pubsub.messages import Content, Deliver, DeliveryReport, Publish, Published, Report, describe
from dbgrains.pubsub.redelivery import Redelivery
from dbgrains.pubsub.subscribers import LOCAL, PIECE, Recipients, Subscriber, Subscribers
from dbgrains.pubsub.subscription import AT_LEAST_ONCE, TopicSubscription
from dbgrains.remote.handshake import CLIENT_PREFIX

if TYPE_CHECKING:
    from dbgrains.grains.cell import GrainCell
    from dbgrains.pubsub.kept_topic import KeptTopic
    from dbgrains.pubsub.runtime import TopicRuntime
    from dbgrains.pubsub.subscriber_store import OpenedTopic

REPORT_GRACE_S: Final = 2.0
"""Time after `subscriber_timeout_s` in which a report may still come. After that the delivery has failed."""

HELD_MAX_S: Final = 60.0
"""Time for which slow subscribers may hold all publishers while another subscriber has nothing to do."""

LEASE_POLL_S: Final = 0.5
"""Interval at which a topic whose lease is in doubt checks whether it may act."""


class FanOut:
    """The deliveries of one activation of one topic."""

    def __init__(
        self,
        topic: str,
        opened: OpenedTopic,
        runtime: TopicRuntime,
        cell: GrainCell,
        on_removed: Callable[[TopicSubscription], None],
    ) -> None:
        """`cell` is the topic's activation; `on_removed` makes a removal durable. `subscribe` adds the subscribers."""
        self.topic = topic
        self.epoch = opened.epoch
        self.is_closed = False
        self.subscribers: Subscribers = Subscribers(runtime.batch_bytes_max // 2)
        self.backlog: Backlog = Backlog(topic, opened, self.subscribers, runtime, self.work_soon)
        self.redelivery = Redelivery(self, runtime)
        self.liveness = SubscriberLiveness(self, runtime)
        self._runtime = runtime
        self._config = runtime.config
        self._now = runtime.system.now
        self._cell = cell
        self._on_removed = on_removed
        self._slices = runtime.slices
        self._is_in_line = False
        """A piece of work of this topic waits for its turn."""
        self._outgoing: OutgoingBatch | None = None
        """The batch that is being sent, if that takes more than one piece."""
        self._in_flight: dict[int, InFlightDelivery] = {}
        self._left_open: dict[int, tuple[InFlightDelivery, Sequence[int]]] = {}
        """Deliveries that were under way when the topic ended, with the subscribers that keep them if they arrive."""
        self._last_delivery_id = 0
        self._lease_timer: asyncio.TimerHandle | None = None

    def publish(
        self, publish: Publish, sender: ReplyTo | None, headers: Headers, until: float | None
    ) -> Published | None:
        """Take a publish in the topic's turn, and return its answer. None: `sender` gets the answer later."""
        return self.backlog.publish(publish, sender, headers, until)

    @property
    def by_key(self) -> Mapping[str, Subscriber]:
        """The subscribers."""
        return self.subscribers.by_key

    @property
    def sequence(self) -> int:
        """The number of the last message that was accepted."""
        return self.backlog.sequence

    @property
    def pending_count(self) -> int:
        """Accepted messages that some subscriber has not finished."""
        return self.backlog.pending_count

    kept_count = 0
    """Messages that are kept."""

    async def look(self) -> None:
        """Return None: no messages are kept."""

    def behind(self, key: str) -> int:
        """Messages that wait for a subscriber."""
        return self.subscribers.by_key[key].held_count

    @property
    def may_lose_some(self) -> bool:
        """A subscriber may be gone, which is known later."""
        return self.liveness.may_lose_some

    # --- sending, in pieces -------------------------------------------------------------------------------

    def work_soon(self) -> None:
        if not self._is_in_line:
            self._is_in_line = True
            self._slices.add(self._work)

    def _work(self) -> None:
        """Do a piece of what there is to do, and stand in line again if more is left."""
        self._is_in_line = False
        if self.is_closed:
            return
        backlog, redelivery = self.backlog, self.redelivery
        if redelivery.failures:
            redelivery.handle_failures()
        if backlog.accepted or self._outgoing or redelivery.due or redelivery.found:
            if not self._cell.may_act:
                self._wait_for_lease()
                return
            if backlog.accepted or self._outgoing:
                self._send_accepted()
            if redelivery.due:
                redelivery.advance_due()
            if redelivery.found:
                redelivery.send_found()
            if backlog.accepted or self._outgoing or redelivery.due:
                self.work_soon()

    def _next_outgoing(self) -> OutgoingBatch | None:
        while self._outgoing is None and self.backlog.accepted:
            batch = self.backlog.accepted.popleft()
            batch.subscribers = batch.left = len(self.subscribers)
            if batch.left:
                self._outgoing = OutgoingBatch(batch, self.subscribers)
            else:
                self.backlog.settle(batch, ())
        return self._outgoing

    def _send_accepted(self) -> None:
        """Send accepted batches to their subscribers, until the slice is over."""
        is_new = self._outgoing is None
        while (outgoing := self._next_outgoing()) is not None:
            part = outgoing.part
            while outgoing.catching_up:
                for _ in range(min(PIECE, len(outgoing.catching_up))):
                    self.redelivery.hold_for(outgoing.catching_up.popleft(), part)
                if self._slices.is_over:
                    return
            while outgoing.groups:
                recipients, place = outgoing.groups.popleft()
                if not is_new:
                    recipients = self._still_live(recipients, place, part)
                if recipients:
                    self.send((part,), recipients, place)
                if outgoing.groups and self._slices.is_over:
                    return
            self._outgoing = None
            is_new = True
            if self._runtime.delivery.is_busy or self._slices.is_over:
                return  # more would only wait in the queues of its subscribers

    def _still_live(self, recipients: Recipients, place: tuple[str, str], part: BatchSlice) -> Recipients:
        """The recipients that are live at `place` as they were when the batch was begun. It is held for the others."""
        live = []
        for subscriber in recipients.subscribers:
            group = subscriber.group
            if group is not None and group.destination.place == place:
                live.append(subscriber)
            else:
                self.redelivery.hold_for(subscriber, part)
        return recipients if len(live) == len(recipients) else Recipients(live)

    def send(
        self,
        parts: Sequence[BatchSlice],
        recipients: Recipients,
        place: tuple[str, str],
        *,
        restart: bool = False,
        only_first: bool = False,
        on_taken: Callable[[], None] | None = None,
    ) -> None:
        """Send parts of batches to subscribers of one process, as one delivery.

        `restart`: these are what comes next, whatever the subscribers have got before; their queues take messages
        again. That is also true if no earlier delivery is under way or must be sent again.
        `only_first`: send one message of the only part. The rest is held again when that one is handled.
        `on_taken` is called when the process has given the delivery to its subscribers.
        """
        if not restart and recipients.local_ids[1]:  # only at-least-once subscribers need to know it
            restart = not any(subscriber.in_flight or subscriber.held for subscriber in recipients.subscribers)
        self._last_delivery_id = number = self._last_delivery_id + 1
        timeout_s = self._config.subscriber_timeout_s
        deadline = self._now() + timeout_s + REPORT_GRACE_S
        delivery = self._in_flight[number] = InFlightDelivery(parts, recipients, place, deadline, only_first)
        delivery.on_taken = on_taken
        for subscriber in recipients.subscribers:
            subscriber.in_flight += 1
        content = Content.joined([part.batch.content.part(part.offset, len(part.batch.content)) for part in parts])
        deliver = Deliver(
            self.topic,
            self.epoch,
            number,
            parts[0].sequence,
            content.part(0, 1) if only_first else content,
            *recipients.local_ids,
            restart,
            timeout_s,
            self._runtime.address,
        )
        if place == LOCAL:
            self._runtime.delivery.take(deliver, self.reported, parts[0].batch.awaited_by)
        else:
            answer = DeliveryReply(self, number)
            delivery.deadline += self._runtime.post(place, deliver, answer, parts[0].batch.awaited_by)

    def _wait_for_lease(self) -> None:
        """Continue when the activation may act again.

        Its gate tells that. But the activation may get another gate meanwhile, so a timer looks as well.
        """
        if self._lease_timer is None:
            self._lease_timer = self._runtime.system.loop.call_later(LEASE_POLL_S, self.gate_opened)
        if self._cell.gate is not None:
            self._cell.gate.park(self)

    def gate_opened(self) -> None:
        """Continue, because the lease may be valid again. Called by the gate, and by the timer of `_wait_for_lease`."""
        if self._lease_timer is not None:
            self._lease_timer.cancel()
            self._lease_timer = None
        self.work_soon()

    def refuse_requests(self) -> None:
        """Do nothing: no request waits here."""

    # --- reports ------------------------------------------------------------------------------------------

    def reported(self, report: DeliveryReport) -> None:
        delivery = self._in_flight.get(report.delivery_id)
        if delivery is None or self.is_closed:
            return
        delivery.deadline = self._now() + self._config.subscriber_timeout_s + REPORT_GRACE_S
        if delivery.on_taken is not None:
            delivery.on_taken()
            delivery.on_taken = None
        recipients = delivery.recipients
        for cycle in report.cycles:
            if cycle.index < len(recipients) and cycle.index not in delivery.settled:
                for part in delivery.parts:
                    self.backlog.note_cycle(recipients.subscribers[cycle.index], part, cycle.error_type, cycle.text)
        for partial in report.partials:
            if partial.index < len(recipients) and partial.index not in delivery.settled:
                delivery.settled.add(partial.index)
                self.redelivery.failed(delivery, recipients.subscribers[partial.index], partial)
        if report.partials:
            self.redelivery.handle_failures()
        if report.rest_is_done:
            del self._in_flight[report.delivery_id]
            rest = recipients.subscribers
            if delivery.settled:
                rest = tuple(one for index, one in enumerate(rest) if index not in delivery.settled)
            self._handled(delivery, rest)
        else:
            done = [index for index in report.done if index < len(recipients) and index not in delivery.settled]
            delivery.settled.update(done)
            self._handled(delivery, [recipients.subscribers[index] for index in done])

    def _handled(self, delivery: InFlightDelivery, subscribers: Sequence[Subscriber]) -> None:
        first = delivery.parts[0].sequence
        for subscriber in subscribers:
            subscriber.in_flight -= 1
            if subscriber.reached_at < first:
                subscriber.reached_at = first
        self.redelivery.handled(subscribers)
        if delivery.place[0].startswith(CLIENT_PREFIX):
            count = delivery.last_sequence + 1 - first
            self._runtime.statistics.delivered_to_clients += count * len(subscribers)
        if delivery.only_first:
            _, (rest,) = delivery.cut(1)
            for subscriber in subscribers:
                self.redelivery.hold_for(subscriber, rest)
        elif subscribers:  # a batch that no subscriber has handled stays in the backlog
            for part in delivery.parts:
                self.backlog.settle(part.batch, subscribers, ran=True)

    def delivery_failed(self, number: int, error: DbgrainsError) -> None:
        """End a delivery that did not arrive, or about which no report came."""
        if number in self._left_open:  # the process of its subscribers can't count what it has not got
            left_open, indexes = self._left_open.pop(number)
            for index, part in product(indexes, left_open.parts):
                self.backlog.report_failure(left_open.recipients.subscribers[index], part, part.left, *describe(error))
        delivery = None if self.is_closed else self._in_flight.pop(number, None)
        if delivery is None:
            return
        for index, subscriber in enumerate(delivery.recipients.subscribers):
            if index not in delivery.settled:
                self.subscribers.hold_back(subscriber)  # now, so that no later batch overtakes this one
                self.redelivery.failed(delivery, subscriber, error)
        self.redelivery.handle_failures()

    # --- subscribing and removing -------------------------------------------------------------------------

    def subscribe(self, subscription: TopicSubscription) -> None:
        """Add a subscriber for batches that are accepted from now on, or change the guarantee of a known one."""
        known = self.subscribers.by_key.get(subscription.key)
        if known is not None:
            known.gone_since = known.unreachable_since = None
            destination = known.destination
            if destination is not None:
                destination.remove(known)
            known.subscription = subscription
            known.ordered = subscription.guarantee == AT_LEAST_ONCE
            if destination is not None:
                self.subscribers.make_live(known, destination.place)
            return
        subscriber = self.subscribers.add(subscription)
        who = subscription.subscriber
        if isinstance(who, PID):
            subscriber.place = place = self._runtime.place_of(who)
            self.subscribers.make_live(subscriber, place)
            self.liveness.subscribed(subscriber, place)

    def unsubscribe(self, key: str, *, gone: bool = False) -> bool:
        """Remove a subscriber; False when there was none. `gone`: messages that it has not handled count as failed."""
        subscriber = self.subscribers.by_key.get(key)
        if subscriber is None:
            return False
        subscriber.is_gone = gone
        self._forget(subscriber)
        return True

    def remove_gone(self, subscriber: Subscriber, reason: str, *, has_ended: bool = False) -> None:
        subscriber.is_gone = True
        self._forget(subscriber)
        self._on_removed(subscriber.subscription)
        self.backlog.report_removed(subscriber, reason, has_ended=has_ended)

    def _forget(self, subscriber: Subscriber) -> None:
        self.subscribers.remove(subscriber)
        self.redelivery.forget(subscriber)

    # --- time and members ---------------------------------------------------------------------------------

    @property
    def is_quiet(self) -> bool:
        """True if all subscribers are done with all accepted batches."""
        return not self.backlog.pending_count and not self._in_flight

    @property
    def is_idle(self) -> bool:
        """True if there is nothing to look after."""
        return self.is_quiet and not self.subscribers.in_doubt

    def tick(self) -> Iterator[None]:
        """End deliveries that have waited too long, and remove subscribers that are gone. Called about once a second;
        yields now and then."""
        now = self._now()
        for number, delivery in list(self._in_flight.items()):
            if delivery.deadline < now:
                self.delivery_failed(
                    number, RequestTimeoutError(f"no report of a delivery to {delivery.place[0] or 'this process'}")
                )
                yield
        yield from self._end_lost()
        yield from self.liveness.remove_gone()
        self._accept_one_for_free_subscribers()

    def _accept_one_for_free_subscribers(self) -> None:
        """Accept one publish beyond a full backlog if a subscriber has nothing to do. If the working subscribers have
        no room for it, do so only once in `HELD_MAX_S`."""
        backlog, subscribers = self.backlog, self.by_key.values()
        is_wanted = backlog.holds_publishers and self._outgoing is None and any(map(self._is_free, subscribers))
        is_overdue = self._now() > backlog.accepted_at + HELD_MAX_S
        if is_wanted and (is_overdue or backlog.next_fits or not any(map(self._is_working, subscribers))):
            backlog.accept_next()

    def _is_working(self, subscriber: Subscriber) -> bool:
        """True if a subscriber has messages, and is not known to be stuck."""
        is_stuck = subscriber.timeouts or subscriber in self.subscribers.in_doubt
        return bool(subscriber.in_flight or subscriber.held) and not is_stuck

    def _is_free(self, subscriber: Subscriber) -> bool:
        """True if a subscriber has nothing to do, because it is new or has lost what fills the backlog. It may be the
        fastest one, which only another batch can show."""
        return not (subscriber.in_flight or subscriber.held or subscriber in self.subscribers.in_doubt)

    def members_changed(self, left: frozenset[str], present: frozenset[str]) -> Iterator[None]:
        """Take note of members that have left or joined. Yields now and then."""
        yield from self.liveness.members_changed(left, present)
        for delivery in self._in_flight.values():
            delivery.has_left = delivery.has_left or delivery.place[1] in left
        yield from self._end_lost()

    def _end_lost(self) -> Iterator[None]:
        """End deliveries to members that have left, unless they are still connected: those let their grains finish, and
        report that."""
        for number, delivery in list(self._in_flight.items()):
            if delivery.has_left and not self._runtime.is_connected(delivery.place):
                self.delivery_failed(number, ConnectionLostError(f"member {delivery.place[1]} has left the cluster"))
                yield

    # --- the end of the activation ------------------------------------------------------------------------

    async def finish(self, timeout_s: float) -> None:
        """Wait until all subscribers are done, for this time at most."""
        until = self._runtime.system.loop.time() + timeout_s
        while not self.is_quiet and self._runtime.system.loop.time() < until:
            await self._runtime.pause_in_drain()

    def give_up(self, reason: str) -> Iterator[None]:
        """End the topic: what was not sent counts as failed, and what at-least-once subscribers have not handled
        goes to the dead-letter topic. At-most-once subscribers keep what was sent to them (`losses`). Publishers that
        wait get their results: after an error those with a key would publish again.

        Nothing is accepted or sent from now on, and reports are ignored. The work is done by the iterator, which yields
        now and then; `close` must follow.
        """
        self.is_closed = self.backlog.is_closed = True  # now, and not when the work begins
        return self._give_up_all(reason)

    def _give_up_all(self, reason: str) -> Iterator[None]:
        while self.redelivery.failures:
            self.redelivery.handle_failure()
            yield
        notices = EndNotices(self.topic, self.epoch, self._runtime)
        for number, delivery in list(self._in_flight.items()):
            is_reached = self._runtime.gets_end_notice(delivery.place, may_act=self._cell.may_act)
            left_open = []
            for index, subscriber in enumerate(delivery.recipients.subscribers):
                if index in delivery.settled:
                    continue
                subscriber.unsure_until = max(subscriber.unsure_until, delivery.last_sequence)
                if is_reached and not subscriber.removed and not subscriber.ordered:
                    left_open.append(index)
                for part in delivery.parts:
                    if subscriber.removed:
                        self.backlog.missed(subscriber, part)
                    elif subscriber.ordered:
                        self.subscribers.hold_back(subscriber)
                        subscriber.hold(part)
                    elif is_reached:
                        self.backlog.leave_open(subscriber, part)
                    else:
                        self.backlog.lost(subscriber, part, "RequestCancelledError", reason)
                yield
            notices.add(delivery.place, number, left_open)
            self._left_open[number] = delivery, left_open
        notices.send()
        while (outgoing := self._next_outgoing()) is not None:
            for subscriber in outgoing.drain():
                self.redelivery.hold_for(subscriber, outgoing.part)
                yield
            self._outgoing = None
        for subscriber in list(self.subscribers.catching_up):
            while subscriber.held:
                self.backlog.lost(subscriber, subscriber.release(), "RequestCancelledError", reason)
            yield

    def close(self) -> None:
        """Send nothing more. Without `give_up` before, publishers that wait for deliveries get an error."""
        self.is_closed = True
        self.redelivery.close()
        if self._lease_timer is not None:
            self._lease_timer.cancel()
        if self._cell.gate is not None:
            self._cell.gate.forget(self)
        self._in_flight.clear()
        self._outgoing = None
        self.backlog.close()

    def __repr__(self) -> str:
        return f"FanOut({self.topic!r}, epoch={self.epoch}, {self.subscribers!r}, in_flight={len(self._in_flight)})"


_NO_SUBSCRIBERS: Final[deque[Subscriber]] = deque(maxlen=0)


class OutgoingBatch:
    """A batch on its way to all subscribers of its topic, which may take several slices.

    The recipients are decided before the first is served: reports may come at once, and change which ones are live.
    """

    __slots__ = ("catching_up", "groups", "part")

    def __init__(self, batch: PublishedBatch, subscribers: Subscribers) -> None:
        self.part = BatchSlice.of(batch)
        self.catching_up = deque(subscribers.catching_up) if subscribers.catching_up else _NO_SUBSCRIBERS
        """Subscribers for which the batch is still to be held."""
        self.groups = deque(
            (group.recipients, destination.place)
            for destination in subscribers.destinations.values()
            for group in destination.groups
        )
        """Subscribers to which it is still to be sent."""

    def drain(self) -> Iterator[Subscriber]:
        """Remove and return all subscribers that were not served yet."""
        while self.catching_up:
            yield self.catching_up.popleft()
        while self.groups:
            recipients, _ = self.groups.popleft()
            yield from recipients.subscribers

    def __repr__(self) -> str:
        return f"OutgoingBatch({self.part!r}, {len(self.catching_up)} to hold for, {len(self.groups)} groups)"


class InFlightDelivery:
    """A delivery that was sent, until its process has reported all subscribers."""

    __slots__ = ("deadline", "has_left", "on_taken", "only_first", "parts", "place", "recipients", "settled")

    def __init__(
        self,
        parts: Sequence[BatchSlice],
        recipients: Recipients,
        place: tuple[str, str],
        deadline: float,
        only_first: bool,
    ) -> None:
        self.parts = parts
        """Parts of batches in order; several only for one subscriber that is catching up."""
        self.only_first = only_first
        """Only the first message was sent."""
        self.recipients = recipients
        self.place = place
        self.deadline = deadline
        self.on_taken: Callable[[], None] | None = None
        self.has_left = False
        """The member has left the list of members. It may be lost, or be about to end."""
        self.settled: set[int] = set()
        """Subscribers that were reported, while there are others."""

    @property
    def last_sequence(self) -> int:
        last = self.parts[-1]
        return last.sequence if self.only_first else last.sequence + last.left - 1

    def cut(self, position: int) -> tuple[Sequence[BatchSlice], Sequence[BatchSlice]]:
        """The parts before a position of the delivery, and the rest from there on."""
        for index, part in enumerate(self.parts):
            if position < part.left:
                return self.parts[:index], (BatchSlice.of(part.batch, part.offset + position), *self.parts[index + 1 :])
            position -= part.left
        return self.parts, ()

    def __repr__(self) -> str:
        return f"InFlightDelivery({self.parts[0]!r} to {self.place[0] or 'here'}, {len(self.recipients)} subscribers)"


class DeliveryReply(ReplyTo):
    """Gets the answer of another process to a delivery."""

    __slots__ = ("_fan_out", "_number", "on_end")

    def __init__(self, fan_out: FanOut | KeptTopic, number: int) -> None:
        self._fan_out = fan_out
        self._number = number
        self.on_end: Callable[[], None] | None = None
        """Called once, when the answer or an error has come."""

    def _end(self) -> None:
        on_end, self.on_end = self.on_end, None
        if on_end is not None:
            on_end()

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self._end()
        if isinstance(message, Report):
            for news in message.deliveries:
                self._fan_out.reported(news)

    def fail(self, error: DbgrainsError) -> None:
        self._end()
        self._fan_out.delivery_failed(self._number, error)

    def pid(self) -> PID:
        raise AssertionError("a delivery is answered by the process it went to")
