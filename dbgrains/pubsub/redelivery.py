"""Redelivery: brings subscribers that are catching up what they have missed, until they are live again.

Start reading at `Redelivery.handle_failure`. What follows when a subscriber has not handled a delivery:

    at least once                     the batch is sent again after a pause; after the last attempt the message goes to
                                      the dead-letter topic (`rules.after_failure` decides)
    at most once                      the failure is reported, and the subscriber gets the next batch
    its grain has moved               the grain is searched for, and first gets what it missed
    its grain waits for the database  the same, until that is back; nothing counts as a failed attempt
    its actor has ended               the actor is unsubscribed

Batches that are published meanwhile are held (`hold_for`). `advance_soon` sends what is held when nothing else is under
way to the subscriber.
"""

from __future__ import annotations

import functools
import sys
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from dbgrains.actor.pid import PID
from dbgrains.errors import (
    CallCycleError,
    ConnectionLostError,
    DbgrainsError,
    MessageError,
    NotHereError,
    Outcome,
    OverloadedError,
    QueueTimeoutError,
    RequestTimeoutError,
    SerializationError,
    StorageUnavailableError,
    UnknownMessageTypeError,
)
from dbgrains.pubsub.backlog import BatchSlice
from dbgrains.pubsub.messages import PartialDelivery, describe
from dbgrains.pubsub.rules import LOSSES_MAX, Retry, after_failure
from dbgrains.pubsub.searches import Searches, Slot
from dbgrains.pubsub.subscribers import LOCAL, PIECE, RECIPIENTS_MAX, Recipients
from dbgrains.sansio.identity import ClusterIdentity

if TYPE_CHECKING:
    import asyncio

    from dbgrains.pubsub.fan_out import FanOut, InFlightDelivery
    from dbgrains.pubsub.runtime import TopicRuntime
    from dbgrains.pubsub.subscribers import Subscriber

SENDING_BYTES_PER_S: Final = 100_000_000
"""Speed at which a message is encoded, sent and read, about. Subscribers that were found wait for the others so long as
sending the message to each of those by itself would take."""

FOUND_WAIT_MIN_S: Final = 0.001

FOUND_WAIT_MAX_S: Final = 1.0

HELD_COUNT_MAX: Final = 1_000
"""Held messages that travel as one delivery: enough to catch up with live subscribers."""

ROOM_PAUSE_S: Final = 0.5
"""Pause before a subscriber is searched for again when there was no room for it, or the database was away."""

UNREADABLE: Final = (UnknownMessageTypeError.__name__, SerializationError.__name__)
"""Errors of a message that the subscriber's process can't decode. The others of its batch are unharmed."""

NOT_BEGUN: Final = (OverloadedError.__name__, QueueTimeoutError.__name__, *UNREADABLE)
"""Errors of messages that never came to the subscriber, unless it has raised them itself."""


def came_too_late(partial: PartialDelivery) -> bool:
    """True if the subscriber had ended before the message came. The message was no cause."""
    return partial.gone and partial.error_type == NotHereError.__name__


def lacks_database(partial: PartialDelivery) -> bool:
    """True if the subscriber's start or turn has failed because a database is away. The message was no cause."""
    return partial.error_type == StorageUnavailableError.__name__


def found_no_room(partial: PartialDelivery) -> bool:
    """True if the subscriber's queue was full. The message was no cause."""
    return partial.error_type == OverloadedError.__name__ and not partial.ran


def _goes_singly(subscriber: Subscriber, part: BatchSlice) -> bool:
    """True if the first message of `part` needs a delivery of its own, which shows whether it ends the process."""
    return subscriber.ordered and part.sequence <= subscriber.singly_until


class Redelivery:
    """Batches that are held for the subscribers of one topic, and the failures after which they are sent again."""

    def __init__(self, fan_out: FanOut, runtime: TopicRuntime) -> None:
        self.failures: deque[tuple[InFlightDelivery, Subscriber, PartialDelivery | DbgrainsError]] = deque()
        """Subscribers that have not handled a delivery, for which it was not decided what follows."""
        self.due: deque[Subscriber] = deque()
        """Subscribers that may be sent what is held for them."""
        self.found: dict[tuple[str, str], dict[Subscriber, None]] = {}
        """Subscribers of `due` whose place is known, by place: messages for one process are sent together."""
        self._fan_out = fan_out
        self._subscribers = fan_out.subscribers
        self._backlog = fan_out.backlog
        self._runtime = runtime
        self._config = runtime.config
        self._statistics = runtime.statistics
        self._now = runtime.system.now
        self._slices = runtime.slices
        self._failing: set[Subscriber] = set()
        """Subscribers that failed in their last delivery."""
        self._searching = 0
        """Subscribers whose place is being searched for, or soon will be."""
        self._sought: deque[Subscriber] = deque()
        """Subscribers whose search has not begun. `searches` has one entry for each, and all of these are the same
        object: a million others would make each collection of garbage long."""
        self._search_next = self._search_first
        self._slots: dict[Subscriber, Slot] = {}
        """Grains of full kinds that were found, and are not done with what was held for them: see `searches`."""
        self._found_timer: asyncio.TimerHandle | None = None
        """Runs while `found` waits for others that are searched for."""
        self._has_waited = False
        """`found` has waited long enough."""

    def close(self) -> None:
        for subscriber in self._subscribers.catching_up:
            if subscriber.timer is not None:
                subscriber.timer.cancel()
                subscriber.timer = None
        if self._found_timer is not None:
            self._found_timer.cancel()
        self.failures.clear()
        for subscriber in list(self._slots):
            self._free_slot(subscriber)

    # --- deliveries that were not handled -----------------------------------------------------------------

    def failed(
        self, delivery: InFlightDelivery, subscriber: Subscriber, cause: PartialDelivery | DbgrainsError
    ) -> None:
        """Take a subscriber that has not handled a delivery. `handle_failures` must follow."""
        subscriber.gets_rest = False
        self.failures.append((delivery, subscriber, cause))

    def handle_failures(self) -> None:
        """Decide what follows for some subscribers, and later for the others."""
        for _ in range(min(PIECE, len(self.failures))):
            self.handle_failure()
        if self.failures:
            self._fan_out.work_soon()

    def handle_failure(self) -> None:
        """Decide what follows for the first subscriber in line."""
        delivery, subscriber, cause = self.failures.popleft()
        subscriber.in_flight -= 1
        if isinstance(cause, PartialDelivery):
            self._partly_handled(delivery, subscriber, cause)
        else:
            self._not_delivered(delivery, subscriber, cause)
        if not subscriber.in_flight:
            self._free_slot(subscriber)
        self.advance_soon(subscriber)

    def _not_delivered(self, delivery: InFlightDelivery, subscriber: Subscriber, error: DbgrainsError) -> None:
        unsent = error.outcome is Outcome.NOT_STARTED
        type_name, text = describe(error)
        if not unsent:
            subscriber.singly_until = max(subscriber.singly_until, min(subscriber.unsure_until, delivery.last_sequence))
            subscriber.unsure_until = max(subscriber.unsure_until, delivery.last_sequence)
            subscriber.reached_at = max(subscriber.reached_at, delivery.parts[0].sequence)
        if subscriber.removed:
            for part in delivery.parts:
                self._backlog.missed(subscriber, part)
            return
        is_grain = not isinstance(subscriber.subscription.subscriber, PID)
        if is_grain:
            subscriber.place = None
        elif subscriber.unreachable_since is None:
            self._fan_out.liveness.unreachable(subscriber)
            self._failing.add(subscriber)
        if isinstance(error, MessageError):
            self._backlog.all_lost(subscriber, delivery.parts, type_name, text)
        elif subscriber.ordered:
            self._try_again(
                subscriber, delivery.parts[0], type_name, text, is_lost=not unsent, is_unsent=is_grain and unsent
            )
            self._hold_all(subscriber, delivery.parts[1:])
        elif unsent and (is_grain or isinstance(error, OverloadedError)):
            if subscriber.sought_since is None:
                subscriber.sought_since = self._now()
            subscriber.refusal = text
            self._hold_all(subscriber, delivery.parts)
            self._pause(subscriber, self._config.retry_min_s)
        else:
            self._backlog.all_lost(subscriber, delivery.parts, type_name, text)

    def _partly_handled(self, delivery: InFlightDelivery, subscriber: Subscriber, partial: PartialDelivery) -> None:
        handled, rest = delivery.cut(partial.position)
        if subscriber.is_client:
            self._statistics.delivered_to_clients += partial.position
        for part in handled:
            self._backlog.settle(part.batch, (subscriber,), ran=True)
        if partial.position or not partial.again:
            subscriber.reached_at = max(subscriber.reached_at, delivery.parts[0].sequence)
        if not partial.behind and not partial.gone and (partial.ran or partial.error_type not in NOT_BEGUN):
            subscriber.unsure_until = max(subscriber.unsure_until, rest[0].sequence)
        if subscriber.removed:
            for part in rest:
                self._backlog.missed(subscriber, part)
            return
        if is_late := partial.error_type == RequestTimeoutError.__name__:
            subscriber.timeouts += 1
            self._failing.add(subscriber)
        if partial.failed:
            failed = delivery.cut(partial.first_failed)[1] if partial.again else rest
            self._backlog.report_failure(
                subscriber, failed[0], partial.failed, partial.error_type, partial.text, overdue=partial.overdue
            )
        if not partial.again:
            self._backlog.settle(rest[0].batch, (subscriber,), ran=partial.ran)
            return
        self._subscribers.hold_back(subscriber)
        if partial.position:
            subscriber.attempts = subscriber.losses = subscriber.refusals = 0
        if partial.gone and isinstance(subscriber.subscription.subscriber, PID):
            self._backlog.all_lost(subscriber, rest, partial.error_type, partial.text)
            self._fan_out.remove_gone(subscriber, partial.text, has_ended=True)
            return
        if partial.gone:
            subscriber.place = None
        if subscriber.ordered and not partial.behind:
            self._try_again(
                subscriber,
                rest[0],
                partial.error_type,
                partial.text,
                ran=partial.ran,
                is_late=is_late,
                is_lost=partial.gone,
                is_unsent=came_too_late(partial) or lacks_database(partial) or found_no_room(partial),
            )
            self._hold_all(subscriber, rest[1:])
        else:
            self._hold_all(subscriber, rest)

    def _try_again(
        self,
        subscriber: Subscriber,
        part: BatchSlice,
        error_type: str,
        text: str,
        *,
        ran: bool = False,
        is_late: bool = False,
        is_lost: bool = False,
        is_unsent: bool = False,
        is_start: bool = False,
    ) -> None:
        """Count a failure at the first message of `part`, for an at-least-once subscriber, and decide what follows.

        `ran`: the subscriber itself failed on it. `is_late`: the subscriber is there, and did not finish it in time.
        `is_lost`: the subscriber's process was lost, or its grain has moved, which is no failure of the subscriber.
        `is_unsent`: the message waits, because the grain was not reached, its queue is full, or its database is away.
        `is_start`: its grain has not started, so no single message is the cause.
        """
        config = self._config
        self._failing.add(subscriber)
        if subscriber.is_failed:
            self._statistics.redelivered += part.left
            self._hold(subscriber, part)
            return
        subscriber.is_failed = True
        if is_unsent:
            subscriber.refusals += 1
            count, count_max = subscriber.refusals, sys.maxsize
        elif is_lost:
            subscriber.losses += 1
            count, count_max = subscriber.losses, LOSSES_MAX
        else:
            subscriber.attempts += 1
            count, count_max = subscriber.attempts, config.deliveries_max
        step = after_failure(
            count,
            part.left,
            is_about_one=ran or is_late or (is_lost and not is_start) or error_type in UNREADABLE,
            attempts_max=count_max,
            retry_min_s=config.retry_min_s,
            retry_max_s=config.retry_max_s,
            jitter=self._runtime.system.random.random(),
        )
        if isinstance(step, Retry):
            self._statistics.redelivered += part.left
            self._backlog.publish_failure(subscriber, error_type, text)
            self._hold(subscriber, part)
            self._pause(subscriber, step.after_s)
            self._runtime.move_if_type_unknown(subscriber, error_type, ran=ran)
            return
        self._backlog.dead_letter(subscriber, part, step.count, error_type, text, ran=ran)
        self._backlog.report_failure(subscriber, part, step.count, error_type, text)
        subscriber.attempts = subscriber.losses = 0
        if step.count < part.left:
            self._hold(subscriber, BatchSlice.of(part.batch, part.offset + step.count))
        else:
            self._backlog.settle(part.batch, (subscriber,), ran=ran)

    def handled(self, subscribers: Sequence[Subscriber]) -> None:
        """Forget the failures of subscribers that have handled a delivery, and send them what is held for them."""
        if not self._failing and not self._subscribers.catching_up and not self._slots:
            return
        for subscriber in subscribers:
            if subscriber in self._slots and not subscriber.in_flight and not subscriber.held:
                self._free_slot(subscriber)
            if subscriber in self._failing:
                self._failing.discard(subscriber)
                subscriber.attempts = subscriber.losses = subscriber.refusals = subscriber.timeouts = 0
                subscriber.unreachable_since = None
            if subscriber.group is None:
                self.advance_soon(subscriber)

    def forget(self, subscriber: Subscriber) -> None:
        self._failing.discard(subscriber)
        self._free_slot(subscriber)
        while subscriber.held:
            self._backlog.missed(subscriber, subscriber.release())

    # --- what is held for a subscriber --------------------------------------------------------------------

    def hold_for(self, subscriber: Subscriber, part: BatchSlice) -> None:
        """Hold a batch for a subscriber that was not live when its turn came, or is not any more."""
        if subscriber.removed:
            self._backlog.missed(subscriber, part)
            return
        if subscriber.group is not None:
            self._subscribers.hold_back(subscriber)
        self._hold(subscriber, part)
        self.advance_soon(subscriber)

    def _hold(self, subscriber: Subscriber, part: BatchSlice) -> None:
        count_max, bytes_max = self._config.redelivery_count_max, self._config.redelivery_bytes_max
        subscriber.hold(part)
        while (subscriber.held_count > count_max or subscriber.held_bytes > bytes_max) and len(subscriber.held) > 1:
            text = (
                f"{subscriber.held_count} messages ({subscriber.held_bytes} bytes) wait, more than "
                "TopicsConfig.redelivery_count_max or redelivery_bytes_max"
            )
            self._backlog.lost(subscriber, subscriber.release(), "OverloadedError", text)

    def _hold_all(self, subscriber: Subscriber, parts: Sequence[BatchSlice]) -> None:
        for part in parts:
            self._hold(subscriber, part)

    def _drop_old(self, subscriber: Subscriber) -> None:
        """Give up messages that an at-most-once subscriber could not be sent before later ones, or for too long.

        The time in which they only waited for their turn doesn't count.
        """
        if subscriber.ordered:
            return
        while subscriber.held and subscriber.held[0].sequence < subscriber.reached_at:
            self._backlog.lost(subscriber, subscriber.release(), "RequestTimeoutError", "later messages came first")
        oldest = self._now() - 2 * self._config.subscriber_timeout_s
        if subscriber.sought_since is None or subscriber.sought_since >= oldest:
            return
        text = "it was not reached in time" + (f": {subscriber.refusal}" if subscriber.refusal else "")
        while subscriber.held and subscriber.held[0].batch.accepted_at < oldest:
            self._backlog.lost(subscriber, subscriber.release(), "RequestTimeoutError", text)

    def _pause(self, subscriber: Subscriber, pause_s: float) -> None:
        if subscriber.timer is None:
            subscriber.timer = self._runtime.system.loop.call_later(pause_s, self._pause_ended, subscriber)

    def _pause_ended(self, subscriber: Subscriber) -> None:
        subscriber.timer = None
        self.advance_soon(subscriber)

    # --- sending it again ---------------------------------------------------------------------------------

    def advance_soon(self, subscriber: Subscriber) -> None:
        """Send what is held for a subscriber in a later step: the subscriber may handle it at once."""
        if not subscriber.is_due:
            subscriber.is_due = True
            self.due.append(subscriber)
            self._fan_out.work_soon()

    def advance_due(self) -> None:
        """Serve subscribers that are due, until the slice is over."""
        while self.due:
            for _ in range(min(PIECE, len(self.due))):
                subscriber = self.due.popleft()
                subscriber.is_due = False
                self._advance(subscriber)
            if self._slices.is_over:
                return

    def _advance(self, subscriber: Subscriber) -> None:
        """Let the subscriber be sent what is held for it, or search its grain, if nothing else is under way to it."""
        if subscriber.removed or subscriber.timer is not None or subscriber.is_searching:
            return
        if subscriber.group is not None or subscriber.waits_for_reports:
            return
        self._drop_old(subscriber)
        if not subscriber.held and subscriber.place is None:
            return  # searched for when there is something for it
        who = subscriber.subscription.subscriber
        if subscriber.place is None and self._is_here(subscriber):
            subscriber.place = LOCAL
        if subscriber.place is not None:
            self.found.setdefault(subscriber.place, {})[subscriber] = None
        elif not isinstance(who, PID):
            subscriber.is_searching = True
            subscriber.is_failed = False
            subscriber.in_line_since = self._now()
            self._searching += 1
            self._sought.append(subscriber)
            self._runtime.searches.add(self._search_next)

    def _is_here(self, subscriber: Subscriber) -> bool:
        """True if the subscribed grain is active in this process, and so nowhere else."""
        return self._runtime.system.registry.get(subscriber.local_id) is not None

    async def _search_first(self) -> None:
        """Search for the grain that has waited longest for its turn, or pass it on to the line of its kind."""
        subscriber = self._sought.popleft()
        identity = subscriber.subscription.subscriber
        assert isinstance(identity, ClusterIdentity), "actors have a place"
        searches = self._runtime.searches_of_full_kinds.get(identity.kind)
        if searches is None:
            await self._search(subscriber, identity)
        else:
            self._searching -= 1  # it waits for a slot, so `send_found` must not wait for it
            searches.add(functools.partial(self._search_in_full_kind, searches, subscriber, identity))

    async def _search_in_full_kind(self, searches: Searches, subscriber: Subscriber, identity: ClusterIdentity) -> None:
        if self._fan_out.is_closed or subscriber.removed:
            return
        self._searching += 1
        await self._search(subscriber, identity)
        self._free_slot(subscriber)
        if subscriber.place is not None and subscriber.held and not self._fan_out.is_closed:
            self._slots[subscriber] = searches.keep_slot(self._config.subscriber_timeout_s)

    def _free_slot(self, subscriber: Subscriber) -> None:
        if (slot := self._slots.pop(subscriber, None)) is not None:
            slot.free()

    def _free_slots_soon(self, subscribers: Sequence[Subscriber]) -> None:
        """Leave a short time to subscribers whose messages have arrived. Slow ones must not hold up the line."""
        for subscriber in subscribers:
            if (slot := self._slots.get(subscriber)) is not None:
                slot.free_soon()

    async def _search(self, subscriber: Subscriber, identity: ClusterIdentity) -> None:
        """Find the activation of a subscribed grain. The wait for its turn has not used up its time to be found."""
        now, since = self._now(), subscriber.sought_since
        subscriber.sought_since = now if since is None else since + now - subscriber.in_line_since
        failure: DbgrainsError | None = None
        awaited_by = subscriber.held[0].batch.awaited_by if subscriber.held else None
        last = self._backlog.sequence
        try:
            if self._is_here(subscriber):  # another topic has started it meanwhile
                subscriber.place = LOCAL
            else:
                subscriber.place = await self._runtime.find(identity, 2 * self._config.subscriber_timeout_s, awaited_by)
        except CallCycleError as error:
            for part in subscriber.held:
                if part.batch.awaited_by == awaited_by:
                    self._backlog.note_cycle(subscriber, part, *describe(error))
            if not self._fan_out.is_closed and not subscriber.removed:
                self._pause(subscriber, self._config.retry_min_s)
        except DbgrainsError as error:
            failure = error
        finally:
            subscriber.is_searching = False
            self._searching -= 1
        if self._fan_out.is_closed or subscriber.removed:
            return
        # It waits, and the bounds of what is held are enough. A database that hangs shows as a timeout.
        if isinstance(failure, OverloadedError | StorageUnavailableError | RequestTimeoutError):
            if not isinstance(failure, OverloadedError):
                subscriber.sought_since = None  # an outage doesn't use up its time to be found
                self._backlog.publish_failure(subscriber, *describe(failure))
            subscriber.refusal = str(failure)
            pause_s = max(getattr(failure, "retry_after_s", 0.0), ROOM_PAUSE_S)
            self._pause(subscriber, pause_s * (0.5 + self._runtime.system.random.random()))
        elif isinstance(failure, ConnectionLostError) and (subscriber.ordered or not subscriber.losses):
            # Its member was lost. That is no failure of the grain, unless its start ends one member after the other.
            if subscriber.ordered and subscriber.held:
                self._try_again(subscriber, subscriber.release(), *describe(failure), is_lost=True, is_start=True)
            else:
                subscriber.losses += 1
                self._failing.add(subscriber)
                subscriber.refusal = str(failure)
                self._pause(subscriber, self._config.retry_min_s)
        elif failure is not None:
            if subscriber.ordered and subscriber.held:
                self._try_again(subscriber, subscriber.release(), *describe(failure))
            # Messages that came during the search have a search of their own.
            while subscriber.held and not subscriber.ordered and subscriber.held[0].sequence <= last:
                self._backlog.lost(subscriber, subscriber.release(), *describe(failure))
        if subscriber.place is None:
            self.advance_soon(subscriber)
        else:  # before the many that are still to be searched for
            self.found.setdefault(subscriber.place, {})[subscriber] = None
            self._fan_out.work_soon()

    def send_found(self) -> None:
        """Send what is held for subscribers whose place is known.

        Those of another process wait for others that are searched for, so that a large message travels there once. They
        don't wait longer than sending it to each of those by itself would take.
        """
        for place, found in list(self.found.items()):
            if place == LOCAL or not self._wait_for_others(found):
                del self.found[place]
                self._send_held(found, place)
        if not self.due:
            self._has_waited = False

    def _wait_for_others(self, found: Mapping[Subscriber, None]) -> bool:
        if len(found) >= RECIPIENTS_MAX or self._has_waited:
            return False
        if self.due:
            return True  # the next piece goes on with them
        size = next(iter(found)).held_bytes
        wait_s = min(FOUND_WAIT_MAX_S, size * self._searching / SENDING_BYTES_PER_S)
        if wait_s < FOUND_WAIT_MIN_S:
            return False
        if self._found_timer is None:
            self._found_timer = self._runtime.system.loop.call_later(wait_s, self._found_waited)
        return True

    def _found_waited(self) -> None:
        self._found_timer = None
        if self.found:
            self._has_waited = True
            self._fan_out.work_soon()

    def _send_held(self, subscribers: Iterable[Subscriber], place: tuple[str, str]) -> None:
        """Send what is held for subscribers of one process: in one delivery to all that wait for the same."""
        alike: dict[tuple[bool, bool, object], tuple[list[Sequence[BatchSlice]], list[Subscriber]]] = {}
        for subscriber in subscribers:
            if subscriber.place != place or subscriber.waits_for_reports or subscriber.timer is not None:
                self.advance_soon(subscriber)  # something has happened to it while it waited for others
                continue
            if subscriber.removed or subscriber.group is not None:
                continue
            subscriber.is_failed = False
            subscriber.sought_since = None
            subscriber.refusal = ""
            runs = self._release_runs(subscriber)
            only_first = bool(runs) and _goes_singly(subscriber, runs[0][0]) and runs[0][0].left > 1
            subscriber.gets_rest = bool(subscriber.held) and not subscriber.ordered
            if subscriber.gets_rest:  # its process keeps it when the topic ends
                self.advance_soon(subscriber)
            elif not subscriber.held and not only_first:
                self._subscribers.make_live(subscriber, place)
            if runs:
                key = not subscriber.in_flight, only_first, tuple(tuple(part.sequence for part in run) for run in runs)
                alike.setdefault(key, (runs, []))[1].append(subscriber)
        for (restarts, only_first, _), (runs, some) in alike.items():
            for recipients in Recipients.groups(some, self._subscribers.names_bytes_max):
                on_taken = functools.partial(self._free_slots_soon, recipients.subscribers) if self._slots else None
                for number, run in enumerate(runs):
                    restart = restarts and number == 0
                    self._fan_out.send(
                        run, recipients, place, restart=restart, only_first=only_first, on_taken=on_taken
                    )

    def _release_runs(self, subscriber: Subscriber) -> list[Sequence[BatchSlice]]:
        """Take what the subscriber is sent next; each run is one delivery."""
        if subscriber.held and subscriber.ordered:
            is_one_batch = subscriber in self._failing or _goes_singly(subscriber, subscriber.held[0])
            count_max = 1 if is_one_batch else HELD_COUNT_MAX
            return [subscriber.release_run(count_max, self._runtime.batch_bytes_max)]
        return [[subscriber.release()] for _ in range(min(PIECE, len(subscriber.held)))]

    def __repr__(self) -> str:
        return f"Redelivery({self._fan_out.topic!r}, failing={len(self._failing)}, searching={self._searching})"
