"""The outgoing messages for one peer, and the requests that await its responses.

A send queue outlives a stream. Messages queue up in order, and the `Link` of the current stream takes as many as fit in
a frame. The queue is limited by count and bytes. When it is full, requests overflow into a wait queue, and other
messages are rejected. Start with `SendQueue.request` and `SendQueue.take`.

A request that a link has taken may run. A request that is still queued has certainly not started. Request IDs increase
and are taken in order, so `taken_id` alone separates the two. System messages bypass the wait queue, and therefore do
not advance it.

Every request ends exactly once: by its response, its deadline, a cancellation, or the loss of the stream or the peer.
Whatever ends it first removes it from `calls`. Its row may stay in `queue`, and is skipped when it is taken.
"""

import asyncio
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

from dbgrains.actor.fence import rejection
from dbgrains.actor.mailbox.backpressure import FullQueue, WaitingLine, WaitingLines
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.actor.scheduler.budget import Slices
from dbgrains.errors import (
    ConnectionLostError,
    DbgrainsError,
    MessageError,
    MessageTooLargeError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
    SerializationError,
    UnreachableError,
)
from dbgrains.remote.frame import SYSTEM_EXTRAS, Delivery
from dbgrains.remote.serializer import Encoder, Serializers, split_wire_type, too_large

HEADER_BYTES_MAX: Final = 16 * 1024
HEADERS_MAX: Final = 64

ENCODED_TWICE_BYTES: Final = 4096
"""A larger immutable message drops its payload in the wait queue, and is encoded again when it leaves. Otherwise 500
waiting calls with the same 3 MB argument would hold 500 copies."""

FAILED_INLINE_MAX: Final = 256
"""Number of requests that fail in one event-loop iteration, at about 10 µs each. The rest share the time budget."""

RETURNED_MAX: Final = 10_000
"""Limit for the requests that `lose_taken` returns in one iteration to keep them in order. More would block the
event loop until the lease expires, so beyond this limit queued requests stay, and may overtake retried ones."""

EARLY_FRAME_MIN: Final = 32
"""A burst is written in parts of at least this size, so that the peer works on one while this process makes the next.
The parts grow with the requests in flight, which keep the peer busy anyway."""

_RECEIPT_TARGET: Final = "$nobody"
"""A target that does not exist. The peer responds with an error, which proves that it has read all earlier messages."""

_new_tuple: Final = tuple.__new__


class SendQueue:
    """The outgoing messages to one peer, in `queue` until a link takes them for a frame. `calls` has the requests that
    await a response. When `queue` is full, further requests wait in a second queue, from which `_admit` moves them.
    """

    def __init__(
        self,
        peer: str,
        serializers: Serializers,
        *,
        count_max: int,
        bytes_max: int,
        set_timer: Callable[[float], None],
        new_id: Callable[[], int],
        lines: WaitingLines | None = None,
        slices: Slices | None = None,
    ) -> None:
        """`set_timer(at)` must arrange a call of `expire_due` at that time, replacing the previous one.

        `new_id` must never repeat an ID, or a late cancellation could hit another request. Without `lines`, a full
        queue rejects requests. Without `slices`, any number of requests fail in one event-loop iteration.
        """
        self.peer = peer
        self.queue: list[Delivery] = []
        self.bytes_waiting = 0
        self.calls: dict[int, Delivery] = {}
        """The requests that have not ended, by ID."""
        self.taken_id = 0
        """The ID of the last request that a link has taken."""
        self.activity = 0
        """Counts posted messages."""
        self.wake: Callable[[], None] = no_writer
        """Called when a request is queued behind exactly `wake_at` others, or more than `wake_bytes` are queued. The
        link sets all three."""
        self.wake_at = 0
        self.wake_bytes = 0
        self.write_now: Callable[[], None] = no_writer
        """Called when a part of a burst is complete. The link sets it too."""
        self._serializers = serializers
        self._message_bytes_max = serializers.message_bytes_max
        self._encode: Encoder = serializers.encode
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._line = None if lines is None else WaitingLine[_Overflow](lines, self._reject, self._describe)
        self._is_overflowing = False
        """True while requests are in the wait queue. New messages must not overtake them."""
        self._has_ended_requests = False
        """True if `queue` may contain requests that have ended."""
        self._sends = _Sends()
        self._new_id = new_id
        self._set_timer = set_timer
        self._earliest_deadline = math.inf
        self._slices = slices
        self._failing: set[asyncio.Future[None]] = set()

    def __len__(self) -> int:
        return len(self.queue)

    # --- posting ------------------------------------------------------------------------------------------

    def request(
        self,
        target: str,
        message: object,
        call: ReplyTo,
        deadline: float | None,
        headers: Headers | None = None,
    ) -> int:
        """Queue a request and return its ID, or fail `call` and return 0. `target` must have passed `check_names`."""
        try:  # `Serializers.encode`, inlined
            wire, encode = self._serializers.codecs[type(message)]
            payload = encode(message)
        except Exception:  # noqa: BLE001  `_encode` raises it again below, with a clear message
            wire, payload = "", None
        # Every remote call passes here, so the usual case skips `_encode` and `check_names`, which have all checks.
        if payload is None or len(payload) > self._message_bytes_max or headers:
            try:
                if payload is None or len(payload) > self._message_bytes_max:
                    wire, payload = self._encode(message)
                check_names(target, headers)
            except MessageError as error:
                call.fail(error)
                return 0
        request_id = self._new_id()
        extras = (headers, None, False) if headers is not None else None  # (headers, sender PID, is a system message)
        # `Delivery(...)`, without the Python-level constructor call
        delivery = _new_tuple(Delivery, (request_id, target, wire, payload, deadline, extras, call))
        self.calls[request_id] = delivery
        self.activity += 1
        if deadline is not None and deadline < self._earliest_deadline:
            self._earliest_deadline = deadline
            self._set_timer(deadline)
        size = self.bytes_waiting + len(payload)
        waiting = len(self.queue)
        if self._is_overflowing or waiting >= self._count_max or size > self._bytes_max:
            self._overflow(delivery, message)
            return request_id if request_id in self.calls else 0
        self.queue.append(delivery)
        self.bytes_waiting = size
        if waiting >= EARLY_FRAME_MIN - 1 and 3 * waiting >= len(self.calls):  # half as many as are in flight
            self.write_now()
        elif waiting == self.wake_at or size > self.wake_bytes:  # the batch that the link waits for is complete
            self.wake()
        return request_id

    def send(self, target: str, message: object, sender: PID | None, headers: Headers | None) -> None:
        """Queue a message that gets no response. Raises MessageError, OverloadedError or UnreachableError."""
        wire, payload = self._encode(message)
        check_names(target, headers)
        if sender is not None:
            sender = self._serializers.identity.outside(sender)
            check_names(f"{sender.address}{sender.id}{sender.member_id}", None)
        size = self.bytes_waiting + len(payload)
        if self._is_overflowing or len(self.queue) >= self._count_max or size > self._bytes_max:
            raise self._full_error()
        if self._sends.are_closed:
            raise UnreachableError(f"{self.peer} or this process is leaving. The message to {target} never left.")
        extras = (headers, sender, False) if headers is not None or sender is not None else None
        self._sends.count += 1
        self._post(_new_tuple(Delivery, (0, target, wire, payload, None, extras, None)))

    def send_system(self, target: str, message: object) -> None:
        """Queue a system message. Raises MessageError or OverloadedError.

        It is resent on each new stream until the peer acknowledges it, or is declared unreachable.
        """
        wire, payload = self._encode(message)
        check_names(target, None)
        if len(self.queue) >= self._count_max:
            raise self._full_error()
        delivery = Delivery(self._new_id(), target, wire, payload, None, SYSTEM_EXTRAS, _IGNORE_REPLY)
        self.calls[delivery.request_id] = delivery
        self._post(delivery)

    def _post(self, delivery: Delivery) -> None:
        self.queue.append(delivery)
        self.bytes_waiting += len(delivery.payload)
        self.activity += 1
        self.wake()

    def _full_error(self) -> OverloadedError:
        content = self._describe().content
        return OverloadedError(f"The send queue to {self.peer} is full ({content}); nothing was sent.", is_final=True)

    @property
    def has_system_messages(self) -> bool:
        return any(delivery.is_system for delivery in self.queue)

    @property
    def has_sends(self) -> bool:
        """True if a message without a response is queued. Its sender would not notice its loss."""
        return any(not delivery.request_id for delivery in self.queue)

    def caller_of(self, request_id: int) -> ReplyTo | None:
        delivery = self.calls.get(request_id)
        return None if delivery is None else delivery.call

    # --- receipts: closing a socket drops unread data, so a graceful close first confirms the sends -------

    @property
    def has_had_sends(self) -> bool:
        return self._sends.count > 0

    def ask_for_receipt(self) -> None:
        """Queue a request after the sends, if there were any. Its response proves that the peer has read them."""
        if self.has_had_sends:
            self._sends.before_receipt = self._sends.count
            self.request(_RECEIPT_TARGET, None, _IGNORE_REPLY, None)

    @property
    def awaits_receipt(self) -> bool:
        return any(delivery.target == _RECEIPT_TARGET for delivery in self.calls.values())

    def end_sends(self) -> None:
        """Reject further sends, because one side is leaving, and ask for a receipt for the earlier ones."""
        sends = self._sends
        if not sends.are_closed:
            sends.are_closed = True
            if sends.count > sends.before_receipt:
                self.ask_for_receipt()

    # --- the link's side ----------------------------------------------------------------------------------

    def revalidate(self, message_bytes_max: int, encode: Encoder) -> list[Delivery]:
        """Prepare for a new stream: adopt the peer's size limit, and remove the messages that may no longer be sent.

        Those are messages over the limit, and messages whose sender's lease has expired. Requests fail. Sends are
        returned, to become dead letters.
        """
        self._message_bytes_max, self._encode = message_bytes_max, encode
        self._drop_ended_requests()  # cancelled or timed out while they were queued
        checked = [(delivery, self._error_if_unsendable(delivery)) for delivery in self.queue]
        self._set_queue([delivery for delivery, error in checked if error is None])
        rejected = [(delivery, error) for delivery, error in checked if error is not None]
        for delivery, _ in rejected:
            self.calls.pop(delivery.request_id, None)
        self._admit()
        for delivery, error in rejected:  # last, because `fail` may run code that posts to this queue
            delivery.fail(error)
        return [delivery for delivery, _ in rejected if not delivery.request_id]

    def _error_if_unsendable(self, delivery: Delivery) -> DbgrainsError | None:
        if len(delivery.payload) > self._message_bytes_max:
            return too_large(split_wire_type(delivery.wire)[1], len(delivery.payload), self._message_bytes_max)
        return None if delivery.extras is None else rejection(delivery.extras[0])

    def take(self, count_max: int, bytes_max: int) -> list[Delivery]:
        """Remove and return the messages for the next frame. From now on, its requests may have run."""
        queue = self.queue
        if len(queue) <= count_max and self.bytes_waiting <= bytes_max:
            taken, self.queue = queue, []
            self.bytes_waiting = 0
        else:
            taken, size = take_rows(queue, count_max, bytes_max, Delivery._fields.index("payload"))
            self.bytes_waiting -= size
        if self._has_ended_requests:  # cancelled or timed out while queued, so they must not be sent
            taken = self._without_ended(taken)
            self._has_ended_requests = bool(self.queue)  # the rest of the queue may have more
        # Requests leave in the order of their IDs, so the last ID separates the sent from the unsent. One-way messages
        # have no ID, and system messages may overtake requests.
        for delivery in reversed(taken):
            if delivery.request_id and delivery.extras is not SYSTEM_EXTRAS:
                self.taken_id = delivery.request_id
                break
        if self._is_overflowing:
            self._admit()
        return taken

    def _without_ended(self, rows: list[Delivery]) -> list[Delivery]:
        return [delivery for delivery in rows if not delivery.request_id or delivery.request_id in self.calls]

    def _drop_ended_requests(self) -> None:
        if self._has_ended_requests:
            self._set_queue(self._without_ended(self.queue))
            self._has_ended_requests = False

    def _set_queue(self, rows: list[Delivery]) -> None:
        self.queue = rows
        self.bytes_waiting = sum(len(delivery.payload) for delivery in rows)

    # --- the wait queue -----------------------------------------------------------------------------------

    def _overflow(self, delivery: Delivery, message: object) -> None:
        """Make a request wait for space in the queue, or fail it if waiting is disabled.

        A large immutable message waits without its bytes, to save memory, and is encoded again later.
        """
        request_id = delivery.request_id
        if self._line is None:
            self.calls.pop(request_id).fail(self._full_error())
            return
        self._is_overflowing = True
        if len(delivery.payload) > ENCODED_TWICE_BYTES and getattr(message, "never_changes", False):
            delivery = self.calls[request_id] = delivery._replace(payload=b"")
        else:
            message = None
        self._line.add(_Overflow(request_id, message), until=delivery.deadline, size=len(delivery.payload))
        self._admit()  # a single message may be larger than the whole queue
        self.wake()

    def _admit(self) -> None:
        """Move requests from the wait queue into the send queue until that is full."""
        while self._line is not None and len(self.queue) < self._count_max and self.bytes_waiting < self._bytes_max:
            entry = self._line.next()
            if entry is None:
                self._is_overflowing = False
                return
            delivery = self.calls.get(entry.request_id)
            if delivery is None:
                continue  # cancelled or timed out
            try:
                if entry.message is not None:
                    wire, payload = self._encode(entry.message)
                    delivery = self.calls[entry.request_id] = delivery._replace(wire=wire, payload=payload)
                error = self._error_if_unsendable(delivery)
            except MessageError as raised:
                error = raised
            if error is not None:
                self.calls.pop(entry.request_id).fail(error)
            else:
                self.queue.append(delivery)
                self.bytes_waiting += len(delivery.payload)

    def _clear_line(self) -> None:
        while self._line:
            self._line.next()
        self._is_overflowing = False

    def _reject(self, entry: _Overflow, error: OverloadedError) -> None:
        if (delivery := self.calls.pop(entry.request_id, None)) is not None:
            delivery.fail(error)

    def _describe(self) -> FullQueue:
        return FullQueue(f"the send queue to {self.peer}", f"{len(self.queue)} messages, {self.bytes_waiting} bytes")

    # --- requests that end without a response -------------------------------------------------------------

    def cancel(self, request_id: int) -> bool:
        """Remove a request without failing it. Returns True if it was sent, so that the peer should be notified."""
        if self.calls.pop(request_id, None) is None:
            return False
        was_sent = request_id <= self.taken_id
        self._has_ended_requests |= not was_sent
        return was_sent

    def expire(self, request_id: int) -> None:
        """Time out a request, unless it has ended."""
        delivery = self.calls.get(request_id)
        if delivery is None:
            return
        if self.cancel(request_id):
            error = RequestTimeoutError(f"no response from {delivery.target} at {self.peer} within the deadline.")
        else:
            error = RequestTimeoutError(
                f"The request to {delivery.target} was not sent to {self.peer} within the deadline; nothing was run.",
                outcome=Outcome.NOT_STARTED,
            )
        delivery.fail(error)

    def expire_due(self, now: float) -> None:
        """Time out the requests whose deadline has passed, and set the timer for the next one."""
        deadlines = {id: call.deadline for id, call in self.calls.items() if call.deadline is not None}
        self._earliest_deadline = min((deadline for deadline in deadlines.values() if deadline > now), default=math.inf)
        if self._earliest_deadline < math.inf:
            self._set_timer(self._earliest_deadline)
        self._fail_each([id for id, deadline in deadlines.items() if deadline <= now], self.expire)

    def lose_taken(self, reason: str) -> None:
        """The stream has broken: fail the requests that it had taken, which may have run.

        Unsent requests stay queued, with one exception. Say call A to a grain was sent and will be retried, and call B
        to the same grain is still queued. B would overtake the retry. So B fails too, as never sent, and the caller's
        side retries both in their order.
        """
        self._requeue_system_messages()
        lost = [call for id, call in self.calls.items() if id <= self.taken_id and not call.is_system]  # already sent
        for delivery in lost:
            del self.calls[delivery.request_id]
        overtaking = self._requests_that_would_overtake(lost)  # the calls like B
        self._remove_unsent(overtaking)
        self._fail_in_order(lost, overtaking, reason)

    def _requeue_system_messages(self) -> None:
        """Return the system messages that were sent, but not acknowledged, to the front of the queue."""
        queued = {delivery.request_id for delivery in self.queue}
        unacknowledged = [call for id, call in self.calls.items() if call.is_system and id not in queued]
        self._set_queue(unacknowledged + self.queue)

    def _remove_unsent(self, requests: list[Delivery]) -> None:
        """Remove requests from the queue and the wait queue without failing them, and refill the freed space."""
        for delivery in requests:
            self.cancel(delivery.request_id)
        self._drop_ended_requests()
        if self._line is not None:
            self._line.keep_only(lambda entry: entry.request_id in self.calls)
            self._admit()

    def _fail_in_order(self, sent: list[Delivery], unsent: list[Delivery], reason: str) -> None:
        """Fail requests after a lost connection: the `sent` ones may have run, and the `unsent` ones have not.

        The requests to a grain that is in both lists fail now, oldest first, so that their retries keep that order and
        no new call gets between them. The others may fail over several event-loop iterations.
        """
        ordered_grains = set(map(_grain_of, unsent))
        broken = f"The connection to {self.peer} was lost"

        def lose(delivery: Delivery) -> None:
            delivery.fail(ConnectionLostError(f"{broken} while {delivery.target} had the request: {reason}"))

        for delivery in sent:
            if _grain_of(delivery) in ordered_grains:
                lose(delivery)
        for delivery in unsent:
            delivery.fail(UnreachableError(f"{broken}: {reason}. The request to {delivery.target} never left."))
        self._fail_each([call for call in sent if _grain_of(call) not in ordered_grains], lose)

    def _requests_that_would_overtake(self, lost: list[Delivery]) -> list[Delivery]:
        """The unsent requests to grains for which one of the `lost` requests will be retried.

        Keeping their order means failing them all in one event-loop iteration. Above `RETURNED_MAX` that would block
        the loop until the lease expires, so none is returned, and they may overtake the retries.
        """
        retried_grains = {
            _grain_of(pending) for pending in lost if pending.call is not None and pending.call.repeatable
        } - {None}
        if not retried_grains:
            return []
        unsent = [pending for pending in self.calls.values() if _grain_of(pending) in retried_grains]
        grains = set(map(_grain_of, unsent))
        failure_count = len(unsent) + sum(_grain_of(pending) in grains for pending in lost)
        return unsent if failure_count <= RETURNED_MAX else []

    def fail_waiting(self, error_of: Callable[[str], DbgrainsError]) -> None:
        """Fail the requests that have not been sent, each with `error_of(target)`. Other messages stay queued."""
        waiting = [call for id, call in self.calls.items() if id > self.taken_id and not call.is_system]
        for delivery in waiting:
            self.cancel(delivery.request_id)
        self._clear_line()
        self._drop_ended_requests()
        self._fail_each(waiting, lambda delivery: delivery.fail(error_of(delivery.target)))

    async def wait_for_failures(self) -> None:
        """Wait until every failed request has its error. Before that, a new stream could overtake their retries."""
        while self._failing:
            await asyncio.wait(self._failing)

    def _fail_each[T](self, requests: Sequence[T], fail: Callable[[T], None]) -> None:
        """Call `fail` for each request in order, over several event-loop iterations if there are many."""
        # `map` is lazy: each step of `work` fails one request, and `spread` continues where this loop stops.
        work: Iterator[None] = map(fail, requests)
        for _ in islice(work, None if self._slices is None else FAILED_INLINE_MAX):
            pass
        if self._slices is not None and len(requests) > FAILED_INLINE_MAX:
            ended = self._slices.spread(work)
            self._failing.add(ended)
            ended.add_done_callback(self._failing.discard)

    def drain(self) -> list[Delivery]:
        """Remove everything permanently. Returns the sends, to become dead letters."""
        self._clear_line()
        self._drop_ended_requests()
        sends = [delivery for delivery in self.queue if not delivery.is_system]
        self._set_queue([])
        self.calls.clear()
        return sends


class _Sends:
    """Tracks the messages that get no response, for receipts."""

    count = 0
    before_receipt = 0
    """The value of `count` when the last receipt was requested."""
    are_closed = False


class _Overflow(NamedTuple):
    """A request in the wait queue. Its `Delivery` is in `SendQueue.calls`."""

    request_id: int
    message: object
    """The message if it must be encoded again, otherwise None."""


def _grain_of(delivery: Delivery) -> tuple[str, str] | None:
    return None if delivery.call is None else delivery.call.grain


def take_rows[Row: tuple[Any, ...]](
    queue: list[Row], count_max: int, bytes_max: int, payload_at: int
) -> tuple[list[Row], int]:
    """Remove the first rows within both limits, but at least one. Returns them and the size of their payloads."""
    taken = queue[:count_max]
    size = sum(map(len, map(itemgetter(payload_at), taken)))
    while size > bytes_max and len(taken) > 1:
        size -= len(taken.pop()[payload_at])
    del queue[: len(taken)]
    return taken, size


def check_names(target: str, headers: Headers | None) -> None:
    """Raise MessageError unless the target and headers are strings that encode as UTF-8, and within the limits."""
    try:
        target.encode()
        if not headers:
            return
        size = len("".join([*headers, *headers.values()]).encode())
    except (AttributeError, TypeError, UnicodeEncodeError) as error:
        raise SerializationError(
            f"A name or header of a message to {target!a:.200} is not a valid string: {error}"
        ) from None
    if size > HEADER_BYTES_MAX or len(headers) > HEADERS_MAX:
        raise MessageTooLargeError(
            f"The headers of a message to {target!r:.200} are too large: {len(headers)} headers, {size} bytes; "
            f"the limit is {HEADERS_MAX} headers and {HEADER_BYTES_MAX} bytes."
        )


class _IgnoreReply(ReplyTo):
    """The reply target of system messages and receipts. If the peer is lost, `watch` notifies the watchers."""

    __slots__ = ()

    def reply(self, message: object, headers: Headers | None = None) -> None:
        pass

    def fail(self, error: DbgrainsError) -> None:
        pass


_IGNORE_REPLY: Final = _IgnoreReply()


def no_writer() -> None:
    """`SendQueue.wake` without a link. The next link checks the queue when it starts."""
