"""Buffers the one-way calls of grains, so that an unavailable receiver does not block the caller's turn.

A one-way call, or a publish that does not wait for subscribers, needs no response. Its caller waits only while that is
useful:

    the receiver accepts the call soon       the caller continues then, or gets the error
    it is full, but responsive               backpressure: the caller waits
    the same, and the caller is full too     the call is buffered, unless the receiver's backlog is much longer
    it has no location, or is unresponsive   the call is buffered, and the caller continues
    the buffer is full                       the caller waits for its own call, until its deadline

The third row prevents a deadlock between full grains that call each other in a cycle: the grain with the longest wait
queue always continues. A grain also continues if one-way calls are waiting for it to activate or
deactivate.

A full receiver is as silent as a crashed one. To tell them apart, a receiver that does not accept a call soon gets
probes, which bypass its mailbox. The response proves that it is alive, and reports the length of its wait queue. A
probe also lists the callers whose calls are buffered. They would never see a rejection, so the receiver accepts their
calls even when it is full.

A buffered call that times out becomes a dead letter, with a warning. A leaving member waits for its buffered calls,
within its shutdown timeout. A grain delays its deactivation for its own buffered calls, so that the calls of its next
activation cannot overtake them.
"""

import asyncio
from collections import Counter
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from math import inf
from typing import Final, NamedTuple
from zlib import crc32

from dbgrains.actor.mailbox.backpressure import held_bytes
from dbgrains.concurrency.tasks import TaskSet, settle
from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.activation.delivery import Activate
from dbgrains.core.grains.method import CallMessage, SharedCall
from dbgrains.core.messaging.location_cache import target_name
from dbgrains.errors import DbgrainsError, RequestCancelledError, RequestError
from dbgrains.errors.failure_text import summary_of
from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import IN_LINE_HEADER, ONEWAY_CALLER_HEADER, PROBE_HEADER, RESENT_HEADER
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.messaging.client import MessagingClient

CHECK_INTERVAL_S: Final = 0.01
"""Interval between checks of the waiting callers."""

CHECK_INTERVAL_PER_CALLER_S: Final = 20e-6
"""With many waiting callers, the interval grows by this much per caller, to limit the CPU cost."""

UNRESPONSIVE_AFTER_S: Final = 0.25
"""A caller's wait for a silent receiver: longer than an activation takes, and much shorter than a failover."""

PROBE_INTERVAL_S: Final = 0.1
"""The delay before the first probe, and between probes."""

TIME_LEFT_MIN_S: Final = 1.0
"""A call is not buffered in its last second, or in the second half of a shorter timeout. Its caller gets the error."""

UNRESPONSIVE_BYTES_MAX: Final = 512 * 1024
"""The buffer limit for an unresponsive receiver. It may only be behind a slow connection, where more data would delay
its probes and time out.
"""

PROBE_CALLERS_MAX: Final = 1_000
"""Limit for the callers that a probe lists. More would exceed the header limit."""

type _Grain = tuple[str, str]

type _Outcome = tuple[object, Exception | None]

log = get_logger(__name__)


def mark_of(caller: GrainCell) -> str:
    """A short hash of a grain's identity, for one-way calls and probes. A collision only gets a call accepted early."""
    return f"{crc32(caller.identity.encode()):x}"


class OnewayCall(NamedTuple):
    """A one-way call or a publish, and the grain that makes it."""

    caller: GrainCell
    receiver: _Grain
    message: object
    made_at: float
    """In the event loop's time."""
    timeout_s: float


@dataclass(slots=True)
class _Receiver:
    """A grain that is being probed because calls are waiting for it."""

    count: int = 0
    """The number of messages in its buffered calls."""
    size_bytes: int = 0
    callers: Counter[str] = field(default_factory=Counter)
    """The buffered calls, counted by `mark_of` their callers."""
    responded_at: float = -inf
    queue_length: float = inf
    """The length of its wait queue at `responded_at`. Infinite if it was not reported."""


class StoreAndForward:
    """Keeps an unavailable receiver from blocking the grains that send it one-way calls. A caller normally waits until
    its call is accepted. If that takes too long, the call is *buffered*: it continues in a background task, and the
    caller moves on. But a receiver that responds to *probes* is merely full, so its callers wait, as backpressure.
    """

    def __init__(self, system: ActorSystem, requests: MessagingClient, count_max: int) -> None:
        """`count_max` limits the buffered messages per receiver."""
        self._system = system
        self._requests = requests
        self._count_max = count_max
        self._receivers: dict[_Grain, _Receiver] = {}
        self._slow_receivers: set[_Grain] = set()
        """Receivers with a caller that had waited for `PROBE_INTERVAL_S` at the last check."""
        self._probes = TaskSet(log)
        self._tasks = TaskSet(log)
        self.buffered: dict[asyncio.Task[_Outcome], str] = {}
        """The buffered calls of this member's grains, with their receivers' kinds."""
        self._buffered_by: dict[_Grain, Counter[_Grain]] = {}
        """The number of buffered calls, by caller and receiver."""
        self._waiting: dict[asyncio.Future[None], OnewayCall] = {}
        """Calls whose callers are waiting, oldest first. They share a timer, which costs as much as a call."""
        self._is_check_scheduled = False

    def holds_back(self, caller: _Grain) -> bool:
        """True if `caller` should not deactivate yet, because its next activation's calls would overtake buffered ones.

        Calls to grains that have buffered calls of their own are ignored: those grains may be waiting for `caller` to
        deactivate.
        """
        return caller in self._buffered_by and any(
            receiver not in self._buffered_by for receiver in self._buffered_by[caller]
        )

    async def send(self, oneway: OnewayCall, call: Coroutine[object, None, object]) -> object:
        """Run `call`, which sends `oneway`. Returns its response, or None if it was buffered."""
        name = oneway.receiver
        # If earlier calls to this receiver are buffered, waiting for it again is only useful as backpressure.
        has_buffered_calls = name in self._receivers and self._receivers[name].count > 0
        buffers_immediately = has_buffered_calls and not self._has_backpressure(oneway)
        task = self._start(name, call)
        try:
            if buffers_immediately:
                await asyncio.sleep(0)  # a turn that makes thousands of calls must not block the event loop
            else:
                await self._wait(oneway, task)  # until the call ends, or `_check_waiting` decides to buffer it
            while not task.done() and not self._can_buffer(oneway):  # other callers may have filled the buffer
                await self._wait(oneway, task)
        except asyncio.CancelledError:
            task.cancel()
            raise
        if not task.done():
            self._buffer(name, mark_of(oneway.caller), oneway.message, task)
            self._track(oneway, task)
            return None
        response, error = task.result()
        if error is not None:
            raise error
        return response

    def store(self, name: _Grain, message: object, call: Coroutine[object, None, object]) -> None:
        """Buffer a call without a caller: its receiver accepted it, and was deactivated before running it."""
        self._buffer(name, "", message, self._start(name, call))

    def has_no_caller(self, name: _Grain, headers: Headers) -> bool:
        """True if the call with these headers is buffered, or its caller has another buffered call to this receiver."""
        receiver = self._receivers.get(name)
        return RESENT_HEADER in headers or (
            receiver is not None and headers.get(ONEWAY_CALLER_HEADER) in receiver.callers
        )

    def _start(self, name: _Grain, call: Coroutine[object, None, object]) -> asyncio.Task[_Outcome]:
        return self._tasks.begin(_outcome_of(call), f"dbgrains one-way call to {name[0]}")

    # --- callers that wait --------------------------------------------------------------------------------

    def _wait(self, oneway: OnewayCall, task: asyncio.Task[_Outcome]) -> asyncio.Future[None]:
        """A future that resolves when the receiver responds, or when the call should be buffered."""
        loop = self._system.loop
        waiting: asyncio.Future[None] = loop.create_future()
        self._waiting[waiting] = oneway
        waiting.add_done_callback(self._waiting.pop)
        task.add_done_callback(lambda _: settle(waiting))
        if not self._is_check_scheduled:
            self._is_check_scheduled = True
            loop.call_later(CHECK_INTERVAL_S, self._check_waiting)
        return waiting

    def _check_waiting(self) -> None:
        """Wake the waiting callers whose calls should now be buffered, and probe the receivers that are slow."""
        now = self._system.loop.time()
        self._slow_receivers.clear()
        for waiting, oneway in list(self._waiting.items()):
            waited_s = now - oneway.made_at
            if self._should_buffer(oneway, waited_s):
                settle(waiting)  # `send` then buffers the call
            elif waited_s >= PROBE_INTERVAL_S:
                self._slow_receivers.add(oneway.receiver)  # the probes continue while it is in this set
                self._start_probing(oneway.receiver)
        self._is_check_scheduled = bool(self._waiting)
        if self._is_check_scheduled:  # with many waiting callers, check less often, to limit the CPU cost
            interval_s = max(CHECK_INTERVAL_S, CHECK_INTERVAL_PER_CALLER_S * len(self._waiting))
            self._system.loop.call_later(interval_s, self._check_waiting)

    def _should_buffer(self, oneway: OnewayCall, waited_s: float) -> bool:
        """True if a caller that has waited for `waited_s` should continue without an acknowledgement."""
        name = oneway.receiver
        # Only a response to a probe, or a long silence, shows whether the receiver is full or has crashed.
        is_cause_known = waited_s >= UNRESPONSIVE_AFTER_S or self._is_responsive(name)
        may_continue = (is_cause_known and not self._has_backpressure(oneway)) or self._requests._is_backing_off(*name)
        # A call that is about to time out stays with its caller, which then gets the error.
        has_time = waited_s < max(oneway.timeout_s - TIME_LEFT_MIN_S, oneway.timeout_s / 2)
        return may_continue and has_time and self._can_buffer(oneway)

    def _has_backpressure(self, oneway: OnewayCall) -> bool:
        """True if the caller must wait for a receiver that is full but responsive."""
        if not self._is_responsive(oneway.receiver) or _has_parked_one_way_calls(oneway.caller):
            return False
        caller, receiver = oneway.caller, self._receivers[oneway.receiver]
        if not caller.is_full or not isinstance(oneway.message, CallMessage):
            return True
        # Both are full, and may be calling each other. To prevent a deadlock, the caller only waits for a receiver
        # whose backlog exceeds its own by a whole buffer.
        receiver_backlog = receiver.queue_length + receiver.count
        return receiver_backlog >= caller.in_line + self._count_max

    def _can_buffer(self, oneway: OnewayCall) -> bool:
        name = oneway.receiver
        receiver = self._receivers.get(name)
        if receiver is None or _has_parked_one_way_calls(oneway.caller):
            return True
        is_small = receiver.size_bytes < UNRESPONSIVE_BYTES_MAX
        return receiver.count < self._count_max and (
            is_small or self._is_responsive(name) or self._requests._is_backing_off(*name)
        )

    # --- probes -------------------------------------------------------------------------------------------

    def _is_responsive(self, name: _Grain) -> bool:
        receiver = self._receivers.get(name)
        return receiver is not None and self._system.loop.time() < receiver.responded_at + UNRESPONSIVE_AFTER_S

    def _start_probing(self, name: _Grain) -> _Receiver:
        receiver = self._receivers.get(name)
        if receiver is None:
            receiver = self._receivers[name] = _Receiver()
            self._probes.spawn(self._probe(name, receiver), f"dbgrains probe of {name[0]}")
        return receiver

    async def _probe(self, name: _Grain, receiver: _Receiver) -> None:
        """Probe a receiver for as long as calls are waiting for it."""
        kind, identity = name
        try:
            while name in self._slow_receivers or receiver.callers:
                headers = {PROBE_HEADER: " ".join(islice(receiver.callers, PROBE_CALLERS_MAX))}
                with suppress(DbgrainsError):
                    probe = self._requests._begin_request(identity, kind, Activate(), None, headers)
                    await probe.response()
                    in_line = (probe.headers or {}).get(IN_LINE_HEADER, "")
                    receiver.queue_length = float(in_line) if in_line.isdecimal() else inf
                    receiver.responded_at = self._system.loop.time()
                await asyncio.sleep(PROBE_INTERVAL_S)
        finally:
            del self._receivers[name]

    # --- buffered calls -----------------------------------------------------------------------------------

    def _buffer(self, name: _Grain, mark: str, message: object, task: asyncio.Task[_Outcome]) -> None:
        receiver = self._start_probing(name)
        count, size_bytes = _size_of(message)
        receiver.count += count
        receiver.size_bytes += size_bytes
        receiver.callers[mark] += 1

        def ended(_: object) -> None:
            receiver.count -= count
            receiver.size_bytes -= size_bytes
            receiver.callers[mark] -= 1
            if not receiver.callers[mark]:
                del receiver.callers[mark]
            error = RequestCancelledError("its member has left") if task.cancelled() else task.result()[1]
            if error is not None:
                self._dead_letter(name, message, error)

        task.add_done_callback(ended)

    def _track(self, oneway: OnewayCall, task: asyncio.Task[_Outcome]) -> None:
        """Record a buffered call until it ends, so that its caller's deactivation and a shutdown can wait for it."""
        receiver_kind, _ = oneway.receiver
        self.buffered[task] = receiver_kind
        caller = (oneway.caller.kind, oneway.caller.identity)
        self._buffered_by.setdefault(caller, Counter())[oneway.receiver] += 1
        task.add_done_callback(partial(self._untrack, caller, oneway.receiver))

    def _untrack(self, caller: _Grain, receiver: _Grain, task: asyncio.Task[_Outcome]) -> None:
        del self.buffered[task]
        counts = self._buffered_by[caller]
        counts[receiver] -= 1
        if not counts[receiver]:
            del counts[receiver]
        if not counts:
            del self._buffered_by[caller]

    def _dead_letter(self, name: _Grain, message: object, error: Exception) -> None:
        if not isinstance(error, DbgrainsError):
            error = RequestError(summary_of(error))
        about = {"identity": name[1], "error": str(error)}
        self._system.summary.warning(
            "call failed after its caller went on", about, kind=name[0], type=type(error).__name__,
            help="a buffered one-way call has failed, and was sent to dead letters",
        )  # fmt: skip
        self._system.dead_letters.add(self._system.pid_of(target_name(*name)), message, error=error)

    async def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the buffered calls, and cancel the rest."""
        await self._tasks.idle(timeout_s)
        await self._tasks.close()
        await self._probes.close()


def _has_parked_one_way_calls(caller: GrainCell) -> bool:
    """True if the grain is activating or deactivating, and other grains' one-way calls are waiting for that."""
    pending = caller.hosted.pending.get(caller.identity)
    return pending is not None and any(ONEWAY_CALLER_HEADER in (headers or ()) for _, _, headers, _ in pending.parked)


def _size_of(message: object) -> tuple[int, int]:
    """The number of messages in a call (a publish may have many), and their approximate size in bytes."""
    if isinstance(message, SharedCall):
        with suppress(DbgrainsError):  # the call itself reports this if it must be serialized
            return 1, len(message.method.payload_of(message))
    room: tuple[int, int] = getattr(message, "__dbgrains_room__", (1, held_bytes(message)))
    return room


async def _outcome_of(call: Coroutine[object, None, object]) -> _Outcome:
    """Capture the call's error instead of raising it, because its caller may have continued."""
    try:
        return await call, None
    except Exception as error:  # noqa: BLE001
        return None, error
