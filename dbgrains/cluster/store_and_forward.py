"""StoreAndForward: one-way calls of grains, kept in this process while the member of the receiver is being replaced.

A one-way call, and a publish that waits for no subscriber, need no answer. So they hold the turn of the grain that
makes them only while their receiver is there:

    the receiver is active here               the call is made in the step of the caller
    it accepts the call soon                  the caller goes on then, or gets the error
    it has no room, and shows life            the caller waits, as for a receiver on its own member
    it has no place, or says nothing          the call stays here, and the caller goes on
    others are stored for such a receiver     the call waits behind them, and the caller goes on at once
    too many of them wait, or too large ones  the caller waits for its own call, until the deadline of that

A receiver shows life when its member says that it is active; that answer doesn't pass through the mailbox.

A stored call that can't be delivered within its own time is a dead letter, and a warning. A receiver that is back
accepts the stored calls at once, also with a full mailbox: their callers could not be held back. A member that leaves
waits for what is stored, as long as it may take to leave.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from dbgrains.actor.failure_text import summary_of
from dbgrains.actor.gate import GatedHeaders, with_header
from dbgrains.actor.task_set import TaskSet
from dbgrains.actor.waiting_line import held_bytes
from dbgrains.cluster.call import Activate
from dbgrains.cluster.pid_cache import place_name
from dbgrains.errors import DbgrainsError, RequestCancelledError, RequestError
from dbgrains.grains.method import CallMessage, SharedCall
from dbgrains.grains.turns import SENT_ON_HEADER
from dbgrains.logger import get_logger

if TYPE_CHECKING:
    from dbgrains.actor.mailbox import Queued
    from dbgrains.actor.system import ActorSystem

LOOK_INTERVAL_S: Final = 0.01
"""Time between two looks whether receivers that are waited for are known to have no place now."""

PATIENCE_S: Final = 0.25
"""Time for which a caller waits for a receiver that says nothing: longer than a grain needs to start, and much shorter
than a member needs to be replaced."""

PROBE_INTERVAL_S: Final = 0.1
"""Time after which a receiver that has not accepted a call is asked for a sign of life, and asked again."""

SILENT_BYTES_MAX: Final = 512 * 1024
"""Size of the calls that are stored for a receiver that only says nothing. Its sign of life may wait behind them on a
slow connection, and more would not arrive in their time."""

_Outcome: TypeAlias = tuple[Any, Exception | None]

log = get_logger(__name__)


class StoreAndForward:
    """One-way calls of the grains of one member that go on without their callers."""

    def __init__(
        self,
        system: ActorSystem,
        count_max: int,
        is_away: Callable[[str, str], bool],
        reach: Callable[[str, str], Awaitable[bool]],
    ) -> None:
        """`count_max` bounds the calls for one receiver. `is_away` tells whether a grain has no place now, and `reach`
        returns when its member has said that it is active: True if it calls no grains."""
        self._system = system
        self._count_max = count_max
        self._is_away = is_away
        self._reach = reach
        self._probes = TaskSet(log)
        self._answered_at: dict[tuple[str, str], float] = {}
        """Receivers that are being asked for signs of life, with the time of the last one."""
        self._sinks: set[tuple[str, str]] = set()
        """Receivers among these that call no grains. They can't wait for their callers, so those may wait for them."""
        self._late: set[tuple[str, str]] = set()
        """Receivers for which a caller had waited `PROBE_INTERVAL_S` at the last look."""
        self._counts: dict[tuple[str, str], int] = {}
        self._sizes: dict[tuple[str, str], int] = {}
        self._tasks = TaskSet(log)
        self.told: dict[asyncio.Task[_Outcome], str] = {}
        """Stored calls that grains of this member have made, with the kinds of their receivers."""
        self._callers: dict[asyncio.Future[None], tuple[float, tuple[str, str], Callable[[], bool]]] = {}
        """Callers that wait for their receivers, with the time since which they do, oldest first. One timer looks after
        all of them, because a timer for each call would take as long as the call."""
        self._looks = False

    async def send(
        self,
        kind: str,
        identity: str,
        message: object,
        call: Coroutine[Any, Any, Any],
        headers: GatedHeaders,
        may_wait: Callable[[], bool],
    ) -> Any | None:
        """Run `call`, which sends `message` with `headers`, and return its answer. None: it goes on by itself.

        `may_wait` tells whether the caller may wait for a receiver that shows life, and that calls grains itself.
        """
        receiver = kind, identity
        follows_others = receiver in self._counts and not self._holds(receiver, may_wait)
        if follows_others:
            self._mark(receiver, headers)
        task = self._begin(kind, call)
        try:
            if follows_others:
                self._watch(receiver)
                await asyncio.sleep(0)  # a turn that makes thousands of calls lets others go on
            else:
                await self._accepted(task, receiver, may_wait)
            # The receiver may show life again. If it is lost, that is known only between two attempts to reach it.
            while not task.done() and self._is_too_large(receiver):
                await self._accepted(task, receiver, may_wait)
            if not task.done() and self._has_room(receiver):
                self._mark(receiver, headers)  # for the next attempt, if this one doesn't find the receiver
                self._store(receiver, message, task)
                self.told[task] = kind
                return None
            await asyncio.wait((task,))
        except asyncio.CancelledError:
            task.cancel()
            raise
        answer, error = task.result()
        if error is not None:
            raise error
        return answer

    def store(self, kind: str, identity: str, message: object, call: Coroutine[Any, Any, Any]) -> None:
        """Run `call` without a caller: the message was accepted before, and its receiver has ended since."""
        self._store((kind, identity), message, self._begin(kind, call))

    def _has_room(self, receiver: tuple[str, str]) -> bool:
        return not self._is_too_large(receiver) and self._counts.get(receiver, 0) < self._count_max

    def _is_too_large(self, receiver: tuple[str, str]) -> bool:
        """True if the receiver only says nothing, and `SILENT_BYTES_MAX` are stored for it."""
        is_small = self._sizes.get(receiver, 0) < SILENT_BYTES_MAX
        return not (is_small or self._shows_life(receiver) or self._is_away(*receiver))

    def _mark(self, receiver: tuple[str, str], headers: GatedHeaders) -> None:
        """Let a call that is stored for an absent receiver be accepted there, also without room."""
        if self._has_room(receiver) and not self._shows_life(receiver):
            headers.add_late(SENT_ON_HEADER, "1")

    def _begin(self, kind: str, call: Coroutine[Any, Any, Any]) -> asyncio.Task[_Outcome]:
        return self._tasks.begin(_outcome_of(call), f"dbgrains one-way call to {kind}")

    def _store(self, receiver: tuple[str, str], message: object, task: asyncio.Task[_Outcome]) -> None:
        count, size = _room_of(message)
        self._counts[receiver] = self._counts.get(receiver, 0) + count
        self._sizes[receiver] = self._sizes.get(receiver, 0) + size
        task.add_done_callback(partial(self._ended, receiver, message, count, size))

    def _accepted(
        self, task: asyncio.Task[_Outcome], receiver: tuple[str, str], may_wait: Callable[[], bool]
    ) -> asyncio.Future[None]:
        """Return a future that is done when the receiver has answered, or is away."""
        loop = self._system.loop
        caller: asyncio.Future[None] = loop.create_future()
        self._callers[caller] = loop.time(), receiver, may_wait
        caller.add_done_callback(self._callers.pop)
        task.add_done_callback(partial(_release, caller))
        if not self._looks:
            self._looks = True
            loop.call_later(LOOK_INTERVAL_S, self._look)
        return caller

    def _look(self) -> None:
        """Let those callers go on whose receivers are away or silent."""
        now = self._system.loop.time()
        self._late.clear()
        for caller, (since, receiver, may_wait) in list(self._callers.items()):
            is_over = now >= since + PATIENCE_S and not self._holds(receiver, may_wait)
            if is_over or self._is_away(*receiver):
                _release(caller)
            elif now >= since + PROBE_INTERVAL_S:
                self._late.add(receiver)
                self._watch(receiver)
        self._looks = bool(self._callers)
        if self._looks:
            self._system.loop.call_later(LOOK_INTERVAL_S, self._look)

    def _holds(self, receiver: tuple[str, str], may_wait: Callable[[], bool]) -> bool:
        """True if a caller waits until the receiver has room."""
        return self._shows_life(receiver) and (receiver in self._sinks or may_wait())

    def _shows_life(self, receiver: tuple[str, str]) -> bool:
        return self._system.loop.time() < self._answered_at.get(receiver, -inf) + PATIENCE_S

    def _watch(self, receiver: tuple[str, str]) -> None:
        if receiver not in self._answered_at:
            self._answered_at[receiver] = -inf
            self._probes.begin(self._probe(receiver), f"dbgrains probe of {receiver[0]}")

    async def _probe(self, receiver: tuple[str, str]) -> None:
        """Ask a receiver for signs of life, as long as calls wait for it."""
        try:
            while receiver in self._late or receiver in self._counts:
                with suppress(DbgrainsError):
                    if await self._reach(*receiver):
                        self._sinks.add(receiver)
                    else:
                        self._sinks.discard(receiver)
                    self._answered_at[receiver] = self._system.loop.time()
                await asyncio.sleep(PROBE_INTERVAL_S)
        finally:
            del self._answered_at[receiver]
            self._sinks.discard(receiver)

    def _ended(
        self, receiver: tuple[str, str], message: object, count: int, size: int, task: asyncio.Task[_Outcome]
    ) -> None:
        self.told.pop(task, None)
        self._counts[receiver] -= count
        self._sizes[receiver] -= size
        if not self._counts[receiver]:
            del self._counts[receiver], self._sizes[receiver]
        error = RequestCancelledError("its member has left") if task.cancelled() else task.result()[1]
        if error is not None:
            if not isinstance(error, DbgrainsError):
                error = RequestError(summary_of(error))
            about = {"identity": receiver[1], "error": str(error)}
            self._system.summary.warning(
                "call failed after its caller went on", about, kind=receiver[0], type=type(error).__name__
            )
            self._system.dead_letters.add(self._system.pid_of(place_name(*receiver)), message, error=error)

    async def close(self, timeout_s: float) -> None:
        """Wait until all calls have ended, and cancel those that have not within this time."""
        await self._tasks.idle(timeout_s)
        await self._tasks.close()
        await self._probes.close()

    def __repr__(self) -> str:
        return f"StoreAndForward({sum(self._counts.values())} calls to {len(self._counts)} grains)"


def with_left_behind_marked(parked: Sequence[Queued]) -> Sequence[Queued]:
    """Mark the one-way calls among the requests that have waited for a start, if their callers may have gone on.

    A caller can't mark a call that has left already. But it asks for a sign of life before it goes on, and that
    question waits here as well.
    """
    if not any(type(item[0]) is Activate for item in parked):
        return parked
    return [
        (message, sender, with_header(headers, SENT_ON_HEADER, "1") if _is_one_way(message) else headers, deadline)
        for message, sender, headers, deadline in parked
    ]


def _room_of(message: object) -> tuple[int, int]:
    """The messages in a stored call, of which a publish may have many, and about their bytes."""
    if isinstance(message, SharedCall):
        with suppress(DbgrainsError):  # the call itself fails, if it has to travel
            return 1, len(message.method.payload_of(message))
    room: tuple[int, int] = getattr(message, "__dbgrains_room__", (1, held_bytes(message)))
    return room


def _is_one_way(message: object) -> bool:
    if isinstance(message, CallMessage):
        return message.method.oneway
    return getattr(message, "__dbgrains_oneway__", False)


def _release(caller: asyncio.Future[None], _: object = None) -> None:
    if not caller.done():
        caller.set_result(None)


async def _outcome_of(call: Coroutine[Any, Any, Any]) -> _Outcome:
    """Return the answer of a call, or its error, which is for the caller if there still is one."""
    try:
        return await call, None
    except Exception as error:  # noqa: BLE001
        return None, error
