"""Outbox: the messages that wait for one peer, and the requests that wait for its answers.

An outbox outlives the stream. Without a stream, messages queue in it in order; the writer of a stream (`link`) takes as
many as fit into a frame. It is bounded by count and bytes. While it is full, requests stand in a waiting line, and
other messages are refused. Start with `Outbox.request` and `Outbox.take`.

A request that a stream has taken may run; one that still waits has certainly not started. Ids only grow and are taken
in order, so `taken_id` alone separates the two. System messages don't count for it, because they go past the waiting
line. Each request ends exactly once: by its answer, its deadline, its caller, the end of the stream that took it, or
the end of the peer.

Requests have no timers of their own for their deadlines. `sweep` looks through them, and only once the earliest
deadline has passed. `on_deadline` is told when a request with a deadline comes and no sweep is due. A call to a grain
also watches its deadline itself, and calls `expire`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeVar

from dbgrains.actor.fence import refusal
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
from dbgrains.remote.frame import Delivery, Extras
from dbgrains.remote.serializer import Encoder, Serializers, split_wire_type, too_large

HEADER_BYTES_MAX: Final = 16 * 1024
HEADERS_MAX: Final = 64

ENCODED_TWICE_BYTES: Final = 4096
"""Larger messages that can't change are encoded a second time when they leave the waiting line. So five hundred calls
with the same 3 MB don't keep five hundred copies meanwhile."""

FAILED_AT_ONCE: Final = 256
"""Requests that fail in one step when a connection is lost. Their errors take some 10 µs each."""

GIVEN_BACK_MAX: Final = 10_000
"""Requests that go back to their router in one step, to keep their order. More would block the event loop until the
lease lapses. So if there are more, the waiting ones stay in the outbox, and may overtake those that are sent again."""

_NOBODY: Final = "$nobody"
"""A target that no process has. Peers of all versions answer a request to it with an error, and do nothing else."""


class Outbox:
    """The messages to one peer on one lane."""

    def __init__(
        self,
        peer: str,
        serializers: Serializers,
        *,
        count_max: int,
        bytes_max: int,
        on_deadline: Callable[[Outbox], None],
        new_id: Callable[[], int],
        lines: WaitingLines | None = None,
        slices: Slices | None = None,
    ) -> None:
        """`new_id` returns growing numbers, never one twice, so that a late cancel can't hit another request. Without
        `lines` a full outbox refuses requests at once. Without `slices` thousands of requests fail in one step."""
        self._slices = slices
        self._failing: set[asyncio.Future[None]] = set()
        """Futures of `_do_in_steps`: each is done when all its requests have got their errors."""
        self.peer = peer
        self.wake: Callable[[], None] = no_writer
        """Called when a message is queued behind exactly `wake_at` others, or when more than `wake_bytes` wait. The
        stream that empties this outbox sets all three."""
        self.wake_at = 0
        self.wake_bytes = 0
        self._encode: Encoder = serializers.encode
        self._codecs = serializers.codecs
        self._message_bytes_max = serializers.message_bytes_max
        self._identity = serializers.identity
        self._count_max = count_max
        """Messages from which on this outbox is full. 0 while requests stand in line, so that none goes past them."""
        self._count_limit = count_max
        self._line: WaitingLine[_InLine] | None = None
        if lines is not None:
            self._line = WaitingLine(lines, self._refuse, self._describe)
        self._queued_until = math.inf
        """The id of the last request in the queue while others stand in line; they have larger ids."""
        self._bytes_max = bytes_max
        self._on_deadline = on_deadline
        self.queue: list[Delivery] = []
        """The waiting messages. Read only: `take` removes them."""
        self.bytes_waiting = 0
        self.calls: dict[int, Delivery] = {}
        """The unanswered requests, by id. The code that ends a request removes it from here first, so it ends only
        once."""
        self._last_id = 0
        self._sends = self._sends_before_receipt = 0
        self._takes_sends = True
        self._new_id = new_id
        self.taken_id = 0
        """The id of the last request that a stream has taken."""
        self._withdrawn = 0
        self._earliest = math.inf
        self._is_swept = False

    def __len__(self) -> int:
        return len(self.queue)

    def request(
        self,
        target: str,
        message: object,
        call: ReplyTo,
        deadline: float | None,
        headers: Headers | None = None,
    ) -> int:
        """Queue a request and return its id; 0 if it failed at once, which `call` was told.

        The caller has checked `target` with `check_names`. Message and headers are checked here.
        """
        try:  # the same as Serializers.encode, without the cost of a call
            wire, encode = self._codecs[message.__class__]
            payload = encode(message)
        except Exception:  # noqa: BLE001  Serializers.encode raises it with a clear text
            wire, payload = "", None
        if payload is None or len(payload) > self._message_bytes_max or headers:
            try:
                if payload is None or len(payload) > self._message_bytes_max:
                    wire, payload = self._encode(message)
                check_names(target, headers)
            except MessageError as error:
                call.fail(error)
                return 0
        size = self.bytes_waiting + len(payload)
        queue = self.queue
        waiting = len(queue)
        if waiting >= self._count_max or size > self._bytes_max:
            return self._stand_in_line(target, message, wire, payload, call, deadline, headers)
        request_id = self._new_id()
        extras = (headers, None, False) if headers is not None else None
        delivery = (request_id, target, wire, payload, deadline, extras, call)
        self.calls[request_id] = delivery
        self._last_id = request_id
        queue.append(delivery)
        self.bytes_waiting = size
        if deadline is not None:
            self._note_deadline(deadline)
        if waiting == self.wake_at or size > self.wake_bytes:
            self.wake()
        return request_id

    def send(self, target: str, message: object, sender: PID | None, headers: Headers | None) -> None:
        """Queue a message that gets no answer. Raises MessageError, OverloadedError or UnreachableError."""
        wire, payload = self._encode(message)
        check_names(target, headers)
        if sender is not None:
            sender = self._identity.outside(sender)
            check_names(f"{sender.address}{sender.id}{sender.member_id}", None)
        if len(self.queue) >= self._count_max or self.bytes_waiting + len(payload) > self._bytes_max:
            raise self.full()
        if not self._takes_sends:
            raise UnreachableError(f"{self.peer} or this process is leaving. The message to {target} never left.")
        extras = (headers, sender, False) if headers is not None or sender is not None else None
        self.queue.append((0, target, wire, payload, None, extras, None))
        self.bytes_waiting += len(payload)
        self._sends += 1
        self.wake()

    def send_system(self, target: str, message: object) -> None:
        """Queue a system message. Raises MessageError or OverloadedError.

        The peer acknowledges it. If the stream breaks first, the message is sent again on the next one. So it arrives
        at least once, or the peer is given up.
        """
        wire, payload = self._encode(message)
        check_names(target, None)
        if len(self.queue) >= self._count_limit:
            raise self.full()
        request_id = self._new_id()
        delivery = (request_id, target, wire, payload, None, _SYSTEM, _ACKNOWLEDGED)
        self.calls[request_id] = delivery
        self._last_id = request_id
        self.queue.append(delivery)
        self.bytes_waiting += len(payload)
        self.wake()

    @property
    def has_system_messages(self) -> bool:
        return any(delivery[5] is _SYSTEM for delivery in self.queue)

    @property
    def has_had_sends(self) -> bool:
        return self._sends > 0

    def ask_for_receipt(self) -> None:
        """Queue a request behind the sends, if there were any. Its answer shows that the peer has read them."""
        if self.has_had_sends:
            self._sends_before_receipt = self._sends
            self.request(_NOBODY, None, _ACKNOWLEDGED, None)

    @property
    def awaits_receipt(self) -> bool:
        """True if a receipt was asked for, and has not come."""
        return any(delivery[1] == _NOBODY for delivery in self.calls.values())

    def end_sends(self) -> None:
        """Refuse further sends, because one of the two ends leaves, and ask for a receipt for the earlier ones."""
        if self._takes_sends:
            self._takes_sends = False
            if self._sends > self._sends_before_receipt:
                self.ask_for_receipt()

    def fit(self, message_bytes_max: int, encode: Encoder) -> list[Delivery]:
        """Set the largest message that the peer accepts, and the encoder that checks it.

        Waiting messages that are larger are removed: requests fail, and sends are returned.
        """
        self._message_bytes_max, self._encode = message_bytes_max, encode

        def error_of(delivery: Delivery) -> DbgrainsError | None:
            _, _, wire, payload, _, _, _ = delivery
            if len(payload) <= message_bytes_max:
                return None
            return too_large(split_wire_type(wire)[1], len(payload), message_bytes_max)

        return [] if self.bytes_waiting <= message_bytes_max else self._take_out(error_of)

    def fence(self) -> list[Delivery]:
        """Remove the messages of activations that may not act any more: requests fail, and sends are returned."""
        return self._take_out(lambda delivery: None if delivery[5] is None else refusal(delivery[5][0]))

    def _take_out(self, error_of: Callable[[Delivery], DbgrainsError | None]) -> list[Delivery]:
        """Remove the waiting messages for which `error_of` returns an error: requests fail with it, and sends are
        returned.
        """
        self._drop_withdrawn()
        waiting, self.queue = self.queue, []
        refused = []
        for delivery in waiting:
            error = error_of(delivery)
            if error is None:
                self.queue.append(delivery)
            else:
                refused.append((delivery, error))
        self.bytes_waiting = sum(len(delivery[3]) for delivery in self.queue)
        for delivery, _ in refused:
            self.calls.pop(delivery[0], None)
        if not self._count_max:
            self._admit()
        for delivery, error in refused:
            fail(delivery, error)
        return [delivery for delivery, _ in refused if not delivery[0]]

    def take(self, count_max: int, bytes_max: int) -> list[Delivery]:
        """Remove and return the messages for the next frame. From here on, its requests may have run."""
        queue = self.queue
        if len(queue) <= count_max and self.bytes_waiting <= bytes_max:
            taken, self.queue = queue, []
            self.bytes_waiting = 0
        else:
            taken, size = take_rows(queue, count_max, bytes_max, 3)
            self.bytes_waiting -= size
        if self._withdrawn:
            kept = [delivery for delivery in taken if not delivery[0] or delivery[0] in self.calls]
            self._withdrawn -= len(taken) - len(kept)
            taken = kept
        for delivery in reversed(taken):
            if delivery[0] and delivery[5] is not _SYSTEM:
                self.taken_id = delivery[0]
                break
        if not self._count_max:
            self._admit()
        return taken

    # --- the waiting line ---------------------------------------------------------------------------------

    def _stand_in_line(
        self,
        target: str,
        message: object,
        wire: str,
        payload: bytes,
        call: ReplyTo,
        deadline: float | None,
        headers: Headers | None,
    ) -> int:
        """Let a request wait for room and return its id; 0 if it was refused."""
        if self._line is None:
            call.fail(self.full())
            return 0
        if self._count_max:
            self._count_max = 0
            self._queued_until = self._last_id
        if len(payload) > ENCODED_TWICE_BYTES and getattr(message, "never_changes", False):
            payload = b""
        else:
            message = None
        self._last_id = request_id = self._new_id()
        extras = (headers, None, False) if headers is not None else None
        delivery = (request_id, target, wire, payload, deadline, extras, call)
        self.calls[request_id] = delivery
        if deadline is not None:
            self._note_deadline(deadline)
        self._line.add(_InLine(request_id, message), until=deadline, size=len(payload))
        self._admit()  # a single message may be larger than all that may wait
        self.wake()
        return request_id if request_id in self.calls else 0

    def _admit(self) -> None:
        """Let requests that stand in line into the queue while that is not full."""
        line = self._line
        assert line is not None
        while len(self.queue) < self._count_limit and self.bytes_waiting < self._bytes_max:
            place = line.next()
            if place is None:
                self._end_line()
                return
            delivery = self.calls.get(place.request_id)
            if delivery is None:
                continue  # its caller has given up
            request_id, target, wire, payload, deadline, extras, call = delivery
            error: DbgrainsError | None = None if extras is None else refusal(extras[0])
            try:
                if place.message is not None:
                    wire, payload = self._encode(place.message)
                elif len(payload) > self._message_bytes_max:  # the peer was not connected before, and takes less
                    error = too_large(split_wire_type(wire)[1], len(payload), self._message_bytes_max)
            except MessageError as too_late:
                error = too_late
            if error is not None:
                del self.calls[request_id]
                fail(delivery, error)
                continue
            delivery = (request_id, target, wire, payload, deadline, extras, call)
            self.calls[request_id] = delivery
            self.queue.append(delivery)
            self.bytes_waiting += len(payload)
            self._queued_until = request_id

    def _end_line(self) -> None:
        """Go on without a line; requests that stand in it have ended."""
        while self._line:
            self._line.next()
        self._count_max = self._count_limit
        self._queued_until = math.inf

    def _refuse(self, place: _InLine, error: OverloadedError) -> None:
        delivery = self.calls.pop(place.request_id, None)
        if delivery is not None:
            fail(delivery, error)

    def _describe(self) -> FullQueue:
        return FullQueue(f"the outbox to {self.peer}", f"{len(self.queue)} messages, {self.bytes_waiting} bytes")

    # --- the end of requests ------------------------------------------------------------------------------

    def cancel(self, request_id: int) -> bool:
        """Drop a request whose caller gave up. Returns True if the peer should be told."""
        if self.calls.pop(request_id, None) is None:
            return False
        if request_id <= self.taken_id:
            return True
        self._withdrawn += request_id <= self._queued_until
        return False

    def _note_deadline(self, deadline: float) -> None:
        self._earliest = min(self._earliest, deadline)
        if not self._is_swept:
            self._is_swept = True
            self._on_deadline(self)

    def sweep(self, now: float) -> bool:
        """Fail the requests whose deadline has passed. Returns False if no deadline is left to sweep for."""
        if self._earliest <= now:
            self._expire_all(now)
        self._is_swept = self._earliest < math.inf and bool(self.calls)
        return self._is_swept

    def _expire_all(self, now: float) -> None:
        expired: list[int] = []
        self._earliest = math.inf
        for request_id, delivery in self.calls.items():
            deadline = delivery[4]
            if deadline is None:
                continue
            if deadline <= now:
                expired.append(request_id)
            elif deadline < self._earliest:
                self._earliest = deadline

        def work() -> Iterator[None]:
            for request_id in expired:
                self.expire(request_id)
                yield

        self._do_in_steps(work(), len(expired))

    def expire(self, request_id: int) -> None:
        """Fail a request whose deadline has passed. Does nothing if it has ended already."""
        delivery = self.calls.pop(request_id, None)
        if delivery is None:
            return
        waiting = request_id > self.taken_id
        self._withdrawn += waiting and request_id <= self._queued_until
        fail(
            delivery,
            RequestTimeoutError(
                f"The request to {delivery[1]} could not leave for {self.peer} within the deadline; nothing was run."
                if waiting
                else f"No answer from {delivery[1]} at {self.peer} within the deadline.",
                outcome=Outcome.NOT_STARTED if waiting else None,
            ),
        )

    def lose_taken(self, reason: str) -> None:
        """Fail the requests that a broken stream had taken: they may have run.

        Waiting requests stay, unless they would overtake one that is sent again: those go back to their router too.
        System messages without acknowledgement go back to the front, since they must arrive, and in order.
        """
        queued = {delivery[0] for delivery in self.queue}
        again = [delivery for known, delivery in self.calls.items() if delivery[5] is _SYSTEM and known not in queued]
        self.queue[:0] = again
        self.bytes_waiting += sum(len(delivery[3]) for delivery in again)
        lost = [one for known, one in self.calls.items() if known <= self.taken_id and one[5] is not _SYSTEM]
        for delivery in lost:
            del self.calls[delivery[0]]
        broken = f"The connection to {self.peer} was lost"

        def lost_error(target: str) -> DbgrainsError:
            return ConnectionLostError(f"{broken} while {target} had the request: {reason}")

        repeated = {_grain_of(one) for one in lost if one[6] is not None and one[6].repeatable} - {None}
        behind = [one for one in self.calls.values() if _grain_of(one) in repeated] if repeated else []
        grains = set(map(_grain_of, behind))  # their calls fail in one step, or new ones would come between them
        if len(behind) + sum(_grain_of(one) in grains for one in lost) > GIVEN_BACK_MAX:
            behind, grains = [], set()
        for delivery in behind:
            self.cancel(delivery[0])
        self._drop_withdrawn()
        if not self._count_max and self._line is not None:
            self._line.keep_only(lambda place: place.request_id in self.calls)
            self._admit()
        for delivery in lost:
            if _grain_of(delivery) in grains:
                fail(delivery, lost_error(delivery[1]))
        for delivery in behind:
            fail(delivery, UnreachableError(f"{broken}: {reason}. The request to {delivery[1]} never left."))
        self._fail_each([one for one in lost if _grain_of(one) not in grains], lost_error)

    def fail_waiting(self, error_of: Callable[[str], DbgrainsError]) -> None:
        """Fail the requests that have not left, each with the error for its target. Sends stay."""
        waiting = [
            delivery
            for known, delivery in self.calls.items()
            if known > self.taken_id and delivery[5] is not _SYSTEM
        ]  # fmt: skip
        for delivery in waiting:
            del self.calls[delivery[0]]
        self._end_line()
        self._withdrawn += len(waiting)
        self._drop_withdrawn()
        self._fail_each(waiting, error_of)

    async def failures_told(self) -> None:
        """Wait until all failed requests have got their errors. Only then can routers send them again in order."""
        while self._failing:
            await asyncio.wait(self._failing)

    def _fail_each(self, deliveries: Sequence[Delivery], error_of: Callable[[str], DbgrainsError]) -> None:
        """End requests with the error for their target, thousands of them in steps."""

        def work() -> Iterator[None]:
            for delivery in deliveries:
                fail(delivery, error_of(delivery[1]))
                yield

        self._do_in_steps(work(), len(deliveries))

    def _do_in_steps(self, work: Iterator[None], count: int) -> None:
        at_once = count if self._slices is None else FAILED_AT_ONCE
        for _ in islice(work, at_once):
            pass
        if self._slices is not None and count > at_once:
            ended = self._slices.spread(work)
            self._failing.add(ended)
            ended.add_done_callback(self._failing.discard)

    def drain(self) -> list[Delivery]:
        """Remove everything for good. Returns the sends, which will never leave."""
        self._end_line()
        self._drop_withdrawn()
        left = [delivery for delivery in self.queue if delivery[5] is not _SYSTEM]
        self.queue.clear()
        self.calls.clear()
        self.bytes_waiting = 0
        return left

    def caller_of(self, request_id: int) -> ReplyTo | None:
        """The waiting side of a request; None if the request has ended."""
        delivery = self.calls.get(request_id)
        return None if delivery is None else delivery[6]

    @property
    def activity(self) -> int:
        """A number that changes whenever a message is posted."""
        return self._last_id + self._sends

    @property
    def has_sends(self) -> bool:
        """True if a message waits that gets no answer, so that its sender would not hear of its loss."""
        return any(not delivery[0] for delivery in self.queue)

    def full(self) -> OverloadedError:
        return OverloadedError(
            f"The outbox to {self.peer} is full ({len(self.queue)} messages, {self.bytes_waiting} bytes); "
            f"nothing was sent.",
            is_final=True,
        )

    def _drop_withdrawn(self) -> None:
        if self._withdrawn:
            kept = [delivery for delivery in self.queue if not delivery[0] or delivery[0] in self.calls]
            self.queue = kept
            self.bytes_waiting = sum(len(delivery[3]) for delivery in kept)
            self._withdrawn = 0


class _InLine(NamedTuple):
    """A request that waits for room. Its delivery is in `Outbox.calls`."""

    request_id: int
    message: object
    """The message, if it is encoded when there is room; None if it is encoded already."""


def _grain_of(delivery: Delivery) -> tuple[str, str] | None:
    return None if delivery[6] is None else delivery[6].grain


def fail(delivery: Delivery, error: DbgrainsError) -> None:
    """End a request with an error. A send has no caller."""
    if delivery[6] is not None:
        delivery[6].fail(error)


Row = TypeVar("Row", bound=tuple[Any, ...])


def take_rows(queue: list[Row], count_max: int, bytes_max: int, payload_at: int) -> tuple[list[Row], int]:
    """Remove the first rows of `queue` within both limits, but at least one. Returns them and the size of their
    payloads.
    """
    taken = queue[:count_max]
    size = sum(map(len, map(itemgetter(payload_at), taken)))
    while size > bytes_max and len(taken) > 1:
        size -= len(taken.pop()[payload_at])
    del queue[: len(taken)]
    return taken, size


def check_names(target: str, headers: Headers | None) -> None:
    """Check that names and headers of a message are text that UTF-8 can carry, and not too large; MessageError
    otherwise.
    """
    try:
        target.encode()
        if not headers:
            return
        size = len("".join([*headers, *headers.values()]).encode())
    except (AttributeError, TypeError, UnicodeEncodeError) as error:
        raise SerializationError(
            f"A name or header of a message to {target!a:.200} is no valid text: {error}"
        ) from None
    if size > HEADER_BYTES_MAX or len(headers) > HEADERS_MAX:
        raise MessageTooLargeError(
            f"The headers of a message to {target!r:.200} are too large: {len(headers)} headers, {size} bytes; "
            f"at most {HEADERS_MAX} headers and {HEADER_BYTES_MAX} bytes travel."
        )


class _Acknowledged(ReplyTo):
    """The waiting side of system messages and receipts. It does nothing with the acknowledgement."""

    __slots__ = ()

    def reply(self, message: object, headers: Headers | None = None) -> None:
        """Ignore the acknowledgement."""

    def fail(self, error: DbgrainsError) -> None:
        """Ignore the error: the peer couldn't use the message, or is gone. Watchers are told of that by `watch`."""


_ACKNOWLEDGED: Final = _Acknowledged()

_SYSTEM: Final[Extras] = (None, None, True)


def no_writer() -> None:
    """Do nothing: no stream empties the outbox now, and the next one looks into it when it starts."""
