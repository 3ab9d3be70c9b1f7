"""StoreAndForward: one-way calls of grains that go on without their callers.

A one-way call, and a publish that waits for no subscriber, need no answer. So they hold the turn of the grain that
makes them only while that is of use:

    the receiver accepts the call soon        the caller goes on then, or gets the error
    it has no room, and shows life            the caller waits, so that it sends no faster than the receiver works
    the same, but the caller is full as well  the call is stored, unless the receiver is much further behind
    it has no place, or says nothing          the call is stored, and the caller goes on
    too many are stored, or too large ones    the caller waits for its own call, until the deadline of that

The third row lets full grains tell each other in a circle: the one with the longest waiting line always goes on.
So does a grain that starts or ends while such calls wait for it.

A receiver that doesn't accept a call soon gets probes, which don't pass through its mailbox. The answer to a probe is
its sign of life, and has the length of its waiting line. A probe names the callers whose calls are stored. These
callers would not hear of a refusal, so the receiver accepts their calls also without room.

A stored call that doesn't reach its receiver within its own time is a dead letter, and a warning. A member that leaves
waits for what is stored, as long as it may take to leave. Its grains wait for their own stored calls as for answers
that they owe, so that the calls of their next activations come later.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias
from zlib import crc32

from dbgrains.activation.delivery import GONE_ON_HEADER, IN_LINE_HEADER, Activate
from dbgrains.activation.one_way import SENT_ON_HEADER, TOLD_BY_HEADER
from dbgrains.actor.mailbox.backpressure import held_bytes
from dbgrains.errors import DbgrainsError, RequestCancelledError, RequestError
from dbgrains.grains.method import CallMessage, SharedCall
from dbgrains.logger import get_logger
from dbgrains.messaging.location_cache import place_name
from dbgrains.util.failure_text import summary_of
from dbgrains.util.tasks import TaskSet

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.actor.process import Headers
    from dbgrains.actor.system import ActorSystem
    from dbgrains.messaging.client import RequestPath

LOOK_INTERVAL_S: Final = 0.01
"""Time between two looks whether callers that wait may go on."""

LOOK_INTERVAL_PER_CALLER_S: Final = 20e-6
"""With many waiting callers, the time between two looks is this for each of them. So other work has time too."""

PATIENCE_S: Final = 0.25
"""Time for which a caller waits for a receiver that says nothing: longer than a grain needs to start, and much shorter
than a member needs to be replaced."""

PROBE_INTERVAL_S: Final = 0.1
"""Time after which a receiver that has not accepted a call gets a probe, and the next one."""

TIME_LEFT_MIN_S: Final = 1.0
"""A call is not stored in its last second, or in the second half of a shorter timeout: its caller gets the error."""

SILENT_BYTES_MAX: Final = 512 * 1024
"""Size of the calls that are stored for a receiver that only says nothing. Its sign of life may wait behind them on a
slow connection, and more would not arrive in their time."""

NAMED_MAX: Final = 1_000
"""Callers that one probe names. More would not fit into its headers."""

_Name: TypeAlias = tuple[str, str]

_Outcome: TypeAlias = tuple[Any, Exception | None]

log = get_logger(__name__)


def mark_of(caller: GrainCell) -> str:
    """A short name of a grain, for its one-way calls and for probes.

    If two grains have the same one, a call of the other one may be accepted earlier than it had to be.
    """
    return f"{crc32(caller.identity.encode()):x}"


class OnewayCall(NamedTuple):
    """A one-way call or a publish, and the grain that makes it."""

    caller: GrainCell
    receiver: _Name
    message: object
    made_at: float
    """Time of the event loop."""
    timeout_s: float


@dataclass(slots=True)
class _Receiver:
    """A grain that gets probes, because calls wait for it."""

    count: int = 0
    """Messages in the calls that are stored for it."""
    size_bytes: int = 0
    callers: Counter[str] = field(default_factory=Counter)
    """The stored calls, counted by the marks of their callers."""
    answered_at: float = -inf
    in_line: float = inf
    """Length of its waiting line at that time. Infinite if its member has a version that doesn't say it."""


class StoreAndForward:
    """One-way calls of the grains of one member that go on without their callers."""

    def __init__(self, system: ActorSystem, requests: RequestPath, count_max: int) -> None:
        """`count_max` bounds the calls that are stored for one receiver."""
        self._system = system
        self._requests = requests
        self._count_max = count_max
        self._receivers: dict[_Name, _Receiver] = {}
        self._late: set[_Name] = set()
        """Receivers for which a caller had waited `PROBE_INTERVAL_S` at the last look."""
        self._probes = TaskSet(log)
        self._tasks = TaskSet(log)
        self.told: dict[asyncio.Task[_Outcome], str] = {}
        """Stored calls that grains of this member have made, with the kinds of their receivers."""
        self._told_by: dict[_Name, Counter[_Name]] = {}
        """For each grain that has made some of them: their number for each receiver."""
        self._waiting: dict[asyncio.Future[None], OnewayCall] = {}
        """Calls whose callers wait, oldest first. One timer looks after all of them, because a timer for each call
        would take as long as the call."""
        self._looks = False

    def holds_back(self, caller: _Name) -> bool:
        """True if this grain should not end yet, because the calls of its next activation would overtake stored ones.

        Calls to grains that have stored calls themselves don't count: those may wait for the end of `caller`.
        """
        return caller in self._told_by and any(receiver not in self._told_by for receiver in self._told_by[caller])

    async def send(self, told: OnewayCall, call: Coroutine[Any, Any, Any]) -> Any | None:
        """Run `call`, which sends `told`, and return its answer. None: it goes on by itself."""
        name = told.receiver
        follows_others = name in self._receivers and self._receivers[name].count > 0 and not self._is_held(told)
        task = self._begin(name, call)
        try:
            if follows_others:
                await asyncio.sleep(0)  # a turn that makes thousands of calls lets others go on
            else:
                await self._wait(told, task)
            while not task.done() and not self._has_room(told):  # others may have taken the room meanwhile
                await self._wait(told, task)
        except asyncio.CancelledError:
            task.cancel()
            raise
        if not task.done():
            self._store(name, mark_of(told.caller), told.message, task)
            self.told[task] = name[0]
            caller = (told.caller.kind, told.caller.identity)
            self._told_by.setdefault(caller, Counter())[name] += 1
            task.add_done_callback(partial(self._forget, caller, name))
            return None
        answer, error = task.result()
        if error is not None:
            raise error
        return answer

    def store(self, name: _Name, message: object, call: Coroutine[Any, Any, Any]) -> None:
        """Run `call` without a caller: the message was accepted before, and its receiver has ended since."""
        self._store(name, "", message, self._begin(name, call))

    def has_no_caller(self, name: _Name, headers: Headers) -> bool:
        """True if the call with these headers is stored, or another one of its caller for the same receiver."""
        receiver = self._receivers.get(name)
        return SENT_ON_HEADER in headers or (receiver is not None and headers.get(TOLD_BY_HEADER) in receiver.callers)

    def _begin(self, name: _Name, call: Coroutine[Any, Any, Any]) -> asyncio.Task[_Outcome]:
        return self._tasks.begin(_outcome_of(call), f"dbgrains one-way call to {name[0]}")

    # --- callers that wait --------------------------------------------------------------------------------

    def _wait(self, told: OnewayCall, task: asyncio.Task[_Outcome]) -> asyncio.Future[None]:
        """Return a future that is done when the receiver has answered, or when the call is to be stored."""
        loop = self._system.loop
        waiting: asyncio.Future[None] = loop.create_future()
        self._waiting[waiting] = told
        waiting.add_done_callback(self._waiting.pop)
        task.add_done_callback(partial(_release, waiting))
        if not self._looks:
            self._looks = True
            loop.call_later(LOOK_INTERVAL_S, self._look)
        return waiting

    def _look(self) -> None:
        """Let those callers go on whose calls are to be stored."""
        now = self._system.loop.time()
        self._late.clear()
        for waiting, told in list(self._waiting.items()):
            name, waited_s = told.receiver, now - told.made_at
            is_known = waited_s >= PATIENCE_S or self._shows_life(name)
            may_go_on = (is_known and not self._is_held(told)) or self._requests.is_away(*name)
            has_time = waited_s < max(told.timeout_s - TIME_LEFT_MIN_S, told.timeout_s / 2)
            if may_go_on and has_time and self._has_room(told):
                _release(waiting)
            elif waited_s >= PROBE_INTERVAL_S:
                self._late.add(name)
                self._watch(name)
        self._looks = bool(self._waiting)
        if self._looks:
            interval_s = max(LOOK_INTERVAL_S, LOOK_INTERVAL_PER_CALLER_S * len(self._waiting))
            self._system.loop.call_later(interval_s, self._look)

    def _is_held(self, told: OnewayCall) -> bool:
        """True if the caller is to wait for room at a receiver that shows life."""
        if not self._shows_life(told.receiver) or _keeps_calls_parked(told.caller):
            return False
        caller, receiver = told.caller, self._receivers[told.receiver]
        if not caller.is_full or not isinstance(told.message, CallMessage):
            return True
        return receiver.in_line + receiver.count >= caller.in_line + self._count_max

    def _has_room(self, told: OnewayCall) -> bool:
        """True if the call can be stored."""
        name = told.receiver
        receiver = self._receivers.get(name)
        if receiver is None or _keeps_calls_parked(told.caller):
            return True
        is_small = receiver.size_bytes < SILENT_BYTES_MAX
        return receiver.count < self._count_max and (
            is_small or self._shows_life(name) or self._requests.is_away(*name)
        )

    # --- probes -------------------------------------------------------------------------------------------

    def _shows_life(self, name: _Name) -> bool:
        receiver = self._receivers.get(name)
        return receiver is not None and self._system.loop.time() < receiver.answered_at + PATIENCE_S

    def _watch(self, name: _Name) -> _Receiver:
        receiver = self._receivers.get(name)
        if receiver is None:
            receiver = self._receivers[name] = _Receiver()
            self._probes.spawn(self._probe(name, receiver), f"dbgrains probe of {name[0]}")
        return receiver

    async def _probe(self, name: _Name, receiver: _Receiver) -> None:
        """Send probes to a receiver, as long as calls wait for it."""
        kind, identity = name
        try:
            while name in self._late or receiver.callers:
                headers = {GONE_ON_HEADER: " ".join(islice(receiver.callers, NAMED_MAX))}
                with suppress(DbgrainsError):
                    probe = self._requests.begin_request(identity, kind, Activate(), None, headers)
                    await probe.answer()
                    in_line = (probe.headers or {}).get(IN_LINE_HEADER, "")
                    receiver.in_line = float(in_line) if in_line.isdecimal() else inf
                    receiver.answered_at = self._system.loop.time()
                await asyncio.sleep(PROBE_INTERVAL_S)
        finally:
            del self._receivers[name]

    # --- stored calls -------------------------------------------------------------------------------------

    def _store(self, name: _Name, mark: str, message: object, task: asyncio.Task[_Outcome]) -> None:
        receiver = self._watch(name)
        count, size_bytes = _room_of(message)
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
                self._lose(name, message, error)

        task.add_done_callback(ended)

    def _forget(self, caller: _Name, receiver: _Name, task: asyncio.Task[_Outcome]) -> None:
        del self.told[task]
        counts = self._told_by[caller]
        counts[receiver] -= 1
        if not counts[receiver]:
            del counts[receiver]
        if not counts:
            del self._told_by[caller]

    def _lose(self, name: _Name, message: object, error: Exception) -> None:
        if not isinstance(error, DbgrainsError):
            error = RequestError(summary_of(error))
        about = {"identity": name[1], "error": str(error)}
        self._system.summary.warning(
            "call failed after its caller went on", about, kind=name[0], type=type(error).__name__
        )
        self._system.dead_letters.add(self._system.pid_of(place_name(*name)), message, error=error)

    async def close(self, timeout_s: float) -> None:
        """Wait until all calls have ended, and cancel those that have not within this time."""
        await self._tasks.idle(timeout_s)
        await self._tasks.close()
        await self._probes.close()

    def __repr__(self) -> str:
        count = sum(receiver.count for receiver in self._receivers.values())
        return f"StoreAndForward({count} calls to {len(self._receivers)} grains)"


def _keeps_calls_parked(caller: GrainCell) -> bool:
    """True if a grain starts or ends, and one-way calls of other grains wait for that. Their time runs meanwhile."""
    pending = caller.hosted.pending.get(caller.identity)
    return pending is not None and any(TOLD_BY_HEADER in (headers or ()) for _, _, headers, _ in pending.parked)


def _room_of(message: object) -> tuple[int, int]:
    """The messages in a stored call, of which a publish may have many, and about their bytes."""
    if isinstance(message, SharedCall):
        with suppress(DbgrainsError):  # the call itself fails, if it has to travel
            return 1, len(message.method.payload_of(message))
    room: tuple[int, int] = getattr(message, "__dbgrains_room__", (1, held_bytes(message)))
    return room


def _release(waiting: asyncio.Future[None], _: object = None) -> None:
    if not waiting.done():
        waiting.set_result(None)


async def _outcome_of(call: Coroutine[Any, Any, Any]) -> _Outcome:
    """Return the answer of a call, or its error, which is for the caller if there still is one."""
    try:
        return await call, None
    except Exception as error:  # noqa: BLE001
        return None, error
