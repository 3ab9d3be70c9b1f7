"""Holds: the coordinator's side of the holds of one transaction. Start with `acquire`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from math import inf
from typing import TYPE_CHECKING, Final

from dbgrains.actor import sending
from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.future import Future
from dbgrains.errors import (
    AccessDeniedError,
    ActivationFailedError,
    ActorFailedError,
    CallCycleError,
    ConfigError,
    DbgrainsError,
    IdentityRefusedError,
    MessageError,
    NoMemberForKindError,
    Outcome,
    TransactionAbortedError,
)
from dbgrains.errors.transient import OUTAGES
from dbgrains.model.headers import CHAIN_HEADER
from dbgrains.state.across.joint import silence_s
from dbgrains.state.across.messages import KeepHolding, Release, Verdict
from dbgrains.state.across.participant import Hold

if TYPE_CHECKING:
    from dbgrains.actor.pid import PID
    from dbgrains.actor.process import Headers
    from dbgrains.core.activation.turns.turn import Turn
    from dbgrains.core.messaging.client import MessagingClient
    from dbgrains.interfaces.state_store import SaveReply
    from dbgrains.state.across.references import Name

TICK_S: Final = 0.1
"""The interval of `Holds.tick`, and how long the first attempt waits for a grain while it delays others."""

_HEARTBEAT_S: Final = 0.5
"""The longest interval of `KeepHolding`."""

_TIME_SHARE: Final = 0.9
"""The transaction's share of its caller's time. The rest is for the reply."""

_FINAL: Final = (
    AccessDeniedError, ActivationFailedError, ActorFailedError, CallCycleError, ConfigError, IdentityRefusedError,
    MessageError, NoMemberForKindError,
)  # fmt: skip
"""The errors that a retry would meet again."""


class Holds:
    """The grains that the method of `turn` holds, and the time that it has left."""

    def __init__(self, turn: Turn) -> None:
        cell = self._cell = turn.cell
        self._system = cell.system
        self.own: Name = cell.kind, cell.identity
        self.pids: dict[Name, PID] = {}
        now, limit_s = self._system.now(), cell.hosted.activator.config.request_timeout_s
        self.limit_s = _TIME_SHARE * max(0.0, min(limit_s, (turn.waits_until or inf) - now))
        self._deadline = now + self.limit_s
        self._heartbeat_at = self._release_at = inf
        # With the caller's chain, a hold fails at once if its grain is waiting for this transaction.
        self._headers = FencedHeaders.of(cell, None if turn.cause is None else {CHAIN_HEADER: turn.cause})

    @property
    def left_s(self) -> float:
        return self._deadline - self._system.now()

    async def acquire(self, names: Sequence[Name]) -> None:
        """Hold the grains in the order of `names`, so that two transactions never wait for each other.

        A held grain may still be awaited by an ordinary method of the next one, or the next one's member may be down.
        So if a long wait delays other work, `_give_way` releases them all, and this starts again once that grain has
        responded. Otherwise it keeps its place in that grain's mailbox: in a burst, each restart would lengthen the
        others' wait, until none finishes.
        """
        patience_s = TICK_S
        while (count := len(self.pids)) < len(names):
            name, began_at = names[count], self._system.now()
            self._release_at = began_at + patience_s
            self._heartbeat_at = min(self._heartbeat_at, self._release_at)
            try:
                self.pids[name] = await self._hold(name)
            except DbgrainsError as error:
                # The dispatcher has retried the other errors. A hold whose reply was lost expires by itself.
                is_reply_lost = error.retryable and error.outcome is Outcome.MAY_HAVE_RUN
                # Without a lease, each request fails before it is sent, so retries would block the event loop.
                if not is_reply_lost or self.left_s <= 0 or self._cell.is_fenced():
                    raise self.error_for(name, error) from error.__cause__
            if len(self.pids) <= count:
                self.release(Verdict.ABORTED)
                patience_s = max(patience_s, 2 * (self._system.now() - began_at))
        self._release_at = inf

    async def _hold(self, name: Name) -> PID:
        cell, timeout_s = self._cell, max(self.left_s, 0.001)
        request: Future
        if name == self.own:  # it must not be routed to another activation
            request = Future(self._system, cell.self, Hold, timeout_s)
            cell.post_user(Hold(is_own=True), request, self._headers, request.deadline)
        else:
            cluster: MessagingClient = self._system.cluster
            request = cluster._begin_request(name[1], name[0], Hold(), timeout_s, self._headers)
        granted: asyncio.Future[PID] = request.asyncio_future
        try:
            return granted.result() if granted.done() else await asyncio.shield(granted)
        except asyncio.CancelledError:
            granted.add_done_callback(self._release_late)
            raise

    def _release_late(self, granted: asyncio.Future[PID]) -> None:
        if not granted.cancelled() and granted.exception() is None:
            sending.post(self._system, granted.result(), Release(Verdict.ABORTED))

    def tick(self) -> None:
        if (now := self._system.now()) >= self._heartbeat_at:
            self._heartbeat_at = now + min(_HEARTBEAT_S, silence_s(self._cell) / 4)
            for name in self.pids:
                self.ask(name, KeepHolding()).asyncio_future.add_done_callback(self._give_way)

    def _give_way(self, reply: asyncio.Future[bool]) -> None:
        delays_others_or_is_lost = reply.cancelled() or reply.exception() is not None or reply.result()
        if delays_others_or_is_lost and self._system.now() >= self._release_at:
            self.release(Verdict.ABORTED)

    def ask(
        self, name: Name, message: object, timeout_s: float | None = None, headers: Headers | None = None
    ) -> Future:
        """Send a request to a hold. It is never retried."""
        pid = self.pids[name]
        future = Future(self._system, pid, type(message), max(min(self.left_s, timeout_s or inf), 0.001))
        sending.post(self._system, pid, message, future, headers, future.deadline)
        return future

    def release(self, verdict: Verdict, rejected: tuple[Name, SaveReply] | None = None) -> None:
        pids, self.pids = self.pids, {}
        for name, pid in pids.items():
            rejection = rejected[1] if rejected is not None and rejected[0] == name else None
            sending.post(self._system, pid, Release(verdict, rejection))

    def let_go(self, name: Name) -> PID:
        """Release one grain early, because the transaction will roll back."""
        sending.post(self._system, self.pids[name], Release(Verdict.ABORTED))
        return self.pids[name]

    def error_for(self, name: Name, error: DbgrainsError) -> DbgrainsError:
        """The error for the method, if a request to `name` has failed. Whatever has happened, nothing is committed."""
        raised = error.raised if isinstance(error, ActorFailedError) else None
        if isinstance(error, _FINAL) and not (raised is not None and issubclass(raised, OUTAGES)):
            return error
        aborted = self.aborted(f"{'/'.join(name):.160}: {error}")
        aborted.__cause__ = error
        return aborted

    def aborted(self, reason: str) -> TransactionAbortedError:
        return TransactionAbortedError(f"Rolled back a transaction of {self._cell.cluster_identity}: {reason}")
