"""StoreOutage: when the state store became unreachable, and the wait for its return.

One task probes the store for the whole member, so that thousands of waiting calls send no request.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

from dbgrains.actor.cells.queries import has_begun_to_stop
from dbgrains.core.activation.methods.outage_retry import deadline_of_delayed_calls
from dbgrains.core.cluster.extensions import Slot, core_cluster
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import StateError, StorageUnavailableError
from dbgrains.state.session import StateSession
from dbgrains.util.short_outage import SHORT_OUTAGE_S

if TYPE_CHECKING:
    from dbgrains.core.activation.turns.turn import Turn

CHECK_S: Final = 0.1
"""The interval of the probes during a short outage, and at which a waiting call checks whether it can continue."""

LONG_OUTAGE_PROBE_S: Final = 1.0

RELAPSE_S: Final = 1.0
"""A failure this soon after a successful probe continues the outage, as with a database that can only be read."""

GIVE_WAY_S: Final = 1.5
"""The age of an outage from which a retry no longer delays other calls. After a failed write they would wait as long
anyway, for `session.SETTLE_WAIT_S` less one request. Much later, the lease expires, and they could not run at all."""

_OUTAGE: Final[Slot[StoreOutage]] = Slot("state store outage")


class StoreOutage:
    """The current or latest outage of one member's state store."""

    def __init__(self) -> None:
        self._began_at = self._ended_at = -inf
        self._failed: StateSession | None = None
        """The session of the latest failure, whose record is probed. None if there is no outage."""

    @classmethod
    def of(cls, session: StateSession) -> StoreOutage:
        cluster = core_cluster(session.context.system)
        if _OUTAGE.get(cluster) is None:
            _OUTAGE.fill(cluster, cls())
        return _OUTAGE.require(cluster)

    @property
    def _is_ongoing(self) -> bool:
        """The probes end with their incarnation, even if they have not started."""
        return self._failed is not None and self._failed.context.hosted.activator.closed is None

    def record_failure(self, session: StateSession) -> float:
        """Start an outage unless there is one. Returns the time from which it is no longer short."""
        now = asyncio.get_running_loop().time()
        activator = session.context.hosted.activator
        if not self._is_ongoing:
            if now - self._ended_at > RELAPSE_S:
                self._began_at = now
            if activator.closed is not None:  # a leaving member must not wait
                return now
            activator.run_until_closed(self._probe_until_reachable(), "dbgrains store outage")
        self._failed = session
        return self._began_at + SHORT_OUTAGE_S

    async def _probe_until_reachable(self) -> None:
        now = asyncio.get_running_loop().time
        try:
            while True:
                await asyncio.sleep(CHECK_S if now() < self._began_at + SHORT_OUTAGE_S else LONG_OUTAGE_PROBE_S)
                assert self._failed is not None
                with suppress(StorageUnavailableError):
                    await self._failed.probe()
                    return
        finally:
            self._failed, self._ended_at = None, now()

    async def recover(self, session: StateSession, turn: Turn, until: float) -> bool:
        """Wait until the method of `turn` can run again, as in a new turn. Returns False if it cannot by `until`."""
        cell, now = session.context, asyncio.get_running_loop().time
        while not (has_begun_to_stop(cell) or cell.hosted.activator.closed is not None or turn.has_lost_caller):
            if not self._is_ongoing and cell.may_act:
                try:
                    return await _prepare_attempt(session, turn)
                except StorageUnavailableError:
                    self.record_failure(session)
            if now() + CHECK_S >= until or self._must_give_way(session, turn):
                break
            await asyncio.sleep(CHECK_S)
        return False

    def _must_give_way(self, session: StateSession, turn: Turn) -> bool:
        """True if a longer wait could fail other calls, which the grain may be able to serve from memory."""
        if not self._is_ongoing or (deadline := deadline_of_delayed_calls(turn)) is None:
            return False
        now = asyncio.get_running_loop().time()
        return now >= self._began_at + GIVE_WAY_S or (session.in_doubt is None and deadline - now < 3 * CHECK_S)


async def _prepare_attempt(session: StateSession, turn: Turn) -> bool:
    """Settle the failed write, and roll its values back. Returns False if the method cannot run again."""
    if turn.mode is TurnMode.SHARED:  # it has written nothing
        return True
    turn.extensions = None  # the next attempt reads the state again, so its earlier reads are not stale
    try:
        async with session.locked():
            # Another attempt would take an unsaved change for a stored one, and might return without a write.
            return session.is_transactional or not any(value.has_unsaved_changes for value in session.values)
    except StateError:  # the activation is fenced, or the database has lost its state
        return False
