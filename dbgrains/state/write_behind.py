"""WriteBehind: the schedule of one member for `SavedValue.save_later`, and the saves that it starts.

A value knows whether its save is *pending* (`ValueInMemory.has_pending_save`). The schedule only knows when each grain
is due, so it holds no timer for a grain, and does not keep a grain from stopping or migrating. A due grain gets a turn
of its own, which saves all its pending values in one ordinary write. A grain that stops does that in its last turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from dbgrains.errors import StateFencedError, StorageUnavailableError
from dbgrains.state.commit.writer import Ended
from dbgrains.util.time_slice import TURNS_PER_STEP, paced

if TYPE_CHECKING:
    from dbgrains.core.activation.protocols import ActivationHost
    from dbgrains.state.session import StateSession

WITHIN_MAX_S: Final = 86_400

TICK_S: Final = 0.1
"""The resolution of the schedule. Saves of the same tick start together, so that the store can batch them."""

SAVING_MAX: Final = 256
"""Concurrent saves. More would delay the writes of calls, and block more mailboxes while the database stalls."""

SLOT_POLL_S: Final = 0.005

RETRY_S: Final = 1.0
"""The delay before a failed save is retried. It keeps its slot until then, so an outage costs little CPU."""


class WriteBehind:
    """The grains of one member that have pending saves, by the tick in which they are due."""

    def __init__(self, activator: ActivationHost) -> None:
        self._activator = activator
        self._now = activator.system.clock.now
        self._tick_of: dict[StateSession, int] = {}
        self._due_in: dict[int, dict[StateSession, None]] = {}
        """Ordered sets, so that a simulation is reproducible."""
        self._next_tick: int | None = None
        """The first tick whose saves have not all started. None while the schedule is empty, and so has no task."""
        self._saving: set[StateSession] = set()
        """The grains that count toward `SAVING_MAX`."""
        self.closed: set[StateSession] = set()
        """The stopping grains that have begun their last write, and therefore reject `save_later`."""

    @classmethod
    def of(cls, session: StateSession) -> WriteBehind:
        activator = session.context.hosted.activator
        if activator.write_behind is None:
            activator.write_behind = cls(activator)
        return cast("WriteBehind", activator.write_behind)

    def add(self, session: StateSession, within_s: float) -> None:
        """Schedule the pending saves of a grain, unless they are already due earlier."""
        tick = int((self._now() + within_s) / TICK_S)
        if self._tick_of.get(session, tick + 1) <= tick:
            return
        if self._activator.closed is not None:  # the member is leaving, and saves each grain as it stops
            return
        if self._next_tick is None:
            self._next_tick = int(self._now() / TICK_S)
            # In an empty context, or the task would keep the turn and the trace of this call.
            Context().run(self._activator.run_until_closed, self._run(), "dbgrains write-behind")
        self._unschedule(session)
        tick = self._tick_of[session] = max(tick, self._next_tick)
        self._due_in.setdefault(tick, {})[session] = None

    def remove(self, session: StateSession) -> None:
        """Called when an activation has ended, which cancels a turn that it has not started."""
        self._unschedule(session)
        self._saving.discard(session)
        self.closed.discard(session)

    def _unschedule(self, session: StateSession) -> None:
        if (tick := self._tick_of.pop(session, None)) is not None:
            del self._due_in[tick][session]
            if not self._due_in[tick]:
                del self._due_in[tick]

    async def _run(self) -> None:
        while self._tick_of:
            await asyncio.sleep(TICK_S)
            async for session in paced(self._take_due(), TURNS_PER_STEP):
                while len(self._saving) >= SAVING_MAX:
                    await asyncio.sleep(SLOT_POLL_S)
                self._start_turn(session)
        self._next_tick = None

    def _start_turn(self, session: StateSession) -> None:
        context = session.context
        if not session.has_pending_saves or context.will_stop:
            return
        # A busy or suspended grain counts only once its turn runs, or a few slow methods would delay all other saves.
        if context.is_idle and context.may_act:
            self._saving.add(session)
        context.run_next(partial(self._save, session))

    def _take_due(self) -> Iterator[StateSession]:
        """Remove and yield the grains that are due, oldest tick first. Grains may be added or removed in between."""
        assert self._next_tick is not None
        while self._next_tick <= self._now() / TICK_S:
            while due := self._due_in.get(self._next_tick):
                session, _ = due.popitem()
                del self._tick_of[session]
                if not due:
                    del self._due_in[self._next_tick]
                yield session
            self._next_tick += 1

    async def _save(self, session: StateSession) -> None:
        """Write a grain's pending values, and schedule a retry if that fails.

        A failed save counts toward `SAVING_MAX` for another `RETRY_S`, which limits the rate of writes in an outage.
        """
        self._saving.add(session)
        is_saved = False
        try:
            is_saved = await try_pending_saves(session) is None
        finally:
            if is_saved:
                self._saving.discard(session)
            else:
                self._activator.system.loop.call_later(RETRY_S, self._saving.discard, session)
                self.add(session, RETRY_S)


async def try_pending_saves(session: StateSession) -> Exception | None:
    """Save the grain's pending values in one write. If they are still pending, log the error and return it."""
    if (changes := session.pending_changes()) is None:
        return None
    try:
        await session.save(changes)
    except Exception as error:  # noqa: BLE001 - there is no caller to raise it to
        if session.has_pending_saves:  # otherwise a concurrent commit has stored them, or `forget` has discarded them
            context = session.context
            context.system.summary.warning(
                "save_later failed", {"identity": context.identity}, error, kind=context.kind
            )
            return error
    return None


async def save_before_stopping(session: StateSession) -> None:
    """Save the pending values of a grain that is stopping.

    A background task may call `save_later` during that write, which takes a second one. It cannot do so again, or a
    busy task would keep the grain from stopping.
    """
    if await _save_through_outage(session) and session.has_pending_saves:
        WriteBehind.of(session).closed.add(session)
        await _save_through_outage(session)


async def _save_through_outage(session: StateSession) -> bool:
    """Save the pending values, and wait for the end of an outage if necessary. Returns False if that has failed.

    Giving up would lose the changes, and help no caller: the next activation needs the same database. The wait ends
    when the member loses the grain, or reaches the end of its shutdown timeout.
    """
    context = session.context
    stopping = context.hosted.activator.stopping
    while isinstance(error := await try_pending_saves(session), StorageUnavailableError | StateFencedError):
        if type(session.state) is Ended or stopping.is_dropped(context):
            return False
        stopping.restart_stop_timeout(context)
        with stopping.only_waiting():
            await asyncio.sleep(RETRY_S)
    return error is None


def report_lost_saves(session: StateSession) -> None:
    """Log that an activation has ended with pending saves."""
    context = session.context
    context.hosted.activator.stopping.lost_work.record_saves()
    context.system.summary.error(
        "changes are lost, because their grain stopped before save_later could save them",
        {"identity": context.identity, "states": [value.name for value in session.values if value.has_pending_save]},
        kind=context.kind,
    )
